"""Plays one side of a layout on the cluster that docker/twins has made, and judges it."""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from twins import layouts
from twins.cluster import Cluster
from twins.events import EVENTS
from twins.machines import Failure
from twins.rounds import Round, plan, play
from twins.verdict import Outcome, Seen, Worse, compare, confirmed, is_announced

TWIN = "without"
COLUMNS = "lost errors hangs    wait"
#: Of Patroni's loop. The checks of load balancers come more often.
LONGEST_PERIOD_S = 10


def chosen(layout: layouts.Layout) -> list[Round]:
    seed = int(os.environ.get("SEED") or 1)
    named = [Round(tuple(it.split("+")), seed) for it in os.environ.get("EVENTS", "").split()]
    for name in {name for it in named for name in it.events} - set(EVENTS):
        sys.exit(f"there is no event {name}; choose from: {' '.join(EVENTS)}")
    return named or plan(layout, seed)


def recall(file: Path) -> Outcome:
    fields = json.loads(file.read_text())
    return Outcome(**{**fields, "clients": [Seen(**it) for it in fields["clients"]]})


@dataclass
class Side:
    cluster: Cluster
    results: Path
    name: str

    def file(self, of: str, round_: Round, suffix: str = "") -> Path:
        path = self.results / of / f"{round_.name}.{round_.seed}{suffix}.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def show(self, round_: Round, suffix: str = "") -> list[Worse]:
        """Plays a round unless it has a result. Returns what is worse, and was not announced."""
        begun, file = time.monotonic(), self.file(self.name, round_, suffix)
        if not file.exists():
            file.write_text(json.dumps(asdict(play(self.cluster, round_))))
        own = recall(file)
        notes = "; ".join([f"{time.monotonic() - begun:.0f} s", *own.notes, *own.failed])
        if self.name == TWIN:
            print(f"{round_.name:46}{own.summary()}    ({notes})", flush=True)
            return []
        twin = recall(self.file(TWIN, round_.twin))
        print(f"{round_.name:46}{twin.summary()}    {own.summary()}    ({notes})", flush=True)
        said, faults = (self.results / f"{self.name}.said").read_text(), []
        for worse in compare(twin, own, round_.may_lose):
            is_known = is_announced(round_.name, worse, said)
            if worse.what == "reads" and self.cluster.layout.platform == "pods":
                # The chart says so only of the time without supervise.
                is_known = is_known and round_ != round_.twin
            faults += [] if is_known else [worse]
            print(f"    {'announced' if is_known else 'worse'}: {worse.words}", flush=True)
        return faults

    def judge(self, round_: Round) -> int:
        """Returns the number of faults. Chance can cause one, so its round is played again."""
        faults = self.show(round_)
        if faults and (self.cluster.has_pgcm or self.cluster.layout.platform == "pods"):
            # Rounds take the same time, so the repeat would meet periodic checks in the same phase.
            time.sleep(random.uniform(0, LONGEST_PERIOD_S))
            faults = confirmed(faults, self.show(round_, ".again"))
        for fault in faults:
            print(f"    FAULT: {fault.words}", flush=True)
        return len(faults)


def main() -> int:
    parser = argparse.ArgumentParser(prog="twins", description=__doc__)
    parser.add_argument("layout", choices=layouts.LAYOUTS)
    parser.add_argument("side", choices=(TWIN, "with", "own-agent"))
    parser.add_argument("results", type=Path, help="a directory; rounds in it are not played again")
    options = parser.parse_args()
    layout, side = layouts.of(options.layout, options.side), options.side
    cluster, rounds = Cluster(layout, has_pgcm=side != TWIN), chosen(layout)
    if side == TWIN:
        rounds = list(dict.fromkeys(it.twin for it in rounds))
    else:
        print(f"\n{options.layout:46}{'without pgcm':29}{side}\n{'':46}{COLUMNS}    {COLUMNS}")

    faults = 0
    for round_ in rounds:
        try:
            faults += Side(cluster, options.results, side).judge(round_)
        except Failure as failure:
            print(f"{round_.name}: could not be played: {failure}", flush=True)
            return 1
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
