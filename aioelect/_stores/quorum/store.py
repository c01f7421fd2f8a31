"""The store on a majority of independent Redis masters. A minority may fail or lose its data.

`majority.py` decides who wins, and `lua/vote.lua` is what each node does.

A claim's deadline counts from before `acquire` or `renew` was called (P1). That is safe here: on each node of the
majority the ttl begins later, when the request arrives. More rounds after a split vote, and recording the token, use up
time of the claim and never add to it.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Mapping, Sequence
from typing import TypeVar
from weakref import WeakSet

from redis.asyncio import Redis
from redis.asyncio.sentinel import SentinelConnectionPool

from aioelect._claim import clock
from aioelect._claim.loop import running_loop, spawn
from aioelect._claim.names import check_prefix
from aioelect._claim.timing import MAX_TTL, MIN_TTL, RELEASE_LIMIT, Duration, drift, seconds
from aioelect._errors import ConfigurationError, StoreError, StoreRejected, StoreUnavailable
from aioelect._stores.failure import STORE_CLOSED, timed_out
from aioelect._stores.redis.settings import settings_of
from aioelect.store import Capabilities, Claim, Contended, Granted, Holder, Refused, Released, Renewed, Watch

from .majority import Held, Split, Verdict, Vote, Won, Yes, back_off, check_size, elect, in_time, majority, settle
from .node import Node
from .subscription import MergedSubscription

_LATER = 0.1  # share of the ttl after which to try again if the vote stayed split

T = TypeVar("T")
R = TypeVar("R")
Answer = Renewed | Released | Refused
Requests = Mapping[Node, asyncio.Task[T | StoreError]]
"""The request to each node, as a task that returns the answer or the error."""


class QuorumStore:
    """Keep locks on several independent Redis or Valkey masters, so that the loss of one does no harm.

    Pass it where you would pass a client. You have a lock when a majority of the masters has granted it and recorded
    its token, in less than the ttl (less a margin for their clocks). So a minority may be down, hang, refuse, or come
    back without its data. A master that was restarted or emptied doesn't vote until `longest_ttl` has passed. Still
    check the token where you write.

    It connects when it is first used. Its connections are closed by `await aioelect.aclose(store)`.

    Args:
        clients: a `redis.asyncio.Redis` for each master: 3, 5 or another odd number, all different servers, without
            replicas that are promoted, and with `maxmemory-policy noeviction`.
        prefix: of the keys on the masters.
        longest_ttl: the longest ttl that you use, seconds or timedelta, 0.1 s to 24 h; the same in every process. For
            this time a master doesn't vote after it lost its data, or when it is new. Default: 30 s.

    Raises:
        ConfigurationError: the clients don't make a quorum; the message names the reason.

    Examples:
        >>> store = QuorumStore([Redis(host=host) for host in ("a", "b", "c")])  # doctest: +SKIP
        >>> async with FencedLock(store, "inventory", wait=5) as term:  # doctest: +SKIP
        ...     await write(term.token)
    """

    def __init__(self, clients: Sequence[Redis], *, prefix: str = "aioelect", longest_ttl: Duration = 30.0) -> None:
        check_prefix(prefix)
        self._longest = seconds("longest_ttl", longest_ttl, least=MIN_TTL, most=MAX_TTL)
        self._nodes = _nodes(clients, prefix)
        self.key: Hashable = ("quorum", frozenset(node.key for node in self._nodes))
        self.capabilities = Capabilities(longest_ttl=self._longest)
        self._records: dict[str, Requests[bool]] = {}  # requests to record tokens, by owner value
        self._tasks: WeakSet[asyncio.Task[object]] = WeakSet()

    def __repr__(self) -> str:
        return f"<QuorumStore {', '.join(map(str, self._nodes))}>"

    async def commission(self, *, limit: float = 5.0) -> None:
        """Let new masters vote at once, instead of after `longest_ttl`, since they have never had a lock.

        Call it once, when you set up a quorum, and never while it is in use. Waits for all masters, up to `limit`
        seconds each. If it is cancelled, some of them may vote.

        Raises:
            StoreUnavailable, StoreRejected: a master gave no answer, or refused.
        """
        heard = await asyncio.gather(
            *(node.answer_or_error(node.commission(self._longest, limit=limit)) for node in self._nodes)
        )
        for node, error in zip(self._nodes, heard, strict=True):
            if error is not None:
                error.args = (f"{node}: {error}",)
                raise error

    async def acquire(self, claim: Claim, *, limit: float) -> Granted | Contended:
        """Claim the name on a majority. A try that fails is undone on all nodes that can be reached."""
        loop = asyncio.get_running_loop()
        since = clock.now()
        until = loop.time() + min(limit, claim.ttl - drift(claim.ttl))
        for rounds in itertools.count():
            began = loop.time()
            outcome = await self._round(claim, since, until)
            if isinstance(outcome, Won):
                return Granted(outcome.token)
            free_in = outcome.free_in
            if isinstance(outcome, Split):
                now = loop.time()
                pause = back_off(rounds, now - began, random.random())
                if now + 2 * pause < until:
                    await asyncio.sleep(pause)
                    continue
                # Give the other candidates of the split vote the time to settle it.
                later = claim.ttl * _LATER * (0.5 + random.random())
                free_in = later if free_in is None else min(later, free_in)
            return Contended(outcome.by._replace(remaining=free_in))
        raise AssertionError

    async def renew(self, claim: Claim, *, limit: float) -> Renewed | Refused:
        """Prolong the claim on the nodes where it is ours, which have to be a majority. Never creates it anywhere."""
        answers = await self._poll(claim, lambda node: node.renew(claim, limit=limit), limit, "renewal")
        return Renewed() if isinstance(answers[0], Renewed) else _refused(answers)

    async def release(self, claim: Claim, *, keep: float = 0.0, limit: float) -> Released | Refused:
        """Give the claim up on all nodes. After a majority has answered, this goes on in the background, up to 2 s."""
        records = self._records.pop(claim.owner, {})
        patience = max(limit, RELEASE_LIMIT) if limit > 0 else limit

        async def give_up(node: Node) -> Released | Refused:
            if node in records and not records[node].done():  # the release must not overtake the vote
                await asyncio.wait({records[node]})
            return await node.release(claim, keep=keep, limit=patience)

        answers = await self._poll(claim, give_up, limit, "release")
        told = [answer.told for answer in answers if isinstance(answer, Released)]
        return Released(max(told)) if isinstance(answers[0], Released) else _refused(answers)

    def watch(self, name: str) -> Watch:
        """Listen to the notices of a name on all nodes."""
        return MergedSubscription([node.watch(name) for node in self._nodes], majority(len(self._nodes)))

    async def aclose(self) -> None:
        """Close the connections of the running event loop. Requests in progress get 2 s to finish."""
        loop = asyncio.get_running_loop()
        give_up = loop.time() + RELEASE_LIMIT
        while tasks := {task for task in self._tasks if task.get_loop() is loop and not task.done()}:
            if (left := give_up - loop.time()) <= 0:
                for task in tasks:
                    task.cancel()
            await asyncio.wait(tasks, timeout=max(0.0, left) or None)
        await asyncio.gather(*(node.aclose() for node in self._nodes))

    # -- one round --------------------------------------------------------------------------------------------------

    async def _round(self, claim: Claim, since: float, until: float) -> Won | Held | Split:
        """Hold one vote. Unless it is won in time, it is undone in the background.

        Each node has its own tasks, from the vote to recording the token or undoing the vote. So a node that is slow or
        hangs delays no other, and its vote is undone too.

        `since` is when the claim began to count, on the clock of deadlines. `until` is on the event loop's clock.

        Raises:
            StoreError: too few nodes have voted or recorded the token in time, or two of them are the same server.
        """
        loop, count = asyncio.get_running_loop(), len(self._nodes)
        limit, turn = (until - loop.time()) / 2, int(clock.now() * 1e6)
        floor = max(node.floors.get(claim.name, 0) for node in self._nodes)
        votes: Requests[Vote] = self._ask(
            lambda node: node.vote(claim, floor=floor, turn=turn, longest=self._longest, limit=limit),
            f"ballot on {claim.name}",
        )
        records: Requests[bool] = {}
        won = False
        try:
            outcome = await _wait_for_decision(votes, lambda heard: elect(heard, count), loop.time() + limit)
            if outcome is None:  # time is up: go by the votes that have arrived
                outcome = elect([*_answers(votes), *(None for vote in votes.values() if not vote.done())], count)
            if isinstance(outcome, Held | Split):
                return outcome
            if isinstance(outcome, Won):
                self._refuse_same_server(claim)
                token = outcome.token
                records = {
                    node: self._spawn(_record(node, vote, claim, token, limit), f"record of {claim.name}")
                    for node, vote in votes.items()
                }
                kept = outcome.recorded or await _wait_for_decision(records, self._settled, until) is Verdict.YES
                if kept and in_time(clock.now() - since, claim.ttl):
                    won = True
                    for node in self._nodes:
                        node.remember_token(claim.name, token)
                    self._records = {owner: asked for owner, asked in self._records.items() if _pending(asked)}
                    self._records[claim.owner] = records
                    return outcome
            raise self._unable(claim, votes, records, clock.now() - since)
        finally:
            if not won and running_loop() is loop:
                for node, vote in votes.items():
                    undo = self._withdraw(node, vote, records.get(node, vote), claim, turn)
                    self._spawn(undo, f"end of the ballot on {claim.name}")

    def _refuse_same_server(self, claim: Claim) -> None:
        known: dict[bytes, Node] = {}
        for node in self._nodes:
            if node.run_id and (twin := known.setdefault(node.run_id, node)) is not node:
                raise StoreRejected(
                    f"{twin} and {node} are one server (run id {node.run_id.decode()}), which would have two votes: "
                    "give the store different ones",
                    name=claim.name,
                    reason="clients",
                )

    async def _withdraw(
        self,
        node: Node,
        vote: asyncio.Task[Vote | StoreError],
        last_request: asyncio.Task[object],
        claim: Claim,
        turn: int,
    ) -> None:
        """Undo the vote of a node, after `last_request` has ended."""
        await asyncio.wait({last_request})
        if not isinstance(_answer(vote), Holder):  # also without an answer: it may have voted for us
            self._spawn(
                node.answer_or_error(node.withdraw(claim, turn, limit=RELEASE_LIMIT)), f"release of {claim.name}"
            )

    def _unable(self, claim: Claim, votes: Requests[Vote], records: Requests[bool], took: float) -> StoreError:
        heard = [(node, _answer(task)) for asked in (votes, records) for node, task in asked.items() if task.done()]
        troubles = {node: answer for node, answer in heard if isinstance(answer, StoreError)}
        rejected = [error for error in troubles.values() if isinstance(error, StoreRejected) and not error.passing]
        said = [f"{node}: {error}" for node, error in troubles.items()]
        said += [f"{node}: {timed_out(took).message}" for node, vote in votes.items() if not vote.done()]
        message = f"no majority of {len(self._nodes)} nodes has granted {claim.name!r} in time ({'; '.join(said)})"
        if len(rejected) > len(self._nodes) - majority(len(self._nodes)):
            return StoreRejected(message, name=claim.name, reason=rejected[0].reason)
        return StoreUnavailable(message, name=claim.name, reason="no majority")

    # -- one request to all nodes -----------------------------------------------------------------------------------

    async def _poll(
        self, claim: Claim, ask: Callable[[Node], Awaitable[Answer]], limit: float, what: str
    ) -> list[Answer]:
        """Ask all nodes, and return the answers of those that agree with the majority; or raise StoreUnavailable."""
        asked: Requests[Answer] = self._ask(ask, f"{what} of {claim.name}")
        verdict = await _wait_for_decision(asked, self._settled, asyncio.get_running_loop().time() + limit)
        answers = _answers(asked)
        no: list[Answer] = [answer for answer in answers if isinstance(answer, Refused)]
        yes: list[Answer] = [answer for answer in answers if isinstance(answer, Renewed | Released)]
        if verdict in (Verdict.YES, Verdict.NO):
            return yes if verdict is Verdict.YES else no
        errors = {str(answer) for answer in answers if isinstance(answer, StoreError)}
        said = "; ".join(sorted(errors)) or "the others did not answer in time"
        counted = f"{len(yes)} of {len(self._nodes)} nodes said that {claim.name!r} is ours, {len(no)} that it is not"
        raise StoreUnavailable(f"{counted}, so no majority ({said})", name=claim.name, reason="no majority")

    def _settled(self, answers: Sequence[object]) -> Verdict | None:
        no = sum(answer is False or isinstance(answer, Refused) for answer in answers)
        yes = len(answers) - no - sum(isinstance(answer, StoreError) for answer in answers)
        return settle(yes, no, len(self._nodes) - len(answers), len(self._nodes))

    def _ask(self, ask: Callable[[Node], Awaitable[T]], what: str) -> Requests[T]:
        return {node: self._spawn(node.answer_or_error(ask(node)), what) for node in self._nodes}

    def _spawn(self, work: Coroutine[object, object, T], what: str) -> asyncio.Task[T]:
        task = spawn(work, what)
        self._tasks.add(task)
        return task


async def _wait_for_decision(
    asked: Requests[T], decide: Callable[[list[T | StoreError]], R | None], deadline: float
) -> R | None:
    """Wait until `decide` gets enough answers, and return its decision; None if the deadline passes before."""
    loop = asyncio.get_running_loop()
    while (decision := decide(_answers(asked))) is None and (left := deadline - loop.time()) > 0:
        await asyncio.wait(_pending(asked), timeout=left, return_when=asyncio.FIRST_COMPLETED)
    return decision


def _pending(asked: Requests[T]) -> list[asyncio.Task[T | StoreError]]:
    return [task for task in asked.values() if not task.done()]


def _answers(asked: Requests[T]) -> list[T | StoreError]:
    return [_answer(task) for task in asked.values() if task.done()]


def _answer(task: asyncio.Task[T | StoreError]) -> T | StoreError:
    return STORE_CLOSED.error() if task.cancelled() else task.result()


async def _record(
    node: Node, vote: asyncio.Task[Vote | StoreError], claim: Claim, token: int, limit: float
) -> bool | StoreError:
    """Record the majority's token on a node, once that node has voted for us."""
    return isinstance(await vote, Yes) and await node.answer_or_error(node.record(claim, token, limit=limit))


def _refused(answers: Sequence[Answer]) -> Refused:
    """Return the refusal that names the holder with the highest token."""
    holders = [answer.holder for answer in answers if isinstance(answer, Refused) and answer.holder is not None]
    return Refused(max(holders, key=lambda holder: holder.token or 0, default=None))


def _nodes(clients: Iterable[object], prefix: str) -> list[Node]:
    clients = list(clients)
    nodes: dict[Hashable, Node] = {}
    for client in clients:
        if not isinstance(client, Redis):
            raise ConfigurationError(
                f"clients: a {type(client).__name__}; expected a redis.asyncio.Redis for each master",
                reason="clients",
            )
        if isinstance(client.connection_pool, SentinelConnectionPool):
            raise ConfigurationError(
                "clients: a master behind sentinels may be replaced by a replica that has not heard of a claim, and "
                "nobody would notice; expected independent masters",
                reason="clients",
            )
        settings = settings_of(client)
        if settings.address in nodes:
            raise ConfigurationError(
                f"clients: {nodes[settings.address]} is there twice; it would have two votes", reason="clients"
            )
        nodes[settings.address] = Node(settings, prefix)
    check_size(len(clients))
    return list(nodes.values())
