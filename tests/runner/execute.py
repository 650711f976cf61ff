"""Runs one part within its limit, and keeps what it printed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
import xml.etree.ElementTree as ET
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from runner.parts import Part

LOGS = Path("target/logs")
REPORTS = Path("target/nextest")
#: Time that an ended part gets to save the logs of its cluster, and to remove it.
CLEANUP_S = 120
INTERRUPTED = "it was interrupted"


@dataclass(frozen=True)
class Test:
    name: str
    failed: bool
    output: str


@dataclass(frozen=True)
class Result:
    part: Part
    passed: bool
    took_s: float
    output: str
    tests: list[Test] = field(default_factory=list)
    #: Why the runner ended the part, if it did.
    ended: str | None = None
    #: The machine's load over the last minute of the part.
    load: float = 0.0


def log_of(part: Part) -> Path:
    return LOGS / f"{part.name}.log"


def read_tests(junit: str) -> list[Test]:
    """Returns the tests of a report of nextest."""
    tests = []
    for case in ET.fromstring(junit).iter("testcase"):
        problems = case.findall("failure") + case.findall("error")
        texts = [case.findtext("system-out"), case.findtext("system-err")]
        # A test that hung or crashed has no panic.
        texts += [f"nextest: {problem.get('type')}" for problem in problems]
        tests.append(Test(case.get("name", ""), bool(problems), "\n".join(filter(None, texts))))
    return tests


def copy_lines(source: IO[bytes], log: IO[bytes]) -> None:
    with source:
        for line in source:
            for target in (log, sys.stdout.buffer):
                target.write(line)
                target.flush()


def end(process: subprocess.Popen[bytes], copying: threading.Thread) -> None:
    """Ends the part's processes. Their cleanup is over when none of them can print any more."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        copying.join(CLEANUP_S)
    process.wait()


def execute(part: Part, limit_s: float) -> Result:
    LOGS.mkdir(parents=True, exist_ok=True)
    for old in [*REPORTS.glob("*/junit.xml"), *LOGS.glob(f"{part.name}.*")]:
        old.unlink()
    began, ended = time.monotonic(), None
    with log_of(part).open("wb") as log:
        process = subprocess.Popen(
            part.command,
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, "PGCM_PART": part.name},
            # A group can be ended as a whole. A new session would lose the ticket of sudo.
            preexec_fn=os.setpgrp,
        )
        copying = threading.Thread(target=copy_lines, args=(process.stdout, log), daemon=True)
        copying.start()
        try:
            process.wait(limit_s)
        except subprocess.TimeoutExpired:
            ended = f"it did not end within {limit_s / 60:.0f} min"
        except KeyboardInterrupt:
            ended = INTERRUPTED
        end(process, copying)
    tests = []
    for report in REPORTS.glob("*/junit.xml"):
        junit = report.read_text(errors="replace")
        log_of(part).with_suffix(".xml").write_text(junit)
        # nextest may have been ended while it wrote.
        with suppress(ET.ParseError):
            tests += read_tests(junit)
    passed = process.returncode == 0 and ended is None
    output = log_of(part).read_text(errors="replace")
    return Result(part, passed, time.monotonic() - began, output, tests, ended, os.getloadavg()[0])
