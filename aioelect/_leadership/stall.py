"""`StallGuard`: notices a blocked event loop, with a thread for each term (`Elector(on_stall=...)`).

Nothing can cancel the work in a blocked loop, so its claim expires while it runs. But a thread can log where the loop
is stuck, and end the process before the claim expires.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Literal

from aioelect._claim import clock
from aioelect._errors import ConfigurationError
from aioelect.facts import Fact, LoopStalled, TermBegan, TermOver, TermStopped
from aioelect.facts._log import log_message

OnStall = Literal["report", "exit"]
EXIT_CODE = 70  # EX_SOFTWARE

_BLOCKED = "the event loop of %(identity)s (token %(token)d, term %(id)s) has been blocked for %(seconds).3f s"
_EXITS = "this process ends before another can lead. It is at\n%(stack)s"
_PERIODS = 40  # checks per ttl
_UNANSWERED = 2  # checks in a row: right after a suspend, even a healthy loop misses the first


class StallGuard:
    """An observer that starts a watching thread for each term of an elector.

    Args:
        on_stall: "report": when the loop has been blocked for a third of the ttl, so that a renewal is overdue, log the
            stack of its thread, once per stall. "exit": also end the process (code 70) if the loop is still blocked at
            the renew deadline, which is before the claim expires.
        tell: the observers. They get `LoopStalled` when the loop runs again.
    """

    def __init__(self, on_stall: OnStall, tell: Callable[[Fact], None]) -> None:
        if on_stall not in ("report", "exit"):
            raise ConfigurationError(f"on_stall={on_stall!r}; expected 'report', 'exit' or None", reason="on_stall")
        self._exits = on_stall == "exit"
        self._tell = tell
        self._over: dict[str, threading.Event] = {}  # by term id: set to end the thread
        self._fatal: set[str] = set()  # ids of terms that may end the process: not once their work was told to stop

    def __call__(self, fact: Fact, /) -> None:
        """Start a thread when a term begins, and end it when the term is over."""
        match fact:
            case TermBegan(term=term):
                over = self._over[term.id] = threading.Event()
                if self._exits:
                    self._fatal.add(term.id)
                whose = fact, over, asyncio.get_running_loop(), threading.get_ident()
                watch = threading.Thread(target=self._watch, args=whose, daemon=True)
                watch.name = f"aioelect watch over {term.name}"
                watch.start()
            case TermStopped(term=term):
                self._fatal.discard(term.id)
            case TermOver(term=term) if term.id in self._over:
                self._over.pop(term.id).set()

    def _watch(self, began: TermBegan, over: threading.Event, loop: asyncio.AbstractEventLoop, thread: int) -> None:
        """Schedule a callback in the loop, again and again, and report if it doesn't run in time."""
        term = began.term
        period = min(0.25, term.ttl / _PERIODS)
        # A term that is told to stop leads for 0 s at once, and we hear of it only after the log and all observers. So
        # remember the renew deadline while the loop still answers.
        deadline = clock.now() + began.leads_for()
        while not over.wait(period):
            answered = threading.Event()
            asked, missed, reported = clock.now(), 0, False
            try:
                loop.call_soon_threadsafe(answered.set)
            except RuntimeError:  # the loop is closed, and the term with it
                return
            while not answered.wait(period):
                if over.is_set() or loop.is_closed():
                    return
                missed += 1
                if missed < _UNANSWERED:
                    continue
                stalled = LoopStalled(term, clock.now() - asked, _stack(thread))
                if term.id in self._fatal and began.leads_for() <= 0.0 and clock.now() >= deadline:
                    _say(logging.CRITICAL, f"{_BLOCKED}, past its renew deadline; {_EXITS}", stalled)
                    os._exit(EXIT_CODE)
                if not reported and stalled.seconds >= term.ttl / 3:
                    reported = True
                    _say(logging.WARNING, f"{_BLOCKED}; it is at\n%(stack)s", stalled)
                    loop.call_soon_threadsafe(self._tell, stalled)  # runs when the loop does again
            deadline = max(deadline, clock.now() + began.leads_for())


def _say(level: int, message: str, stalled: LoopStalled) -> None:
    # Log in another thread: the loop may be stuck in a log handler that holds its lock, and this thread must go on.
    speaker = threading.Thread(target=log_message, args=(level, message, stalled, "stalled"), daemon=True)
    speaker.start()
    speaker.join(stalled.term.ttl / 20)


def _stack(thread: int) -> str:
    frame = sys._current_frames().get(thread)  # noqa: SLF001 - documented, there is no other name for it
    return "".join(traceback.format_stack(frame)).rstrip() if frame is not None else "(its thread is gone)"
