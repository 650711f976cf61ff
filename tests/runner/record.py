"""Which parts have passed on which commit, and which results may be recorded. No IO.

The record has one line of JSON for each result. The order of the lines decides what is later,
because the clocks of two machines may differ. Each line begins with its date, so `sort -u` merges
two records.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, fields
from fnmatch import fnmatchcase

from runner.parts import Part

SEED = re.compile(r"(?<=SEED=)\d+")

#: Variables that describe the machine or the terminal. They do not change what a part proves.
HARMLESS = """
    _ CI COLUMNS DEBIAN_FRONTEND DOCKER_SOCKET HOME HOST HOSTNAME LANG LC_* LINES LOGNAME NAME
    NO_COLOR OLDPWD PARTS PATH PGCM_SLOW PWD PYTHONDONTWRITEBYTECODE PYTHONUNBUFFERED SHELL SHLVL
    TERM TMPDIR TZ USER XDG_* container *_PROXY *_proxy *_CA_BUNDLE SSL_CERT_* MAMBA_* GITHUB_*
    CARGO_BUILD_JOBS CARGO_HOME CARGO_HTTP_* CARGO_INCREMENTAL CARGO_NET_* CARGO_TARGET_DIR
    CARGO_TERM_* RUST_BACKTRACE RUST_VERSION RUSTUP_*
"""
#: Programs read these families of variables, even if no file has the whole name.
FAMILIES = ("PGCM_", "NEXTEST_", "PROPTEST_", "CARGO_", "RUST")


@dataclass(frozen=True)
class Entry:
    #: When the part ended, in UTC.
    date: str
    part: str
    commit: str
    passed: bool
    took_s: int
    #: The command has the seed.
    command: str


@dataclass(frozen=True)
class Tree:
    #: Empty outside a git repository.
    commit: str
    #: The paths that differ from the commit.
    changes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Standing:
    part: Part
    #: The pass that counts. For an open part, the last pass, if there is one.
    last_pass: Entry | None
    #: Why the part must still run. None if it has passed.
    open_because: str | None


def line_of(entry: Entry) -> str:
    return json.dumps(asdict(entry)) + "\n"


def parse(text: str) -> list[Entry]:
    """Returns the entries in their order. Raises ValueError, which names the first damaged line."""
    types = {field.name: field.type for field in fields(Entry)}
    entries = []
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip():
            continue
        try:
            values = json.loads(line)
        except ValueError:
            values = None
        is_entry = (
            isinstance(values, dict)
            and {name: type(value).__name__ for name, value in values.items()} == types
            and re.fullmatch(r"[0-9a-f]{40,64}", values["commit"])
        )
        if not is_entry:
            raise ValueError(f"line {number} is not the result of a part: {line[:60]!r}")
        entries.append(Entry(**values))
    return entries


def suspects(variables: Iterable[str]) -> list[str]:
    """Returns the names that are not known to be harmless."""
    patterns = HARMLESS.split()
    return sorted(name for name in variables if not any(fnmatchcase(name, it) for it in patterns))


def altering(variables: Iterable[str], mentioned: Collection[str]) -> list[str]:
    """Returns the variables that may change what a part runs.

    `mentioned` are those that a file of the project names. A script must name a variable to read
    it, so a new variable counts without an entry in any list.
    """
    return [name for name in suspects(variables) if name in mentioned or name.startswith(FAMILIES)]


def obstacle(tree: Tree, variables: list[str]) -> str | None:
    """Returns why a part that begins now says nothing about the commit, or None."""
    if not tree.commit:
        return "git finds no commit here"
    if tree.changes:
        return f"the tree has uncommitted changes, such as {tree.changes[0]}"
    if variables:
        return f"these variables may change what a part runs: {' '.join(variables)}"
    return None


def standing(part: Part, entries: list[Entry], commits: Collection[str]) -> Standing:
    """Returns whether the part has passed on one of these commits, and has not failed since."""
    newest_first = [entry for entry in reversed(entries) if entry.part == part.name]
    last_pass = next((entry for entry in newest_first if entry.passed), None)
    reason = None
    for entry in newest_first:
        if not entry.passed:
            return Standing(part, last_pass, reason or f"failed on {entry.commit[:8]}")
        if entry.commit not in commits:
            reason = reason or "passed on another commit"
        elif SEED.sub("", entry.command) != SEED.sub("", part.command):
            reason = reason or "its command has changed"
        else:
            return Standing(part, entry, None)
    return Standing(part, last_pass, reason or "no result")


def hours(seconds: int) -> str:
    minutes = -(-seconds // 60)
    return f"{minutes // 60} h {minutes % 60:02} min" if minutes >= 60 else f"{minutes} min"


def summary(standings: list[Standing]) -> str:
    """Returns how many parts are open, and how long their last passes took together."""
    open_parts = [it for it in standings if it.open_because]
    counts = f"{len(standings) - len(open_parts)} of {len(standings)} parts have passed"
    if not open_parts:
        return f"{counts}."
    known = [it.last_pass.took_s for it in open_parts if it.last_pass]
    times = [f"about {hours(sum(known))}"] if known else []
    if len(known) < len(open_parts):
        times.append(f"unknown for {len(open_parts) - len(known)} without an earlier pass")
    return f"{counts}, {len(open_parts)} open. Expected time: {', and '.join(times)}."


def listing(standings: list[Standing]) -> list[str]:
    """Returns a table with one line for each part."""
    rows = [["part", "passed on", "date", "time", "seed", "state"]]
    for it in standings:
        cells = ["-"] * 4
        if entry := it.last_pass:
            seed = " ".join(SEED.findall(entry.command)) or "-"
            cells = [entry.commit[:8], entry.date[:10], hours(entry.took_s), seed]
        state = f"open: {it.open_because}" if it.open_because else "passed"
        rows.append([it.part.name, *cells, state])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
