"""The table of goals for speed, which tests record with `pgcm_testing::goal`. No IO."""

from __future__ import annotations

import re
from collections import defaultdict

from runner.execute import Result

GOAL = re.compile(r"^goal: (\d+) (\d+) (.*)$", re.MULTILINE)


def samples(results: list[Result]) -> dict[tuple[str, str, int], list[int]]:
    """Returns the times in milliseconds, by part, goal and limit."""
    found: dict[tuple[str, str, int], list[int]] = defaultdict(list)
    for result in results:
        # A test that prints while it runs has its goals in the log of the part.
        kept_output = "\n".join(test.output for test in result.tests)
        for took_ms, limit_ms, what in GOAL.findall(kept_output) or GOAL.findall(result.output):
            found[result.part.name, what, int(limit_ms)].append(int(took_ms))
    return found


def missed(results: list[Result]) -> set[tuple[str, str, int]]:
    """Returns the goals whose slowest sample is not below the limit."""
    return {goal for goal, times in samples(results).items() if max(times) >= goal[2]}


def table(results: list[Result]) -> list[str]:
    """Returns one line for each goal."""
    every, slow = samples(results), missed(results)
    lines = [f"{'':6}  {'slowest':>9}  {'limit':>9}  samples  goal"]
    for goal, times in every.items():
        part, what, limit_ms = goal
        verdict = "MISSED" if goal in slow else "kept"
        lines.append(
            f"{verdict:6}  {max(times):6} ms  {limit_ms:6} ms  {len(times):7}  {what} ({part})"
        )
    return [*lines, f"{len(every) - len(slow)} goals kept, {len(slow)} missed"]
