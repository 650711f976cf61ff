"""The command line of `tests/run`."""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from runner import goals, record, report
from runner.execute import INTERRUPTED, Result, execute
from runner.parts import Part, benchmarks, suites
from runner.recorder import Recorder, RecordError, altering_variables, default_path, resolve

VARIABLES = """variables:
  AGAIN=1            `all` also runs the parts that have passed
  ACCEPT="COMMIT …"  passes on these commits count like those on HEAD
  RECORD=FILE        the record of results (default: .git/test-record.jsonl)"""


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


def wants_again(text: str) -> bool:
    if text not in ("", "0", "1"):
        raise ValueError(f"AGAIN must be 1 or 0, not {text!r}")
    return text == "1"


def accepted_commits(names: str) -> set[str]:
    """Returns the commits whose passes count: HEAD, and those with these names."""
    commits = {resolve("HEAD") or ""}
    for name in names.split():
        commit = resolve(name)
        if commit is None:
            raise ValueError(f"ACCEPT names {name}, which is not a commit of this clone")
        commits.add(commit)
    return commits


def machine() -> str:
    rustc = subprocess.getoutput("rustc -V").partition("\n")[0]
    commit = subprocess.getoutput("git describe --always --dirty").partition("\n")[0]
    return f"commit {commit}; {rustc}; {os.cpu_count()} processors"


def run(
    parts: list[Part], factor: int, execute_part: Callable[[Part, float], Result] = execute
) -> list[Result]:
    results = []
    for part in parts:
        print(f"\n==== {part.name}: {part.command}", flush=True)
        try:
            results.append(execute_part(part, part.limit_min * 60 * factor))
        except KeyboardInterrupt:
            # The signal came just before or after the part's command.
            results.append(Result(part, False, 0.0, "", ended=INTERRUPTED))
        if results[-1].ended == INTERRUPTED:
            break
    return results


def measured(results: list[Result]) -> list[Result]:
    """Returns those of benchmarks. Other parts share the processors, so their times mean little."""
    return [result for result in results if result.part in benchmarks()]


def exit_code(results: list[Result]) -> int:
    passed = all(result.passed for result in results)
    return 0 if passed and not goals.missed(measured(results)) else 1


def standings(parts: list[Part], recorder: Recorder, commits: set[str]) -> list[record.Standing]:
    entries = recorder.read()
    return [record.standing(part, entries, commits) for part in parts]


def print_status(parts: list[Part], recorder: Recorder, commits: set[str]) -> int:
    """Returns 0 if no part is open."""
    found = standings(parts, recorder, commits)
    print(*record.listing(found), "", record.summary(found), sep="\n")
    print(f"Record: {recorder.path or 'none'}")
    if reason := recorder.obstacle():
        print(f"A run would now skip nothing and record nothing: {reason}.")
    return 1 if any(it.open_because for it in found) else 0


def open_parts(parts: list[Part], recorder: Recorder, commits: set[str]) -> list[Part]:
    """Returns the parts that have not passed, or all if this run is not one of the commit."""
    if reason := recorder.obstacle():
        print(f"No part is skipped or recorded: {reason}.")
        return parts
    found = standings(parts, recorder, commits)
    print(record.summary(found), "AGAIN=1 also runs those that have passed.")
    return [it.part for it in found if it.open_because]


def run_and_report(parts: list[Part], factor: int, recorder: Recorder) -> int:
    def execute_part(part: Part, limit_s: float) -> Result:
        return (execute if part in benchmarks() else recorder.execute)(part, limit_s)

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    results = run(parts, factor, execute_part)
    blocks = [goals.table(measured(results))] if measured(results) else []
    for block in [*blocks, report.table(results), report.causes(results, machine())]:
        if block:
            print("", *block, sep="\n")
    return exit_code(results)


def command_line() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tests/run",
        description="Runs parts of the tests, all of them even if one fails. Their logs are in\n"
        "target/logs. Only `all` skips the parts that have passed on this commit.",
        epilog=VARIABLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="+", metavar="NAME", help="test, all, bench, or a part")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--list", action="store_true", help="only print each part's command")
    only.add_argument("--json", action="store_true", help="only print the names, as JSON")
    only.add_argument(
        "--status",
        action="store_true",
        help="only print where each part has passed; exit with 1 if a part is open",
    )
    return parser


def main(arguments: list[str]) -> int:
    parser = command_line()
    options = parser.parse_args(arguments)
    # Variables that make was given are in the environment too. Its options are not for the parts,
    # and neither are ours.
    for name in ("MAKEFLAGS", "MFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "CARGO_MAKEFLAGS"):
        os.environ.pop(name, None)
    again, accept, file = (os.environ.pop(name, "") for name in ("AGAIN", "ACCEPT", "RECORD"))
    path = Path(os.path.expanduser(file)).resolve() if file else None
    os.chdir(Path(__file__).parents[2])
    known = suites(seed=random.randrange(1, 2**31))
    try:
        parts = choose(options.names, known)
        factor, commits = slowness(), accepted_commits(accept)
        may_skip = not wants_again(again) and "all" in options.names
    except ValueError as error:
        parser.error(str(error))
    if options.json:
        print(json.dumps([part.name for part in parts]))
        return 0
    if options.list:
        print("\n".join(f"{part.name:24} {part.command}" for part in parts))
        return 0
    if options.status and set(parts) & set(benchmarks()):
        parser.error("benchmarks are not recorded, so they have no status")

    recorder = Recorder(path or default_path(), altering_variables())
    try:
        if options.status:
            return print_status(parts, recorder, commits)
        if "all" in options.names and not recorder.obstacle():
            # A record that cannot be used must be noticed now, not after hours.
            recorder.read()
            recorder.append("")
        if may_skip:
            named = choose([name for name in options.names if name != "all"], known)
            due = {*named, *open_parts(known["all"], recorder, commits)}
            parts = [part for part in parts if part in due]
        code = run_and_report(parts, factor, recorder) if parts else 0
        if parts and "all" in options.names:
            # This also shows if a pass was not recorded, hours ago.
            print("In the record:", record.summary(standings(known["all"], recorder, commits)))
        return code
    except RecordError as error:
        print(f"tests/run: error: {error}", file=sys.stderr)
        return 2
