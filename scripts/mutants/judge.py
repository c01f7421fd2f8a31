"""`Judge`: chooses the tests for a mutant, and decides whether they kill it."""

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import cache
from typing import Literal, NamedTuple

from scripts.mutants.areas import Area, selects
from scripts.mutants.journal import Journal
from scripts.mutants.mutant import Mutant
from scripts.mutants.session import Limit
from scripts.mutants.workspace import ROOT, Workspace

Outcome = Literal["killed", "survived", "invalid"]

RESULTS = ROOT / "build/mutants"

# No test waits this long for anything, so one that takes this many seconds more than usual will never finish.
_HUNG_AFTER = 60.0
# How much more likely a test is to kill a mutant for each that it has killed in the same function, file or area.
_WEIGHTS = 10, 2, 0.5


class Profile(NamedTuple):
    """What a test does without a mutant. `digest` identifies the code that it ran."""

    digest: str
    failure: str
    seconds: float
    reached: list[int]


class Verdict(NamedTuple):
    """The result for a mutant. `digest` identifies the code for which it holds."""

    digest: str
    outcome: Outcome
    test: str
    reason: str


class Judge:
    """Profile the tests of an area before you judge its mutants. Any thread may call the methods."""

    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._digest = cache(workspace.digest)
        self._profiles = Journal(RESULTS / "profiles.jsonl", Profile)
        self._verdicts = Journal(RESULTS / "verdicts.jsonl", Verdict)
        self._kills = defaultdict[object, Counter[str]](Counter)  # for each of `_places()`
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
            result = session.run([Limit(test, 180, 180)])
            profile = Profile(digest, result.failure, result.seconds, self._workspace.take_reached())
            self._profiles.add(test, profile)
        return profile

    def earlier_verdict(self, mutant: Mutant, budget: float) -> Verdict | None:
        """Return the verdict of an earlier run. A kill holds until the package changes, or its test is removed."""
        verdict = self._verdicts.get(mutant.name)
        if not verdict or verdict.digest != self._digest_for(verdict.outcome, budget):
            return None
        return verdict if verdict.outcome != "killed" or verdict.test in self._tests_of(mutant) else None

    def judge(self, mutant: Mutant, budget: float) -> Verdict:
        """Run the tests for a mutant, but start none after `budget` seconds. Record the verdict."""
        outcome, test, reason = self._try_to_kill(mutant, time.monotonic() + budget)
        verdict = Verdict(self._digest_for(outcome, budget), outcome, test, reason)
        self._verdicts.add(mutant.name, verdict)
        self._count_kill(mutant)
        return verdict

    def _try_to_kill(self, mutant: Mutant, until: float) -> tuple[Outcome, str, str]:
        """A kill counts only if its test fails a second time with the mutant, and then passes without it."""
        tests = self._reaching(mutant)
        done = 0
        doubts = ""
        while done < len(tests):
            with self._workspace.mutated(mutant) as session:
                first = session.run([self._limit(test, patience=1) for test in tests[done:]], until)
                done = tests.index(first.test) + 1
                if not first.failure:
                    break
                # A test that the mutant only slows down would pass in a real run, so it now gets the time for that.
                again = [self._limit(first.test, patience=_HUNG_AFTER)]
                second = session.run(again)
            if second.failure and not self._workspace.session().run(again).failure:
                return "invalid" if "test_syntax.py" in second.test else "killed", second.test, second.failure
            doubts += f"; {first.test} was slow or unreliable ({first.failure})"
        return "survived", "", f"{done} of the {len(tests)} tests that reach it have run{doubts}"

    def _reaching(self, mutant: Mutant) -> list[str]:
        """Return the tests that may notice a mutant. Fast tests come first, and so do the killers of nearby mutants."""
        is_script = isinstance(mutant.change, str)
        earlier = self._verdicts.get(mutant.name)
        kills = [self._kills[place] for place in self._places(mutant)]

        def rank(test: str) -> float:
            if is_script and "test_syntax.py" in test:
                return -2
            if earlier and earlier.test == test:
                return -1
            promise = 1 + sum(weight * count[test] for weight, count in zip(_WEIGHTS, kills, strict=True))
            return self._profile_of(test).seconds / promise

        passing = [test for test in self._tests_of(mutant) if not self._profile_of(test).failure]
        return sorted(
            (test for test in passing if is_script or mutant.change in self._profile_of(test).reached), key=rank
        )

    def _limit(self, test: str, *, patience: float) -> Limit:
        usual = self._profile_of(test).seconds
        return Limit(test, seconds=patience + 4 * usual, cpu_seconds=2 + 10 * usual)

    def _tests_of(self, mutant: Mutant) -> list[str]:
        return self._tests[self._workspace.mutants[mutant]]

    def _profile_of(self, test: str) -> Profile:
        profile = self._profiles.get(test)
        assert profile
        return profile

    def _digest_for(self, outcome: Outcome, budget: float) -> str:
        if outcome == "killed":
            return self._digest("aioelect")
        return f"{self._digest('aioelect', 'tests')} {budget}"

    def _count_kill(self, mutant: Mutant) -> None:
        verdict = self._verdicts.get(mutant.name)
        if verdict and verdict.outcome == "killed":
            for place in self._places(mutant):
                self._kills[place][verdict.test] += 1

    def _places(self, mutant: Mutant) -> tuple[object, ...]:
        return (mutant.file, mutant.function), mutant.file, self._workspace.mutants[mutant].name
