"""The last lines of a run: the table of parts, and the causes of failures. No IO."""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import takewhile

from runner.execute import Result, Test, log_of

#: `make` adds a line of its own, and a failure must be clear from the last 40.
MOST_LINES = 38
MOST_COLUMNS = 300
#: Failures that get their cause printed. The others are only named.
DETAILED = 3

COLOUR = re.compile(r"\x1b\[[0-9;]*m")
NOISE = re.compile(r"^make(\[\d+\])?: |^\s*(note: .*RUST_BACKTRACE|stack backtrace:|\d+: \S*::|$)")
PANIC = re.compile(r"panicked at ")
COMPILER = re.compile(r"^error(\[E\d+\])?: (?!test run failed)")
#: Where a failed test begins to print the logs of its servers.
LOG = re.compile(r"^--- the end of the log of |^==== logs of ")
#: What must not be cut from a long cause.
ESSENTIAL = re.compile(r"^\s*(last seen: |minimal failing input|nextest: )")
SEED = re.compile(r"\w*SEED=('[^']*'|\S+)")


@dataclass(frozen=True)
class Failure:
    result: Result
    test: Test | None

    def name(self) -> str:
        stage = f"stage {self.result.part.name}"
        return f"{stage}, test {self.test.name}" if self.test else stage


def clock(seconds: float) -> str:
    return f"{int(seconds) // 60} min {int(seconds) % 60:02} s"


def table(results: list[Result]) -> list[str]:
    rows = [
        (
            result.part.name,
            "passed" if result.passed else "FAILED",
            clock(result.took_s),
            str(len(result.tests) or ""),
        )
        for result in results
    ]
    total = (
        "in total",
        "passed" if all(result.passed for result in results) else "FAILED",
        clock(sum(result.took_s for result in results)),
        str(sum(len(result.tests) for result in results)),
    )
    rows = [("part", "result", "time", "tests"), *rows, total]
    width = max(len(row[0]) for row in rows)
    return [f"{a:<{width}}  {b:<6}  {c:>12}  {d:>5}".rstrip() for a, b, c, d in rows]


def cause(output: str, room: int) -> list[str]:
    """Returns at most `room` lines: from the first panic or compiler error, or else the end."""
    lines = [line for line in COLOUR.sub("", output).splitlines() if not NOISE.match(line)]
    starts = (n for mark in (PANIC, COMPILER) for n, line in enumerate(lines) if mark.search(line))
    start = next(starts, None)
    if start is None:
        return lines[-room:]
    lines = list(takewhile(lambda line: not LOG.match(line), lines[start:]))
    late = [line for line in lines[room - 1 :] if ESSENTIAL.match(line)][:1]
    return lines[: room - len(late)] + late


def describe(failure: Failure, room: int) -> list[str]:
    result, test = failure.result, failure.test
    command = result.part.command + (f" TESTS={test.name}" if test else "")
    seeds = " ".join(seed.group() for seed in SEED.finditer(command))
    head = [f"FAILED: {failure.name()}" + (f": {result.ended}" if result.ended else "")]
    logs = log_of(result.part).with_suffix(".*")
    foot = [
        f"  seed: {seeds or 'fixed'}; load: {result.load:.1f}; logs: {logs}",
        f"  repeat: {command}",
    ]
    # A test that prints while it runs has its panic in the log of the part.
    own = test is not None and (PANIC.search(test.output) or not PANIC.search(result.output))
    output = test.output if test and own else result.output
    lines = cause(output, room - len(head) - len(foot))
    return head + [f"    {line[:MOST_COLUMNS]}" for line in lines] + foot


def causes(results: list[Result], machine: str) -> list[str]:
    """Returns at most `MOST_LINES` lines, and none if all parts passed."""
    firsts: list[Failure] = []
    others: list[Failure] = []
    for result in results:
        if not result.passed:
            failed = [Failure(result, test) for test in result.tests if test.failed]
            firsts += failed[:1] or [Failure(result, None)]
            others += failed[1:]
    # One failure of each stage says more than several of the first stage.
    failures = firsts + others
    if not failures:
        return []
    detailed, named = failures[:DETAILED], failures[DETAILED:]
    foot = [f"also FAILED: {failure.name()}" for failure in named[:4]]
    if named[4:]:
        foot.append(f"and {len(named[4:])} more; see the logs")
    foot.append(machine)
    room = (MOST_LINES - len(foot)) // len(detailed)
    return [line for failure in detailed for line in describe(failure, room)] + foot
