"""When a leader's work uses `asyncio.TaskGroup`: tell a lost lead from an error, and both from a cancellation."""

import asyncio
import sys
from typing import TypeVar

from aioelect import facts
from aioelect._errors import LeaseLost, StaleToken

T = TypeVar("T")


class WorkTask(asyncio.Task[T]):
    """A background task for work of the user, in which `cancelling()` counts only cancellations from outside.

    On Python 3.11 and 3.12, an `asyncio.TaskGroup` whose child fails while the group waits for its children cancels its
    task, and never calls `uncancel()` (CPython gh-116720). That would look as if the user had cancelled the work.
    """

    if sys.version_info < (3, 13):

        def cancel(self, msg: object = None) -> bool:
            """Cancel the task. Don't count it if a task group does so while it waits at its end."""
            done, caller = super().cancel(msg), sys._getframe(1)
            if caller.f_code is asyncio.TaskGroup._on_task_done.__code__ and caller.f_locals["self"]._exiting:
                self.uncancel()
            return done


def unwrap_loss(error: BaseException, term: facts.TermInfo) -> BaseException:
    """If a task group has raised only errors that tell the loss of this term, return one of them; else `error`."""

    def tells_loss(found: BaseException) -> bool:
        match found:
            case LeaseLost(term_id=term.id) | StaleToken(token=term.token):
                return True
        return False

    if isinstance(error, BaseExceptionGroup) and error.split(tells_loss)[1] is None:
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
    return error


def take_back_cancellation(task: asyncio.Task[object], error: BaseException) -> None:
    """Undo the cancellation that `asyncio.TaskGroup` leaves behind if `error` came out of it: see `WorkTask`.

    This is for `Elector.run()`, whose work stays in the caller's task. A group whose error the work has handled can't
    be found any more.
    """
    concerned = sys.version_info < (3, 13) and not isinstance(task, WorkTask)
    trace = error.__traceback__ if concerned else None
    while trace is not None:
        frame, trace = trace.tb_frame, trace.tb_next
        if frame.f_code is asyncio.TaskGroup.__aexit__.__code__ and frame.f_locals.get("et") is None:
            group = frame.f_locals["self"]
            # If the flag is not set, somebody else has cancelled the task. Python 3.12.10 forgets the task at the end.
            if group._parent_task in (task, None) and group._parent_cancel_requested:
                task.uncancel()
