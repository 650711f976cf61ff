"""Plays one side of a layout on the cluster that docker/twins has made, and judges it."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from dataclasses import asdict
from pathlib import Path

from twins import layouts
from twins.cluster import Cluster
from twins.events import EVENTS
from twins.machines import Failure
from twins.rounds import Round, plan, play
from twins.verdict import Outcome, Seen, compare, is_announced

TWIN = "without"
COLUMNS = "lost errors hangs    wait"


def chosen(layout: layouts.Layout) -> list[Round]:
    seed = int(os.environ.get("SEED") or 1)
    named = [Round(tuple(it.split("+")), seed) for it in os.environ.get("EVENTS", "").split()]
    for name in {name for it in named for name in it.events} - set(EVENTS):
        sys.exit(f"there is no event {name}; choose from: {' '.join(EVENTS)}")
    return named or plan(layout, seed)


def recall(file: Path) -> Outcome:
    fields = json.loads(file.read_text())
    return Outcome(**{**fields, "clients": [Seen(**it) for it in fields["clients"]]})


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

    def file(of: str, round_: Round) -> Path:
        path: Path = options.results / of / f"{round_.name}.{round_.seed}.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    faults = 0
    for round_ in rounds:
        begun = time.monotonic()
        if not file(side, round_).exists():
            try:
                file(side, round_).write_text(json.dumps(asdict(play(cluster, round_))))
            except Failure as failure:
                print(f"{round_.name}: could not be played: {failure}", flush=True)
                return 1
        own = recall(file(side, round_))
        notes = "; ".join([f"{time.monotonic() - begun:.0f} s", *own.notes, *own.failed])
        if side == TWIN:
            print(f"{round_.name:46}{own.summary()}    ({notes})", flush=True)
            continue
        twin = recall(file(TWIN, round_.twin))
        print(f"{round_.name:46}{twin.summary()}    {own.summary()}    ({notes})", flush=True)
        said = (options.results / f"{side}.said").read_text()
        for worse in compare(twin, own, round_.may_lose):
            is_known = is_announced(round_.name, worse, said)
            faults += not is_known
            print(f"    {'announced' if is_known else 'WORSE'}: {worse.words}", flush=True)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
