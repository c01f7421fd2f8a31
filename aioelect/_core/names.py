"""The names of aioelect's own locks, and the rule that keeps users' names from colliding with them.

Records have a separate namespace, which only aioelect uses, so their names are not defined here.
"""

import re
from typing import Literal, NamedTuple

from aioelect._util import validation

_RESERVED = "aioelect:"
_PERMIT = re.compile(r"(.*)#([0-9]+)")
_INTERNAL = re.compile(_RESERVED + r"(partition|job|member):(.+):([^:]+)")


class Internal(NamedTuple):
    """The parts of an internal lock's name.

    Attributes:
        group: the name of the `Partitions` object, of the scheduler, or of the member's roster.
        part: the number of the partition, the name of the job, or the number of the member's slot.
    """

    kind: Literal["partition", "job", "member"]
    group: str
    part: str


def check_name(value: object) -> str:
    """Validate the name that a user has given to a lock, semaphore, election or group, and return it."""
    name = validation.name("name", value)
    if name.startswith(_RESERVED):
        expected = f"a name that doesn't begin with {_RESERVED!r}, which is reserved for aioelect's own locks"
        raise validation.invalid_argument("name", name, expected)
    if split_permit(name):
        expected = "a name that doesn't end in '#' and digits, as the permits of a semaphore do: use ':' instead of '#'"
        raise validation.invalid_argument("name", name, expected)
    return name


def permit_name(name: str, permit: int) -> str:
    """Return the name of the lock that is a semaphore's permit with this number, such as "llm-api#3"."""
    return f"{name}#{permit}"


def split_permit(name: str) -> tuple[str, int] | None:
    """Return the name of the semaphore and the number of the permit, or None if `name` is not that of a permit."""
    found = _PERMIT.fullmatch(name) if "#" in name else None
    return (found[1], int(found[2])) if found and not name.startswith(_RESERVED) else None


def partition_name(partitions: str, number: int) -> str:
    """Return the name of a partition's lock."""
    return f"{_RESERVED}partition:{partitions}:{number}"


def job_lock_name(scheduler: str, job: str) -> str:
    """Return the name of the lock that is held while a job runs."""
    return f"{_RESERVED}job:{scheduler}:{job}"


def slot_name(group: str, slot: int) -> str:
    """Return the name of the lock that a member of a group holds to show that it is alive."""
    return f"{_RESERVED}member:{group}:{slot}"


def split_internal(name: str) -> Internal | None:
    """Return the parts of the name of a partition's, job's or member's lock, or None for any other name."""
    found = _INTERNAL.fullmatch(name)
    return Internal._make(found.groups()) if found else None


def describe_lock(name: str) -> str:
    """Return a phrase for a lock in a message. For one of aioelect's own locks, it names what the user has created."""
    match split_internal(name):
        case Internal("job", scheduler, job):
            return f"the lock of the job {job!r} in the scheduler {scheduler!r}"
        case Internal("partition", partitions, number):
            return f"the lock of partition {number} of {partitions!r}"
        case Internal("member", group, _):
            kind, _, owner = group.partition(":")
            return f"this instance's place in the {kind} {owner!r}"
        case _:
            return repr(name)
