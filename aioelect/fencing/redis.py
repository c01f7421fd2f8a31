"""Fencing in Redis: the token is compared and the write is done in one script."""

import functools
from collections.abc import Sequence
from datetime import timedelta
from importlib import resources

from redis.asyncio import Redis, RedisCluster

from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.errors import ConfigurationError
from aioelect.fencing._tokens import TermLike, refuse_stale, resource_of, token_of

Value = str | bytes | int | float

_SET = "return redis.call('SET', KEYS[1], unpack(ARGV))"
_NOTHING = "return 1"


class RedisGuard:
    """Rejects late writes to Redis from a holder that has lost its lock.

    The newest token for each key is kept in a second key, in the same hash slot. It outlives the data.

    Args:
        redis: a client of the server that you write to, a `redis.asyncio.Redis` or `RedisCluster`.
        prefix: what the keys that hold the tokens begin with.
        retention: how long tokens outlive their data, seconds or timedelta; longer than any process may freeze.

    Raises:
        ConfigurationError: if an argument is invalid.

    Examples:
        >>> async with FencedLock(redis, "SKU-001") as term:
        ...     await RedisGuard(redis).set(term, "qty:SKU-001", 95)
    """

    def __init__(
        self, redis: Redis | RedisCluster, *, prefix: str = "aioelect:seen", retention: Duration = timedelta(days=7)
    ) -> None:
        self._redis = redis
        self._prefix = validation.name("prefix", prefix)
        self._retention = round(validation.seconds("retention", retention, minimum=1.0) * 1000)

    async def set(self, term: TermLike | int, key: str, value: Value, *, ttl: Duration | None = None) -> None:
        """Set a key, unless a newer holder has written to it.

        A cancelled call may or may not have written.

        Args:
            term: the term, or a token that you have received.
            key: the key to set.
            value: the value.
            ttl: the lifetime of the value, seconds or timedelta; default: forever.

        Raises:
            StaleToken: a newer holder has written to this key.
        """
        life: list[Value] = [] if ttl is None else ["PX", round(validation.seconds("ttl", ttl, minimum=0.001) * 1000)]
        await self.run(term, _SET, [key], [value, *life])

    async def run(self, term: TermLike | int, script: str, keys: Sequence[str], args: Sequence[Value] = ()) -> object:
        """Run a Lua script, unless a newer holder has written.

        The script gets `keys` as `KEYS`, and `args` as `ARGV`. In a cluster all keys have to be in one hash slot. A
        cancelled call may or may not have run it. A client that repeats commands by itself may run it twice.

        Args:
            term: the term, or a token that you have received.
            script: the Lua code. Never put data into it; pass that in `args`.
            keys: the keys that it uses; the token is compared for the first.
            args: whatever else it needs.

        Returns:
            What the script returned.

        Raises:
            StaleToken: a newer holder has written to the first key; the script was not run.
        """
        if not keys or isinstance(keys, str):
            raise validation.invalid_argument("keys", keys, "a list of at least one key")
        token, resource = token_of(term), resource_of(term, keys[0])
        guarded = _template().replace("--BODY--", script)
        arguments = _token_key(self._prefix, resource), *keys, token, self._retention, *args
        newest, *results = await self._redis.eval(guarded, 1 + len(keys), *arguments)  # type: ignore[misc,unused-ignore]
        refuse_stale(resource, token, int(newest))
        result: object = results[0] if results else None
        if isinstance(result, Exception):  # redis-py raises an error reply, but returns one that is inside a list
            raise result
        return result

    async def admit(self, resource: str, token: int) -> None:
        """Accept a token and remember it, without a write; see `Gate`. The resource is a key.

        Raises:
            StaleToken: a newer token was accepted before.
        """
        await self.run(token, _NOTHING, [resource])


def _token_key(prefix: str, key: str) -> str:
    """Return the key that keeps the token for `key`, in the same hash slot.

    Its hash tag is the one of `key`, or the whole `key` if that has none.
    """
    opened, closed = key.find("{"), key.find("}", key.find("{") + 1)
    tagged = opened >= 0 and opened + 1 < closed
    tag = key[opened + 1 : closed] if tagged else key
    if "}" in tag:
        raise ConfigurationError(
            f"key={key!r} has a brace but no hash tag, so no other key can be put into its slot: choose another name",
            reason="key",
        )
    return f"{prefix}:{{{tag}}}:{key}" if tagged else f"{prefix}:{{{tag}}}"


@functools.cache
def _template() -> str:
    return resources.files(__package__).joinpath("lua", "guarded.lua").read_text(encoding="utf-8")
