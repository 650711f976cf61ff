"""What `make test`, `make test-all` and `make bench` run.

Each part is one command that sets up all it needs, so parts run alone and in any order. `SELECT`
names a profile of `.config/nextest.toml`.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Part:
    name: str
    command: str
    #: After this time the part is ended as hung. `PGCM_SLOW` multiplies it.
    limit_min: int = 90


def every_change() -> list[Part]:
    return [
        Part("build", "make -j2 --output-sync=target images build"),
        # Most linters use only one processor.
        Part("lint-and-unit", "make -j2 --keep-going --output-sync=target check unit"),
        Part("manual", "make manual"),
        Part("quickack", "make quickack"),
        Part("integration", "make integration SELECT=essential BINARIES=integration"),
        Part("interruptions", "make integration SELECT=essential BINARIES=interruptions"),
        Part("agent", "make integration SELECT=essential BINARIES=agent"),
        Part("pacemaker", "make acceptance SELECT=essential CLUSTER=plain PGCM_ROUNDS=1"),
        Part("patroni", "make acceptance SELECT=essential-patroni CLUSTER=patroni PGCM_ROUNDS=1"),
        Part("onboarding-pigsty", "make onboarding LAYOUT=pigsty"),
        Part("rollout", "make rollout"),
    ]


def rest(seed: int) -> list[Part]:
    """Returns what takes too long for `make test`. All random choices follow from `seed`."""
    agent = "make integration BINARIES=agent"
    before_17 = f"{agent} SELECT=before-postgres-17 DEBIAN=bookworm"
    patroni_faults = f"make faults SEED={seed} CLUSTER=patroni ROUNDS=30"
    onto_machines = "make upgrade MACHINES=new WHAT='drivers switches retire' N=1"
    playground = "export PGCM_CLUSTER=pgcm-demo; trap './start-cluster.sh down' EXIT;"
    # A fresh playground has no warning.
    demo = "docker exec pgcm-demo-pg01 pgcm doctor && ./start-cluster.sh demo"
    named_faults = (
        "standby-lags-and-primary-dies primary-stands-still primary-hears-nothing"
        " machine-dies-during-a-switchover"
    )
    return [
        Part("dependencies", "make dependencies CHECKS='licenses bans sources advisories'"),
        Part("new-seeds", f"make unit PROPTEST_RNG_SEED={seed} PROPTEST_CASES=2000"),
        Part(
            "simulation",
            f"make unit SELECT=campaign TESTS=simulation:: PGCM_SIMULATION_SEED={seed}"
            " PGCM_SIMULATION_HISTORIES=200000",
        ),
        Part("integration-all", "make integration BINARIES=integration"),
        Part(
            "integration-debian-12",
            "make integration BINARIES=integration SELECT=pgbouncer CLUSTER=plain DEBIAN=bookworm",
        ),
        Part("agent-postgres-13", f"{before_17} PGCM_TEST_POSTGRES=13 IGNORED=all"),
        Part("agent-postgres-15", f"{before_17} PGCM_TEST_POSTGRES=15"),
        Part("agent-postgres-17", agent),
        Part("agent-postgres-18", f"{agent} DEBIAN=forky"),
        Part("newest-integration", "make integration BINARIES=integration DEBIAN=sid"),
        Part("newest-agent", f"{agent} DEBIAN=sid"),
        Part("newest-pacemaker", "make acceptance DEBIAN=sid"),
        Part("newest-patroni", "make acceptance CLUSTER=patroni DEBIAN=sid", 180),
        Part(
            "failsafe",
            "make acceptance CLUSTER=patroni DEBIAN=sid TESTS=patroni::failsafe:: IGNORED=all",
        ),
        Part(
            "overload",
            "make acceptance SELECT=campaign TESTS=overload:: IGNORED=all PGCM_SLOW=3",
            180,
        ),
        Part("interruptions-all", "make integration BINARIES=interruptions", 180),
        Part("interruptions-pacemaker", "make interruptions", 180),
        Part("interruptions-patroni", "make interruptions CLUSTER=patroni", 240),
        Part("pacemaker-debian-13", "make acceptance"),
        Part("pacemaker-debian-12", "make acceptance DEBIAN=bookworm"),
        Part("pacemaker-async", "make acceptance TESTS=essential::planned PGCM_MODE=async"),
        Part("plain-debian-13", "make acceptance CLUSTER=plain PGCM_FAILOVERS=5"),
        Part(
            "plain-debian-12-quorum",
            "make acceptance SELECT=pools CLUSTER=plain DEBIAN=bookworm PGCM_MODE=quorum"
            " PGCM_FAILOVERS=5",
        ),
        Part("cascade", "make cascade"),
        Part("restore-pacemaker", "make restore"),
        Part("restore-patroni", "make restore CLUSTER=patroni"),
        Part("patroni-debian-13", "make acceptance CLUSTER=patroni", 180),
        Part("patroni-debian-12", "make acceptance CLUSTER=patroni DEBIAN=bookworm"),
        Part(
            "patroni-async",
            "make acceptance CLUSTER=patroni TESTS=patroni::asynchronous:: PGCM_ROUNDS=15",
        ),
        *(
            Part(f"onboarding-{layout}", f"make onboarding LAYOUT={layout}")
            for layout in ("debian", "secured", "autobase", "shared", "stock", "upgraded")
        ),
        *(
            Part(f"onboarding-{layout}", f"make onboarding LAYOUT={layout}")
            for layout in ("vip-manager", "callback", "archived", "consul")
        ),
        *(
            Part(f"twins-{layout}", f"make twins LAYOUT={layout} SEED={seed}", 120)
            for layout in ("pigsty", "vip-manager", "debian", "floating", "consul", "kubernetes")
        ),
        Part("applications-pacemaker", "make applications CLUSTER=plain"),
        Part("applications-patroni", "make applications CLUSTER=patroni"),
        Part("rollout-pacemaker", "make rollout WHAT='kills moves'"),
        Part("rollout-patroni", "make rollout WHAT='kills moves' CLUSTER=patroni"),
        Part("newest-rollout", "make rollout WHAT=roles CLUSTER=patroni DEBIAN=sid"),
        Part("rollout-machines-pacemaker", "make rollout WHAT=machines"),
        Part("rollout-machines-patroni", "make rollout WHAT=machines CLUSTER=patroni"),
        Part("upgrade-pacemaker", "make upgrade WHAT='drivers again maintenance faults'"),
        Part(
            "upgrade-patroni",
            "make upgrade WHAT='drivers again maintenance faults' CLUSTER=patroni",
        ),
        Part("upgrade-plain", "make upgrade CLUSTER=plain N=1"),
        Part("upgrade-machines-pacemaker", onto_machines),
        Part("upgrade-machines-patroni", f"{onto_machines} CLUSTER=patroni"),
        Part("upgrade-debian-12", "make upgrade DEBIAN=bookworm WHAT=switches N=1"),
        Part("faults-known", f"make faults ROUNDS=1 SEED='{named_faults}'"),
        Part(
            "faults-known-debian-12", f"make faults ROUNDS=1 SEED='{named_faults}' DEBIAN=bookworm"
        ),
        Part("faults-sync", f"make faults SEED={seed} MODE=sync", 180),
        Part("faults-quorum", f"make faults SEED={seed} MODE=quorum", 180),
        Part("faults-plain", f"make faults SEED={seed} CLUSTER=plain ROUNDS=30", 180),
        Part("faults-patroni-sync", f"{patroni_faults} MODE=sync", 180),
        Part("faults-patroni-quorum", f"{patroni_faults} MODE=quorum", 180),
        Part("faults-consul", f"make faults SEED={seed} CLUSTER=consul ROUNDS=15"),
        Part("faults-kubernetes", f"make faults SEED={seed} CLUSTER=kubernetes ROUNDS=15"),
        # Each of these takes a guard out of the program. They pass if the tests notice.
        Part("without-security", "make security BROKEN=guards"),
        Part("without-upgrade-guards", "make images && docker/upgrade-guards"),
        Part("without-expiry", "make interruptions BROKEN=expiry"),
        Part("without-token", "make interruptions BROKEN=token"),
        Part("without-lease", "make interruptions BROKEN=lease"),
        Part(
            "without-ordering", "make faults BROKEN=ordering FAULTS=stale-standby SEED=1 ROUNDS=5"
        ),
        Part("demo", f"{playground} ./start-cluster.sh && {demo}"),
        Part("ports", "make setup && docker/ports"),
        Part(
            "demo-upgrade-patroni",
            f"{playground} ./start-cluster.sh --old-postgres --manager patroni && {demo} --upgrade",
        ),
        Part("packages", "make package-test"),
        Part("downloads", "make dist-test", 120),
        Part("leave-pacemaker", "make onboarding LAYOUT=stock OLD=bc645161"),
        Part("leave-patroni", "make onboarding LAYOUT=debian OLD=bc645161"),
        Part("update-pacemaker", "make update CLUSTER=plain"),
        Part("update-patroni", "make update CLUSTER=patroni"),
        Part("playbook-debian-13", "make playbook"),
        Part("playbook-debian-12", "make playbook DEBIAN=bookworm"),
        Part("container", "make container"),
        Part("compose", "make compose"),
        Part("kubernetes", "make kubernetes"),
        Part("kubernetes-async", "make kubernetes MODE=async WHAT='delete evict rollout failover'"),
        Part("monitoring", "make monitoring"),
    ]


def benchmarks() -> list[Part]:
    """Returns what measures speed. Tests run one at a time, so that none slows another."""
    alone = "GOALS=1 NEXTEST_TEST_THREADS=1"
    upgrade = "make upgrade PROFILE=release"
    switches = f"{upgrade} WHAT=switches"
    return [
        Part("failovers", "docker/bench"),
        Part("production-pacemaker", "make production PROFILE=release", 120),
        Part("production-patroni", "make production PROFILE=release CLUSTER=patroni", 120),
        Part("waits-pacemaker", "make applications N=10 PROFILE=release"),
        Part(
            "waits-plain",
            "make applications CLUSTER=plain TESTS=nothing_else N=10 PROFILE=release",
        ),
        Part("waits-patroni", "make applications CLUSTER=patroni N=10 PROFILE=release"),
        Part("upgrades-pacemaker", f"{upgrade} WHAT='switches rate'"),
        Part("upgrades-patroni", f"{switches} CLUSTER=patroni"),
        Part("upgrades-newest-pacemaker", f"{switches} FROM=newest"),
        Part("upgrades-newest-patroni", f"{switches} FROM=newest CLUSTER=patroni"),
        Part("upgrades-large", f"{switches} TABLES=1000 MEGABYTES=1000"),
        Part("upgrades-start", "make rollout PROFILE=release CLUSTER=patroni WHAT=times"),
        Part("goals-unit", "make unit NEXTEST_TEST_THREADS=1"),
        Part(
            "goals-servers",
            f"make integration BINARIES='integration interruptions agent' {alone}",
            240,
        ),
        Part("goals-pacemaker", f"make acceptance {alone}"),
        Part("goals-interruptions", "make interruptions", 180),
        Part("goals-faults", "make faults ROUNDS=30", 180),
        Part("goals-patroni", f"make acceptance CLUSTER=patroni {alone}"),
    ]


#: Parts of `make test` that `make test-all` leaves out. Each has a part there that runs the same
#: command without `SELECT` and with at least as many rounds, and so the same tests and more.
CONTAINED = {
    "integration": "integration-all",
    "interruptions": "interruptions-all",
    "agent": "agent-postgres-17",
    "pacemaker": "plain-debian-13",
    "patroni": "patroni-debian-13",
}


def suites(seed: int) -> dict[str, list[Part]]:
    short = [part for part in every_change() if part.name not in CONTAINED]
    return {"test": every_change(), "all": short + rest(seed), "bench": benchmarks()}
