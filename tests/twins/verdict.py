"""Compares what clients saw with pgcm and without it. No IO."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

#: Two runs of the same round differ by a turn of the cluster manager's loop, and by the checks of
#: a load balancer. So a wait may be longer by these seconds, and by this share.
GAP_SLACK_S = 3
GAP_SLACK_SHARE = 0.5
#: Readers meet the primary by chance, so their share there may be larger by this much.
READS_SLACK = 0.25
#: These kinds of clients are connected only now and then.
BRIEF = ("login", "new reader")
#: HAProxy tries a server that refuses connections for 3 s. Then the client tries again.
RETRIES_S = 4
#: A moving address strands whichever of these has a statement on its way, so they count together.
BUSY = ("writer", "login")
#: In these events the primary's Postgres crashes, or is stopped by hand.
STOP_THE_PRIMARY = ("postgres-killed", "promoted-by-hand")


@dataclass(frozen=True)
class Seen:
    """What one client saw."""

    kind: str
    route: str
    #: How often it began to get errors.
    errors: int = 0
    first_error: str = ""
    #: The longest time between two successes.
    gap_s: float = 0
    hangs: bool = False
    reads: int = 0
    reads_of_primary: int = 0


@dataclass(frozen=True)
class Outcome:
    commits: int
    lost: int
    clients: list[Seen]
    #: What the operator could not do.
    failed: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def summary(self) -> str:
        errors = sum(it.errors for it in self.clients)
        gap_s = max(it.gap_s for it in self.clients if not it.reads)
        hanging = sum(it.hangs for it in self.clients)
        return f"{self.lost:4} {errors:6} {hanging:5} {gap_s:5.1f} s"


@dataclass(frozen=True)
class Worse:
    """One way in which pgcm did worse in a round."""

    what: str
    #: The kind of the clients, if it concerns some.
    clients: str
    words: str


@dataclass(frozen=True)
class Announced:
    """A kind of rows in which pgcm may be worse, if `pgcm init` has said these `words`."""

    words: str
    covers: Callable[[str, Worse], bool]


ANNOUNCED = (
    Announced("read use the primary", lambda _, it: it.what == "reads"),
    Announced(
        "saves commits, but clients can wait longer for the next primary",
        lambda name, it: (
            it.what == "gap" and ("manager-frozen" in name or "manager-killed" in name)
        ),
    ),
    # In the twin, such a reader gets an error, and then reaches a standby.
    Announced(
        "if the primary crashes or is stopped by hand, let its clients wait up to 50s "
        "instead of getting errors, readers too",
        lambda name, it: (
            it.what == "gap"
            and "reader" in it.clients
            and any(event in STOP_THE_PRIMARY for event in name.split("+"))
        ),
    ),
)


def compare(twin: Outcome, own: Outcome, may_lose: bool) -> list[Worse]:
    """`may_lose`: the twin keeps its commits only by luck."""
    found = [Worse("task", "", it) for it in own.failed if it not in twin.failed]
    if own.lost > 2 * twin.lost and not may_lose:
        found.append(Worse("lost", "", f"{own.lost} commits are lost"))
    for group in dict.fromkeys((it.kind, it.route) for it in own.clients):
        before, after = (
            [it for it in side.clients if (it.kind, it.route) == group] for side in (twin, own)
        )
        is_hit = any(it.errors for it in twin.clients if it.route == group[1])
        hung, hang = (
            sum(it.hangs for it in side.clients if it.route == group[1] and it.kind in BUSY)
            for side in (twin, own)
        )
        was_lucky = is_hit and group[0] in BRIEF
        for what, words in differences(before, after, was_lucky, usual_gap_s(twin, *group)):
            if what != "hangs" or group[0] not in BUSY or hang > hung:
                found.append(Worse(what, group[0], f"{group[0]} by {group[1]}: {words}"))
    return found


def usual_gap_s(twin: Outcome, kind: str, route: str) -> float:
    """Returns how long such a client can wait without pgcm.

    It is chance whether a load balancer sends a reader that reconnects to a dead server first.
    If it has sent the twin's new readers there, any such reader could have waited as they did.
    """
    clients = [it for it in twin.clients if it.route == route]
    gaps_s = [it.gap_s for it in clients if it.kind == kind]
    failed = [it for it in clients if it.errors]
    if kind == "reader" and any(it.kind == kind for it in failed):
        gaps_s += [min(it.gap_s, RETRIES_S) for it in failed if it.kind == "new reader"]
    return max(gaps_s)


def differences(
    before: list[Seen], after: list[Seen], was_lucky: bool, waited_s: float
) -> Iterator[tuple[str, str]]:
    """`was_lucky`: these clients of the twin can have missed an error that others got."""
    hung, hang = (sum(it.hangs for it in side) for side in (before, after))
    if hang > hung:
        yield "hangs", f"{hang} hang instead of {hung}"
    if hung:
        # Nothing is worse than that.
        return
    # It is chance whether a client that is turned away succeeds once in between.
    had, has = (sum(it.errors for it in side) for side in (before, after))
    if has > (2 * had + len(before) if had or was_lucky else 0):
        example = next(it.first_error for it in after if it.errors)
        yield "errors", f"{has} errors instead of {had}, such as: {example}"
    waits_s = max(it.gap_s for it in after)
    if waits_s > waited_s * (1 + GAP_SLACK_SHARE) + GAP_SLACK_S:
        yield "gap", f"{waits_s} s without success instead of {waited_s} s"
    old, new = (
        sum(it.reads_of_primary for it in side) / max(1, sum(it.reads for it in side))
        for side in (before, after)
    )
    if new > old + READS_SLACK:
        yield "reads", f"{new:.0%} of the reads on the primary instead of {old:.0%}"


def confirmed(first: list[Worse], second: list[Worse]) -> list[Worse]:
    """Returns what was worse in both runs of a round, and each loss."""
    again = {(it.what, it.clients) for it in second}
    twice = [it for it in first if it.what == "lost" or (it.what, it.clients) in again]
    return twice + [it for it in second if it.what == "lost"]


def is_announced(round_name: str, worse: Worse, said: str) -> bool:
    """Whether the output of `pgcm init` and `pgcm join` has `said` so. No loss can be announced."""
    said = " ".join(said.split())
    kinds = [it for it in ANNOUNCED if it.words in said]
    return worse.what != "lost" and any(it.covers(round_name, worse) for it in kinds)
