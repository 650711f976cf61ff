"""The command line of `tests/run`."""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
from pathlib import Path

from runner import goals, report
from runner.execute import INTERRUPTED, Result, execute
from runner.parts import Part, benchmarks, suites


def choose(names: list[str], known: dict[str, list[Part]]) -> list[Part]:
    """Returns the parts with these names, and those of the suites with these names."""
    single = {part.name: [part] for suite in known.values() for part in suite}
    choices = {**known, **single}
    for name in names:
        if name not in choices:
            raise ValueError(f"there is no part {name}; choose from: {' '.join(choices)}")
    return list(dict.fromkeys(part for name in names for part in choices[name]))


def slowness() -> int:
    text = os.environ.get("PGCM_SLOW") or "1"
    if not text.isdecimal() or int(text) == 0:
        raise ValueError(f"PGCM_SLOW must be a whole number above 0, such as 3, not {text!r}")
    return int(text)


def machine() -> str:
    rustc = subprocess.getoutput("rustc -V").partition("\n")[0]
    commit = subprocess.getoutput("git describe --always --dirty").partition("\n")[0]
    return f"commit {commit}; {rustc}; {os.cpu_count()} processors"


def run(parts: list[Part], factor: int) -> list[Result]:
    results = []
    for part in parts:
        print(f"\n==== {part.name}: {part.command}", flush=True)
        results.append(execute(part, part.limit_min * 60 * factor))
        if results[-1].ended == INTERRUPTED:
            break
    return results


def measured(results: list[Result]) -> list[Result]:
    """Returns those of benchmarks. Other parts share the processors, so their times mean little."""
    return [result for result in results if result.part in benchmarks()]


def exit_code(results: list[Result]) -> int:
    passed = all(result.passed for result in results)
    return 0 if passed and not goals.missed(measured(results)) else 1


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="tests/run",
        description="Runs parts of the tests, all of them even if one fails. "
        "Their logs are in target/logs.",
    )
    parser.add_argument("names", nargs="+", metavar="NAME", help="test, all, bench, or a part")
    parser.add_argument("--list", action="store_true", help="only print each part's command")
    parser.add_argument("--json", action="store_true", help="only print the names, as JSON")
    options = parser.parse_args(arguments)
    try:
        parts = choose(options.names, suites(seed=random.randrange(1, 2**31)))
        factor = slowness()
    except ValueError as error:
        parser.error(str(error))
    if options.json:
        print(json.dumps([part.name for part in parts]))
        return 0
    if options.list:
        print("\n".join(f"{part.name:24} {part.command}" for part in parts))
        return 0

    os.chdir(Path(__file__).parents[2])
    # Variables that make was given are in the environment too. Its options are not for the parts.
    for name in ("MAKEFLAGS", "MFLAGS", "MAKELEVEL"):
        os.environ.pop(name, None)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    results = run(parts, factor)
    blocks = [goals.table(measured(results))] if measured(results) else []
    for block in [*blocks, report.table(results), report.causes(results, machine())]:
        if block:
            print("", *block, sep="\n")
    return exit_code(results)
