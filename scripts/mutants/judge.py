"""`Judge`: chooses the tests for a mutant, and decides whether they kill it."""

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import cache
from typing import Literal, NamedTuple

from scripts.mutants.areas import Area, selects
from scripts.mutants.journal import Journal
from scripts.mutants.mutant import Mutant
from scripts.mutants.session import Limit
from scripts.mutants.workspace import ROOT, Workspace

RESULTS = ROOT / "build/mutants"

# No test waits this long for anything, so one that takes this many seconds more than usual will never finish.
_HUNG_AFTER = 60.0
_KILLERS_FIRST = 8  # how many of the tests that have killed nearby mutants run before all others


class Profile(NamedTuple):
    """What a test does without a mutant. `digest` identifies the code that it ran."""

    digest: str
    failure: str
    seconds: float
    reached: list[int]


class Verdict(NamedTuple):
    """The result for a mutant. `digest` identifies the code for which it holds."""

    digest: str
    outcome: Literal["killed", "survived", "invalid"]
    test: str
    reason: str


class Judge:
    """Profile the tests of an area before you judge its mutants. Any thread may call the methods.

    Args:
        budget: the seconds of tests after which a Python mutant counts as a survivor. Over a thousand tests reach some
            lines, so running them all would take days.
    """

    def __init__(self, workspace: Workspace, budget: float) -> None:
        self._workspace = workspace
        self._budget = budget
        self._digest = cache(workspace.digest)
        self._profiles = Journal(RESULTS / "profiles.jsonl", Profile)
        self._verdicts = Journal(RESULTS / "verdicts.jsonl", Verdict)
        self._kills = defaultdict[object, Counter[str]](Counter)  # by file, and by file and function
        self._tests: dict[Area, list[str]] = {}
        for mutant in workspace.mutants:
            self._count_kill(mutant)

    def select(self, area: Area, collected: Sequence[str]) -> list[str]:
        """Note and return the tests of an area."""
        tests = []
        for entry in area.tests:
            found = [test for test in collected if selects(entry, test)]
            if not found:
                raise SystemExit(f"no test matches {entry!r}: update areas.py")
            tests += found
        self._tests[area] = list(dict.fromkeys(tests))
        return self._tests[area]

    def profile(self, test: str) -> Profile:
        """Run a test without a mutant, unless that has been done for the present code."""
        digest = self._digest("aioelect") + self._digest("tests/conftest.py", "tests/support", test.partition("::")[0])
        profile = self._profiles.get(test)
        if not profile or profile.digest != digest or profile.failure:
            session = self._workspace.session()
            self._workspace.take_reached()
            failure = session.run([Limit(test, 180, 180)])
            reached = self._workspace.take_reached()
            profile = Profile(digest, failure.reason if failure else "", session.duration, reached)
            self._profiles.add(test, profile)
        return profile

    def earlier_verdict(self, mutant: Mutant) -> Verdict | None:
        """Return the verdict of an earlier run. A kill holds until the package changes, or its test is removed."""
        verdict = self._verdicts.get(mutant.name)
        if not verdict or verdict.digest != self._digest_for(verdict.outcome):
            return None
        return verdict if verdict.outcome != "killed" or verdict.test in self._tests_of(mutant) else None

    def judge(self, mutant: Mutant) -> Verdict:
        """Run the tests for a mutant, and record the verdict."""
        outcome, test, reason = self._try_to_kill(mutant)
        verdict = Verdict(self._digest_for(outcome), outcome, test, reason)
        self._verdicts.add(mutant.name, verdict)
        self._count_kill(mutant)
        return verdict

    def _try_to_kill(self, mutant: Mutant) -> tuple[Literal["killed", "survived", "invalid"], str, str]:
        """A kill counts only if its test fails a second time with the mutant, and then passes without it."""
        reaching = self._reaching(mutant)
        tests = self._within_budget(mutant, reaching)
        summary = f"{len(tests)} of the {len(reaching)} tests that reach it have run"
        while tests:
            with self._workspace.mutated(mutant) as session:
                suspect = session.run([self._limit(test, patience=1) for test in tests])
                if suspect is None:
                    break
                # A test that the mutant only slows down would pass in a real run, so it now gets the time for that.
                again = [self._limit(suspect.test, patience=_HUNG_AFTER)]
                failure = session.run(again)
            if failure and not self._workspace.session().run(again):
                return "invalid" if "test_syntax.py" in failure.test else "killed", *failure
            summary += f"; {suspect.test} was slow or unreliable ({suspect.reason})"
            tests = tests[tests.index(suspect.test) + 1 :]
        return "survived", "", summary

    def _reaching(self, mutant: Mutant) -> list[str]:
        """Return the tests that may notice a mutant: the killers of nearby mutants, and then the fastest first."""
        profiles = {test: self._profile_of(test) for test in self._tests_of(mutant)}
        is_script = isinstance(mutant.change, str)
        tests = [
            test
            for test, profile in profiles.items()
            if not profile.failure and (is_script or mutant.change in profile.reached)
        ]
        tests.sort(key=lambda test: profiles[test].seconds)
        in_function = self._kills[mutant.file, mutant.function]
        in_file = self._kills[mutant.file]
        killers = sorted(filter(in_file.get, tests), key=lambda test: (-in_function[test], -in_file[test]))
        first = [test for test in tests if "test_syntax.py" in test and is_script]
        if (earlier := self._verdicts.get(mutant.name)) and earlier.test in tests:
            first.append(earlier.test)
        return list(dict.fromkeys(first + killers[:_KILLERS_FIRST] + tests))

    def _within_budget(self, mutant: Mutant, tests: list[str]) -> list[str]:
        left = self._budget if isinstance(mutant.change, int) else math.inf
        for count, test in enumerate(tests):
            if left <= 0:
                return tests[:count]
            left -= self._profile_of(test).seconds
        return tests

    def _limit(self, test: str, *, patience: float) -> Limit:
        usual = self._profile_of(test).seconds
        return Limit(test, seconds=patience + 4 * usual, cpu_seconds=2 + 10 * usual)

    def _tests_of(self, mutant: Mutant) -> list[str]:
        return self._tests[self._workspace.mutants[mutant]]

    def _profile_of(self, test: str) -> Profile:
        profile = self._profiles.get(test)
        assert profile
        return profile

    def _digest_for(self, outcome: str) -> str:
        if outcome == "killed":
            return self._digest("aioelect")
        return f"{self._digest('aioelect', 'tests')} {self._budget}"

    def _count_kill(self, mutant: Mutant) -> None:
        verdict = self._verdicts.get(mutant.name)
        if verdict and verdict.outcome == "killed":
            self._kills[mutant.file][verdict.test] += 1
            self._kills[mutant.file, mutant.function][verdict.test] += 1
