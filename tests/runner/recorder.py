"""Asks git about the checkout, and reads and writes the record. `record.py` decides."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path

from runner import record
from runner.execute import INTERRUPTED, Result, execute
from runner.parts import Part
from runner.record import Entry, Tree

#: How often the tree is examined while a part runs.
POLL_INTERVAL_S = 5.0


class RecordError(Exception):
    """The record cannot be used. The message says what to do."""


def git(*arguments: str) -> str | None:
    """Returns what git prints, or None if it fails or is missing."""
    # A lock on the index would make the developer's own commands fail.
    command = ["git", "--no-optional-locks", *arguments]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    except OSError:
        return None
    return done.stdout.rstrip("\n") if done.returncode == 0 else None


def resolve(name: str) -> str | None:
    return git("rev-parse", "--verify", "--quiet", "--end-of-options", f"{name}^{{commit}}")


def read_tree(untracked: str = "normal") -> Tree:
    commit, status = resolve("HEAD"), git("status", "--porcelain", f"--untracked-files={untracked}")
    # An unpacked archive may lie in an ignored directory of another repository.
    if commit is None or status is None or git("rev-parse", "--show-prefix"):
        return Tree("")
    return Tree(commit, tuple(line[3:] for line in status.splitlines()))


@contextmanager
def watch(tree: Tree) -> Iterator[threading.Event]:
    """Yields an event that is set afterwards if the tree has differed from `tree`.

    Times of files would not do: the build of the packages touches sources.
    """
    changed, over = threading.Event(), threading.Event()

    def poll() -> None:
        while not over.wait(POLL_INTERVAL_S):
            # A part may have temporary files. Only those that stay count.
            if read_tree(untracked="no") != tree:
                changed.set()

    polling = threading.Thread(target=poll, daemon=True)
    polling.start()
    try:
        yield changed
    finally:
        over.set()
    polling.join()
    if read_tree() != tree:
        changed.set()


def altering_variables() -> list[str]:
    def is_mentioned(name: str) -> bool:
        found = git("grep", "-qIwF", "-e", name, "--", ":!.github", ":!tests/runner")
        return found is not None

    return record.altering(os.environ, set(filter(is_mentioned, record.suspects(os.environ))))


def default_path() -> Path | None:
    """Returns a file that `git clean` leaves alone, or None outside a git repository."""
    directory = git("rev-parse", "--git-common-dir") if read_tree().commit else None
    return Path(directory, "test-record.jsonl").resolve() if directory else None


@dataclass(frozen=True)
class Recorder:
    """`read` and `append` raise `RecordError` if the file is damaged or cannot be used."""

    path: Path | None
    #: The variables of this run that may change what a part runs.
    variables: list[str]

    def obstacle(self) -> str | None:
        return record.obstacle(read_tree(), self.variables)

    def read(self) -> list[Entry]:
        try:
            return record.parse(self.path.read_text(errors="replace")) if self.path else []
        except FileNotFoundError:
            return []
        except OSError as error:
            raise self.unusable(error) from error
        except ValueError as error:
            raise RecordError(
                f"the record {self.path} is damaged: {error}\n"
                "hint: delete that line, and repeat the part that it belonged to"
            ) from error

    def append(self, text: str) -> None:
        """Returns when the text is on disk: the next part may stall or crash the machine."""
        if self.path is None:
            return
        try:
            with self.path.open("a+b") as file:
                file.seek(max(file.tell() - 1, 0))
                # An editor may have left out the last line break.
                separator = "" if file.read() in (b"", b"\n") else "\n"
                file.write((separator + text).encode())
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise self.unusable(error) from error

    def unusable(self, error: OSError) -> RecordError:
        return RecordError(
            f"cannot use the record {self.path}: {error.strerror}\nhint: RECORD names another file"
        )

    def execute(self, part: Part, limit_s: float) -> Result:
        """Runs the part, and records its result or says why not. An error only gets printed."""
        tree = read_tree()
        if reason := record.obstacle(tree, self.variables):
            print(f"This part will not be recorded: {reason}.", flush=True)
            return execute(part, limit_s)
        with watch(tree) as changed:
            result = execute(part, limit_s)
        if result.ended == INTERRUPTED:
            return result
        # A failure counts all the same, because a failed property test adds a file to the tree.
        if result.passed and changed.is_set():
            print(f"{part.name} is not recorded: the tree has changed while it ran.", flush=True)
            return result
        date = datetime.now(timezone.utc).isoformat(timespec="seconds")
        entry = Entry(
            date, part.name, tree.commit, result.passed, round(result.took_s), part.command
        )
        try:
            self.append(record.line_of(entry))
        except RecordError as error:
            print(f"{part.name} is not recorded: {error}", flush=True)
        return result
