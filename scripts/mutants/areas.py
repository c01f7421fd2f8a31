"""The main classes and the files on which safety rests, with the tests that should notice a change to them."""

import re
from typing import NamedTuple


class Area(NamedTuple):
    """Some files, and their tests.

    Attributes:
        name: the heading under which the results are counted.
        files: patterns of files in aioelect/.
        tests: files or folders in tests/. Words after one select the tests whose names contain all of them.
    """

    name: str
    files: tuple[str, ...]
    tests: tuple[str, ...]


# A Python mutant gets only the tests that reach it, so these lists can be generous.
CORE = (
    "core/",
    "locks/",
    "election/",
    "blocking/",
    "group/",
    "scheduler/",
    "redispy/",
    "process/",
    "metrics/test_terms.py",
    "faults/test_cancellation.py",
    "fencing/test_silent_server.py no_longer_cancelled",
    "stores/test_contract.py [memory]",
    "stores/test_contract.py [redis]",
    "stores/postgres/test_advisory.py",
    "stores/redis/test_queue.py",
    "guides/test_several_locks.py",
    "testing/test_faults.py",
    "testing/test_virtual.py",
    "test_health.py",
    "test_fastapi.py",
)
CLASSES = (*CORE, "test_docstrings.py", "test_enum_names.py", "metrics/test_names.py")
GUARDS = ("fencing/", "guides/test_transactions.py")

# A mutant of Lua or SQL gets all the tests of its area. The first one checks the syntax.
LUA = ("stores/test_syntax.py lua",)
SQL = ("stores/test_syntax.py sql",)
LOCKS = (
    "stores/test_contract.py [redis]",
    "stores/redis/test_queue.py",
    "stores/redis/test_store.py",
    "stores/test_force_release.py [redis",
    "stores/test_formats.py test_redis",
    "stores/redis/test_data_loss.py",
    "stores/redis/test_late_acquisitions.py",
    "stores/redis/test_script_registry.py",
    "stores/redis/test_errors.py permission",
    "faults/test_redis_queue.py",
    "stores/redis/client/test_cluster.py migration",
    "stores/redis/client/test_cluster.py broadcast",
    "stores/redis/client/test_cluster.py woken",
)
DATA_LOSS = (*LOCKS, "stores/redis/test_replicas.py")
PERMITS = ("stores/redis/test_permits.py",)
READERS = (
    "stores/test_contract.py reader [redis]",
    "stores/redis/test_readers.py",
    "stores/redis/test_queue.py reader",
    "stores/test_formats.py test_redis",
)
REDIS = (
    *DATA_LOSS,
    *PERMITS,
    *READERS,
    "stores/redis/test_diagnosis.py",
    "stores/redis/test_errors.py",
    "stores/redis/client/test_connections.py",
    "redispy/",
)
QUORUM = ("stores/redis/quorum/test_quorum.py", "stores/test_contract.py [quorum]", "stores/test_formats.py quorum")
POSTGRES_READERS = (
    "stores/test_contract.py reader [postgres]",
    "stores/postgres/test_readers.py",
    "stores/postgres/test_notifications.py reader",
    "stores/test_formats.py postgres",
)
POSTGRES_LOCKS = (
    "stores/test_contract.py [postgres]",
    "stores/postgres/test_store.py",
    "stores/postgres/test_notifications.py notifies",
    "stores/postgres/test_notifications.py [handover]",
    "stores/postgres/test_batches.py [direct",
    "stores/postgres/test_batches.py network_failure Sync",
    "stores/postgres/test_batches.py disk",
    "stores/postgres/test_batches.py crash off",
)

AREAS = (
    Area("core", ("_core/*.py", "_term.py", "_util/cancel.py"), CORE),
    Area("locks", ("_locks/*.py",), CLASSES),
    Area("election", ("_election/*.py", "_services/service.py"), CLASSES),
    Area("FastAPI", ("fastapi.py",), ("test_fastapi.py", "fencing/test_http.py", "guides/test_streaming.py")),
    Area("redis-py", ("redispy/*.py",), ("redispy/", "blocking/test_redispy.py", "blocking/ redis_py_block")),
    Area("programs", ("_process/*.py",), ("process/", "cli/test_run.py")),
    Area("guards", ("fencing/*.py", "fencing/_drivers/*.py", "blocking/_guard.py"), GUARDS),
    Area("campaign", ("_services/campaign.py", "_services/call.py", "_services/failures.py"), CORE),
    Area("quorum", ("stores/_redis/quorum/*.py",), QUORUM),
    Area("data loss", ("stores/_redis/data_loss.py",), DATA_LOSS),
    Area("Redis", ("stores/_redis/script_registry.py", "stores/_redis/store.py", "stores/_redis/requests.py"), REDIS),
    Area("scheduler", ("scheduler/_rules.py", "scheduler/_runner.py", "scheduler/_call.py"), CORE),
    Area("partitions", ("_group/consumers.py", "_group/assignment.py"), CORE),
    Area("Lua", ("stores/_redis/lua/common/*.lua",), LUA + LOCKS + READERS + PERMITS),
    Area("Lua", ("stores/_redis/lua/lock/*.lua", "stores/_redis/lua/delete.lua"), LUA + LOCKS),
    Area("Lua", ("stores/_redis/lua/waiters.lua", "stores/_redis/lua/write_record.lua"), LUA + LOCKS),
    Area("Lua", ("stores/_redis/lua/permits/*.lua",), LUA + PERMITS + LOCKS),
    Area("Lua", ("stores/_redis/lua/readers/*.lua",), LUA + READERS),
    Area("Lua", ("stores/_redis/lua/quorum_*.lua",), LUA + QUORUM),
    Area("Lua", ("stores/_redis/lua/redispy.lua",), (*LUA, "redispy/test_lock.py")),
    Area("Lua", ("fencing/lua/guarded.lua",), (*LUA, "fencing/test_redis.py")),
    Area("SQL", ("stores/_postgres/locks.sql",), SQL + POSTGRES_LOCKS + POSTGRES_READERS),
    Area("SQL", ("stores/_postgres/readers.sql",), SQL + POSTGRES_READERS),
)

# The supervisor kills the processes that these functions return. A mutant that returns too many would kill every
# process that it can see. The PID namespace hides only processes, so add any other function that chooses processes or
# files to destroy.
TOO_DANGEROUS = {"_descendants_outside"}

# Other versions and other seeds only cost time. A test that plants a bug depends on the exact text of the source, and
# one that counts bytecodes would count those of the switches.
LEFT_OUT = re.compile(r"(redis|valkey)-\d|model\[default-[1-9]|planted bug|bytecodes|soak|pgbouncer")


def selects(entry: str, test: str) -> bool:
    """Return whether an entry of `Area.tests` selects the test with this node ID."""
    path, *words = entry.split()
    name = test.partition("::")[2]
    return test.startswith(f"tests/{path}") and all(word in name for word in words) and not LEFT_OUT.search(test)
