"""Compares the output that a page shows with the output of a real run.

A transcript is a `console` block. Each line that begins with `$ ` is a command, and the lines below it are its output.
`^C` marks the moment at which the reader presses Ctrl-C.
"""

import re
import signal
from contextlib import suppress
from pathlib import Path

from support.commands import PATIENCE, Command
from support.wait import eventually

CTRL_C = "^C\n"

# These parts differ between runs. A page calls its host "laptop", and writes process IDs with four digits or more.
VARYING = {
    r"\d{4}-\d\d-\d\d": r"\d{4}-\d\d-\d\d",  # a date
    r"\d\d:\d\d:\d\d": r"\d\d:\d\d:\d\d",  # a time
    r"\d+\.\d+": r"\d+\.\d+",  # a duration
    r"\d{4,}": r"\d+",  # a token or a process ID
    "laptop": r"[\w.-]+",
    r"\(\.\.\.\)": r"\(.+\)",  # an explanation that is too long for the page
}


def split_outputs(transcript: str) -> list[str]:
    """Return the output of each command of a transcript."""
    _, *outputs = re.split(r"^\$ .*\n", transcript, flags=re.MULTILINE)
    return [re.sub(r"\n+\Z", "\n", output) for output in outputs]


def read_outputs(page: Path, text: str) -> list[str]:
    """Return the output of each command in the only transcript of a page that contains `text`."""
    transcripts: list[str] = re.findall(r"^```console\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    (transcript,) = [transcript for transcript in transcripts if text in transcript]
    return split_outputs(transcript)


def pattern_of(shown: str) -> str:
    """Return a regular expression for the output, with wildcards for the parts that vary."""
    parts = re.split(f"({'|'.join(VARYING)})", shown)
    wildcards = [next(new for old, new in VARYING.items() if re.fullmatch(old, part)) for part in parts[1::2]]
    literals = [re.escape(part) for part in parts[::2]]
    return "".join(literal + wildcard for literal, wildcard in zip(literals, [*wildcards, ""], strict=True))


def excerpt_pattern(shown: str) -> str:
    """Return a regular expression for output that has these lines in order, with any other lines around them."""
    other_lines = r"(?:.*\n)*?"
    lines = [pattern_of(line) for line in shown.splitlines(keepends=True) if line != CTRL_C]
    return other_lines.join(["", *lines, ""])


def assert_output(actual: str, shown: str) -> None:
    """Check a program's whole output. One that runs until Ctrl-C may print more lines, depending on its speed."""
    pattern = excerpt_pattern(shown) if CTRL_C in shown else pattern_of(shown)
    assert re.fullmatch(pattern, actual), f"The page shows:\n{shown}\nThe program printed:\n{actual}"


async def wait_for_output(program: Command, shown: str) -> None:
    """Wait until the program's output has these lines."""
    pattern = re.compile(excerpt_pattern(shown))
    with suppress(AssertionError):
        await eventually(lambda: pattern.match(program.out) or program.process.poll() is not None, PATIENCE)
    assert pattern.match(program.out), f"The page shows:\n{shown}\nThe program printed:\n{program.out}{program.err}"


async def replay(program: Command, shown: str) -> None:
    """Press Ctrl-C where the transcript does, and check that the program exits cleanly with that output."""
    if CTRL_C in shown:
        await wait_for_output(program, shown.partition(CTRL_C)[0])
        program.process.send_signal(signal.SIGINT)
    assert await program.exited() == 0, program.out + program.err
    assert "Traceback" not in program.out, program.out
    assert_output(program.out, shown)
