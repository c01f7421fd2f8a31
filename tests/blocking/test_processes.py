"""The blocking classes with forks, gevent, signals and interpreter shutdown."""

import textwrap

import pytest

from aioelect.blocking import Scheduler
from support.processes import Child
from support.servers import Server

PRELUDE = """
import gc, signal, threading, time, warnings
from aioelect import NotAcquired
from aioelect.blocking import Elector, FencedLock, Scheduler
warnings.filterwarnings("ignore", ".*multi-threaded")
url = sys.argv[1]
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"


async def run(server: Server, script: str, before: str = "") -> None:
    with Child(textwrap.dedent(before) + PRELUDE + textwrap.dedent(script), [server.url]) as child:
        code = await child.exited(50)
    assert (code, child.stderr) == (0, "")


def is_held(server: Server, name: str) -> bool:
    return bool(server.call("EXISTS", f"aioelect:{{{name}}}"))


@pytest.mark.parametrize("before", ["", GEVENT], ids=["threads", "gevent"])
async def test_forked_child_holds_none_of_the_parents_locks(server: Server, before: str) -> None:
    script = """
        lock = FencedLock(url, "stock", ttl=60, wait=0)
        with lock as term:
            if (child := os.fork()) == 0:
                assert not term.is_valid
                with FencedLock(url, "other"):
                    gc.collect()
                try:
                    lock.acquire()
                except NotAcquired:
                    sys.exit(7)  # this exits the `with` block that the parent entered
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    """
    await run(server, script, before)


async def test_release_in_a_forked_child_returns_false(server: Server) -> None:
    script = """
        term = FencedLock(url, "stock", ttl=60).acquire()
        if (child := os.fork()) == 0:
            os._exit(7 if term.release() is False else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        assert term.release() is True
    """
    await run(server, script)


@pytest.mark.full
async def test_other_greenlets_never_see_a_running_event_loop(server: Server) -> None:
    script = """
        import asyncio, contextlib, gevent, greenlet

        def on_switch(*_):
            with contextlib.suppress(RuntimeError):
                print(asyncio.get_running_loop(), file=sys.stderr)

        def work():
            with FencedLock(url.replace("127.0.0.1", "localhost"), "stock"):
                time.sleep(0.01)

        greenlet.settrace(on_switch)
        gevent.joinall([gevent.spawn(work) for _ in range(10)], raise_error=True)
        greenlet.settrace(None)
    """
    await run(server, script, GEVENT)


async def test_starting_a_job_under_gevent_shows_no_running_loop_to_other_greenlets(server: Server) -> None:
    script = """
        import asyncio, contextlib, greenlet

        def on_switch(*_):
            with contextlib.suppress(RuntimeError):
                print(asyncio.get_running_loop(), file=sys.stderr)

        greenlet.settrace(on_switch)
        with Scheduler(url, "shop").running() as scheduler:
            scheduler.add((ran := threading.Event()).set, 0.1, name="work")
            assert ran.wait(30)
        greenlet.settrace(None)
    """
    await run(server, script, GEVENT)


@pytest.mark.full
async def test_cancelling_one_job_stops_no_other_if_gevent_patches_after_the_import(server: Server) -> None:
    script = """
        from gevent import monkey; monkey.patch_all(ssl=False)  # as with gunicorn --preload

        def hang(run):
            began.set()
            while not run.term.stopping:
                time.sleep(0.01)

        began, ran = threading.Event(), threading.Event()
        with Scheduler(url, "shop").running() as scheduler:
            scheduler.add(hang, 0.1)
            assert began.wait(30)
            scheduler.pause("hang")
            scheduler.cancel("hang")
            scheduler.add(ran.set, 0.1, name="other")
            assert ran.wait(30)
    """
    await run(server, script, "import logging; logging.disable()")


async def test_host_name_is_resolved_while_the_interpreter_exits(server: Server) -> None:
    script = """
        import atexit

        def take_lock():
            with FencedLock(url.replace("127.0.0.1", "localhost"), "stock", wait=5):
                pass

        with FencedLock(url, "start"):  # the background thread can't be started at exit
            atexit.register(take_lock)
    """
    await run(server, script)


async def test_lock_under_gevent_waits_for_another_event_loop_to_finish(server: Server) -> None:
    script = """
        import asyncio, gevent

        def work():
            with FencedLock(url, "stock"):
                pass

        for _ in range(2):  # once before the background loop has started, and once after
            worker = gevent.spawn(work)
            asyncio.run(asyncio.sleep(0.2))
            worker.get(timeout=20)
    """
    await run(server, script, GEVENT)


@pytest.mark.full
async def test_lock_inside_another_loop_raises_under_gevent(server: Server) -> None:
    script = """
        import asyncio, pytest, aioelect

        async def main():
            with pytest.raises(aioelect.UsageError, match="async classes"):
                FencedLock(url, "stock").acquire()

        asyncio.run(main())
    """
    await run(server, script, GEVENT)


async def test_eventlet_is_not_supported(server: Server) -> None:
    script = """
        import types, pytest, aioelect
        sys.modules["eventlet.patcher"] = types.SimpleNamespace(is_monkey_patched=lambda name: name == "thread")
        with pytest.raises(aioelect.ConfigurationError, match="eventlet"):
            FencedLock(url, "stock").acquire()
    """
    await run(server, script)


async def test_forking_after_start_logs_one_warning(server: Server) -> None:
    script = """
        import io, logging
        logging.basicConfig(stream=(log := io.StringIO()))
        Elector(url, "jobs").start()
        for _ in range(2):
            if os.fork() == 0:
                os._exit(0)
            os.wait()
        assert log.getvalue().count("jobs: this process has forked") == 1
    """
    await run(server, script)


async def test_process_exit_does_not_release_a_lock_that_is_in_use(server: Server) -> None:
    script = """
        def work():
            with FencedLock(url, "stock", ttl=600):
                entered.set()
                time.sleep(600)

        def rows():
            with FencedLock(url, "rows"):
                yield

        entered, abandoned = threading.Event(), rows()
        for _ in range(2):
            threading.Thread(target=work, daemon=True).start()
        next(abandoned)
        entered.wait()
    """
    await run(server, script)
    assert is_held(server, "stock")


async def test_atexit_handler_can_release_a_lock(server: Server) -> None:
    before = "import atexit, time; atexit.register(lambda: time.sleep(0.2) or term.release())"
    script = """
        term = FencedLock(url.replace("127.0.0.1", "localhost"), "stock", ttl=600).acquire()
    """
    await run(server, script, before)
    assert not is_held(server, "stock")


async def test_process_exit_finishes_the_current_run_and_fails_no_other_run(server: Server) -> None:
    script = """
        scheduler, began = Scheduler(url, "shop"), threading.Event()
        scheduler.add(lambda: None, 0.1, name="frequent")

        @scheduler.job(0.1)
        def slow(run):
            began.set()
            while not run.term.stopping:
                time.sleep(0.01)

        scheduler.start()
        began.wait()
    """
    await run(server, script)
    jobs = Scheduler(server.url, "shop").status()
    assert {run.outcome for job in jobs.values() for run in job.history} == {"succeeded"}
    assert jobs["slow"].last_success


@pytest.mark.full
async def test_forked_child_keeps_the_listeners_that_an_iterator_has_provided(server: Server) -> None:
    script = """
        import logging
        logging.disable()
        heard = threading.Event()
        with Scheduler(url, "shop", listeners=iter([lambda _: heard.set()])).running() as scheduler:
            if (child := os.fork()) == 0:
                heard = threading.Event()
                scheduler.add(lambda: None, 0.1, name="own")
                scheduler.start()
                os._exit(0 if heard.wait(40) else 1)
            assert os.waitpid(child, 0)[1] == 0
    """
    await run(server, script)


async def test_forked_child_can_start_an_inherited_scheduler(server: Server) -> None:
    script = """
        import logging; logging.disable()
        ran = threading.Event()
        with Scheduler(url, "shop").running() as scheduler:
            scheduler.add(ran.set, 3e8, name="inherited")
            if (child := os.fork()) == 0:
                assert not scheduler.health().running and scheduler.job_names == {"inherited"}
                scheduler.add(ran.set, 0.1, name="own")
                scheduler.start()
                sys.exit(7 if ran.wait(30) else 1)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
            assert scheduler.health().running and not ran.is_set()
    """
    await run(server, script)


async def test_start_loads_the_modules_that_aioelect_imports_lazily(server: Server) -> None:
    """If the background thread imported them while another thread forked, the child could deadlock."""
    script = """
        import asyncio
        from aioelect.stores import RedisStore
        from redis.asyncio import Redis

        class SlowStore(RedisStore):
            async def acquire(self, *args, **options):
                await asyncio.to_thread(started.wait)
                return await super().acquire(*args, **options)

        started, ran = threading.Event(), threading.Event()
        with Scheduler(SlowStore(Redis.from_url(url)), "shop").running() as scheduler:
            modules = set(sys.modules)
            started.set()
            scheduler.add(ran.set, 0.1, name="work")
            ran.wait()
            # Other libraries' lazy imports vary between versions, and are not checked.
            prefixes = "aioelect", "anyio", "importlib.resources", "importlib.readers"
            assert not (late := [name for name in sys.modules.keys() - modules if name.startswith(prefixes)]), late
    """
    await run(server, script)


async def test_process_exit_stops_a_running_elector(server: Server) -> None:
    script = """
        elector = Elector(url, "jobs", ttl=600)
        elector.start()
        while not elector.is_leader:
            time.sleep(0.01)
    """
    await run(server, script)
    assert not is_held(server, "jobs")


@pytest.mark.parametrize("how", ["tokens=slow_tokens", "listeners=[interrupt]"], ids=["acquiring", "acquired"])
async def test_interrupted_acquire_is_undone(server: Server, how: str) -> None:
    script = f"""
        import asyncio
        interrupted = threading.Event()

        def on_signal(*_):
            signal.signal(signal.SIGINT, lambda *_: None)
            interrupted.set()
            raise KeyboardInterrupt

        def interrupt(_):
            while not interrupted.wait(0.2):
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        async def slow_tokens(name):
            interrupt(name)
            await asyncio.sleep(600)

        signal.signal(signal.SIGINT, on_signal)
        try:
            FencedLock(url, "stock", ttl=600, {how}).acquire()
        except KeyboardInterrupt:
            sys.exit()
        sys.exit("the call was not interrupted")
    """
    await run(server, script)
    assert not is_held(server, "stock")


async def test_ctrl_c_ends_the_retries_of_a_renewal_but_not_the_term(server: Server) -> None:
    script = """
        import logging
        from aioelect.blocking import Lease
        from aioelect.instrumentation import RequestFailed
        from aioelect.stores import MemoryStore
        from aioelect.testing import Faults

        def on_signal(*_):
            signal.signal(signal.SIGINT, lambda *_: None)
            raise KeyboardInterrupt

        def interrupt(event):
            if isinstance(event, RequestFailed):
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        signal.signal(signal.SIGINT, on_signal)
        logging.disable(logging.WARNING)
        faults = Faults(MemoryStore())
        with Lease(faults, "stock", ttl=600, listeners=[interrupt]) as term:
            faults.fail_next(1000, request="renew")
            try:
                term.renew()
            except KeyboardInterrupt:
                term.check()
            else:
                sys.exit("the call was not interrupted")
    """
    await run(server, script)


USES = {
    "with": "with lock: pass",
    "decorator": "lock(lambda: None)()",
    "acquire": "term = lock.acquire(); term.release()",
    "redis-py": "with redis_lock: pass",
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
async def test_exception_from_a_signal_handler_at_any_line_leaves_no_lock_held(server: Server, use: str) -> None:
    script = f"""
        import aioelect, itertools, redis
        from aioelect.blocking.redispy import Lock
        from aioelect.stores import MemoryStore

        class TimeLimit(Exception):
            pass

        def interrupt_at(step):
            steps = itertools.count()

            def trace(frame, event, _):
                code = frame.f_code
                is_ours = any(part in code.co_filename for part in (aioelect.__path__[0], "base_events", "redis/lock"))
                # The interpreter runs signal handlers when a function starts, and after a call into C.
                if is_ours and event in ("call", "c_return") and (code.co_name, event) != ("__exit__", "call"):
                    if next(steps) == step:
                        raise TimeLimit

            sys.setprofile(trace)

        lock = FencedLock(MemoryStore(), "stock", ttl=600, wait=0)
        redis_lock = Lock(redis.Redis.from_url(url), "stock", timeout=600, blocking=False)
        with lock, redis_lock:
            pass
        for step in itertools.count():
            term = None
            try:
                interrupt_at(step)
                {use}
                sys.setprofile(None)
                break
            except TimeLimit:
                if term and term.is_valid:  # only the very start of release() may be interrupted without effect
                    term.release()
            with lock, redis_lock:
                pass
        assert step > 20, step
    """
    await run(server, script)


async def test_locks_and_electors_work_without_unix_clocks_and_fork(server: Server) -> None:
    as_on_windows = """
        import time
        for name in dir(time):
            if name.lower().startswith("clock_"):
                delattr(time, name)
        del os.fork, os.register_at_fork
    """
    script = """
        import aioelect.metrics, aioelect.redispy, aioelect.stores, aioelect.testing
        with FencedLock(url, "stock") as term, Elector(url, "jobs") as elector:
            while not elector.is_leader:
                time.sleep(0.01)
            term.check()
    """
    await run(server, script, as_on_windows)


async def test_forked_child_that_exits_a_redis_py_block_leaves_the_lock_to_its_parent(server: Server) -> None:
    script = """
        import logging, redis
        from aioelect.blocking.redispy import Lock
        logging.disable()
        with Lock(redis.Redis.from_url(url), "stock") as lock:
            if (child := os.fork()) == 0:
                sys.exit(7)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7 and lock.owned()
    """
    await run(server, script)


@pytest.mark.full
async def test_forked_child_that_exits_an_async_redis_py_block_leaves_the_lock_to_its_parent(server: Server) -> None:
    script = """
        import asyncio, logging, redis.asyncio
        from aioelect.redispy import Lock
        logging.disable()

        async def main():
            async with redis.asyncio.from_url(url) as client, Lock(client, "stock") as lock:
                if (child := os.fork()) == 0:
                    asyncio.run(lock.__aexit__(None, None, None))
                    os._exit(7)
                assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7 and await lock.owned()

        asyncio.run(main())
    """
    await run(server, script)


async def test_child_that_is_forked_inside_a_block_waits_for_its_own_release(server: Server) -> None:
    script = """
        from aioelect.testing import Faults
        with FencedLock(url, "parent"):
            if (child := os.fork()) == 0:
                with FencedLock(faults := Faults(url), "stock", ttl=600):
                    faults.delay(0.05)
                os._exit(0)
            os.waitpid(child, 0)
    """
    await run(server, script)
    assert not is_held(server, "stock")


@pytest.mark.full
async def test_signal_handler_that_runs_in_our_greenlet_can_end_the_process(server: Server) -> None:
    script = """
        import asyncio, pytest, signal

        async def work():
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)

        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with Scheduler(url, "shop").running() as scheduler, pytest.raises(SystemExit):
            scheduler.add(work, 10**8, immediately=True)
            time.sleep(30)
    """
    await run(server, script, GEVENT)


@pytest.mark.parametrize("before", ["", pytest.param(GEVENT, marks=pytest.mark.full)], ids=["threads", "gevent"])
async def test_leader_keeps_its_lock_after_a_signal_until_it_leaves_the_block(server: Server, before: str) -> None:
    script = """
        elector = Elector(url, "stock", ttl=600)
        with elector.stop_on_signals() as stopping:
            elector.start()
            term = elector.wait_elected()
            threading.Timer(0.05, os.kill, [os.getpid(), signal.SIGTERM]).start()
            stopping.wait()
            term.renew()
        os._exit(0)  # skips the `stop()` at the interpreter's exit
    """
    await run(server, script, before)
    assert not is_held(server, "stock")


async def test_service_keeps_running_after_a_block_without_a_signal(server: Server) -> None:
    script = """
        scheduler = Scheduler(url, "shop")
        with scheduler.stop_on_signals():
            scheduler.start()
        assert scheduler.health().running
    """
    await run(server, script)
