"""The table of goals for speed, which tests record with `pgcm_testing::goal`. No IO."""

from __future__ import annotations

import re
from collections import defaultdict

from runner.execute import Result

GOAL = re.compile(r"^goal: (\d+) (\d+) (.*)$", re.MULTILINE)


def table(results: list[Result]) -> list[str]:
    """Returns one line for each goal. A goal is kept if its slowest sample is below the limit."""
    samples: dict[tuple[str, str, int], list[int]] = defaultdict(list)
    for result in results:
        # A test that prints while it runs has its goals in the log of the part.
        kept_output = "\n".join(test.output for test in result.tests)
        for took_ms, limit_ms, what in GOAL.findall(kept_output) or GOAL.findall(result.output):
            samples[result.part.name, what, int(limit_ms)].append(int(took_ms))
    lines = [f"{'':6}  {'slowest':>9}  {'limit':>9}  samples  goal"]
    missed = 0
    for (part, what, limit_ms), times in samples.items():
        kept = max(times) < limit_ms
        missed += not kept
        verdict = "kept" if kept else "MISSED"
        lines.append(
            f"{verdict:6}  {max(times):6} ms  {limit_ms:6} ms  {len(times):7}  {what} ({part})"
        )
    return [*lines, f"{len(samples) - missed} goals kept, {missed} missed"]
