//! Runs rounds of faults against the Docker cluster under load.

use std::{
    convert::Infallible,
    fs,
    time::{Duration, Instant},
};

use pgcm_system::clock;
use pgcm_testing::hang_limit;
use serde_json::{Value, json};

use crate::{
    docker::{
        cluster::{Cluster, NODES, has_consul},
        held::HeldFailover,
        pods::has_pods,
        state::{Roles, retry},
    },
    inject,
    ledger::{self, Ledger},
    options::Options,
    plan::{Fault, Manager, Plan, Strike, Target},
    recover,
    report::{self, Round},
    seed::{self, Seed},
    verdict::{self, Write},
};

/// How long the second of two faults waits for a target.
const SECOND: Duration = Duration::from_secs(20);
/// How often a round is repeated if its fault found no target.
const TRIES: usize = 3;

pub(crate) struct Campaign {
    pub(crate) cluster: Cluster,
    pub(crate) options: Options,
    clock: Instant,
    /// The previous round. A later failover must not lose its commits either.
    before: Option<(String, Vec<Write>)>,
}

impl Roles {
    fn node(&self, target: Target) -> &str {
        match target {
            Target::Primary => &self.primary,
            Target::Sync => &self.sync,
            Target::Other => &self.other,
        }
    }
}

impl Campaign {
    pub(crate) fn new(cluster: Cluster, options: Options) -> Self {
        Self { cluster, options, clock: Instant::now(), before: None }
    }

    /// Runs all rounds. Writes the results after each one, so that an interrupted campaign still has results.
    /// Ends early, without the test for damaged data, if the cluster is beyond repair.
    ///
    /// # Errors
    /// If a round cannot begin, the results cannot be written, or the data is damaged in the end.
    pub(crate) async fn run(mut self) -> Result<Vec<Round>, String> {
        let count = if self.options.seeds.len() == 1 { self.options.rounds } else { 1 };
        let manager = self.options.manager;
        let numbers = |first| seed::seeds(first, &self.options.kinds, count, manager);
        let of = |&seed: &Seed| match seed {
            Seed::Number(first) => numbers(first).into_iter().map(Seed::Number).collect(),
            Seed::Name(_) => vec![seed],
        };
        let seeds: Vec<Seed> = self.options.seeds.iter().flat_map(of).collect();
        let mut rounds = Vec::new();
        if let Some(missing) = recover::whole_within(&self.cluster, hang_limit()).await {
            return Err(format!("the cluster is not whole before the first fault: {missing}"));
        }
        for (index, &seed) in seeds.iter().enumerate() {
            if self.options.length.is_some_and(|length| self.clock.elapsed() > length) {
                println!("the time is up after {index} rounds");
                break;
            }
            let (kind, plan) = seed.round(manager);
            println!("round {}/{}  SEED={seed}  {plan}", index + 1, seeds.len());
            let mut round = self.round(seed, kind.name(), plan).await;
            for _ in 1..TRIES {
                let Some(why) = round.as_ref().ok().and_then(Round::only_missed) else { break };
                println!("  once more, nothing was struck: {why}");
                round = self.round(seed, kind.name(), plan).await;
            }
            if !round.as_ref().is_ok_and(Round::went_well) {
                recover::keep_logs(&self.cluster, &self.results().join(format!("{seed}"))).await;
            }
            let round = round?;
            println!("  {}", round.line());
            let is_last = round.is_beyond_repair();
            rounds.push(round);
            self.write(&rounds)?;
            if is_last {
                return Ok(rounds);
            }
        }
        // pg_rewind and moved WAL files could have caused silent damage.
        self.cluster.has_sound_data().await?;
        Ok(rounds)
    }

    fn results(&self) -> std::path::PathBuf {
        let cluster = match self.options.manager {
            _ if has_pods() => "-kubernetes",
            _ if has_consul() => "-consul",
            Manager::Patroni => "-patroni",
            Manager::Pacemaker if self.options.plain => "-plain",
            Manager::Pacemaker => "",
        };
        let broken = if self.options.broken { "-broken" } else { "" };
        self.options.directory.join(format!("{}{cluster}{broken}", self.options.mode.name()))
    }

    fn write(&self, rounds: &[Round]) -> Result<(), String> {
        let head = json!({
            "mode": self.options.mode.name(),
            "seeds": self.options.seeds.iter().map(Seed::to_string).collect::<Vec<_>>(),
            "rounds": rounds.len(),
            "debian": std::env::var("PGCM_DEBIAN").unwrap_or_default(),
            "plain": self.options.plain,
            "patroni": self.options.manager == Manager::Patroni,
        });
        let base = self.results();
        let json = format!("{:#}\n", report::json(&head, rounds));
        fs::create_dir_all(&self.options.directory)
            .and_then(|()| fs::write(base.with_extension("json"), json))
            .and_then(|()| fs::write(base.with_extension("md"), report::table(rounds)))
            .map_err(|error| format!("cannot write {}: {error}", base.display()))
    }

    async fn round(&mut self, seed: Seed, kind: &'static str, plan: Plan) -> Result<Round, String> {
        let name = format!("{}-{seed}", clock::unix_ms());
        let roles = roles(&self.cluster).await?;
        let ledger = Ledger::start(&self.cluster, self.clock, &name).await?;
        ledger.flows(hang_limit()).await?;
        let from = self.clock.elapsed();
        let (story, missed) = match self.carry_out(plan, &roles, &ledger).await {
            Ok(story) => (story, None),
            Err(why) => (String::new(), Some(why)),
        };
        let logs = self.results().join(format!("{seed}-before-repair"));
        let recovery = recover::whole(&self.cluster, &logs).await;
        let flows = ledger.flows(hang_limit()).await;
        let until = self.clock.elapsed();
        let writes = ledger.stop().await;
        let differs = self.cluster.differs().await;
        let (verdict, lost_later, unchecked) = self.judge(&name, &writes, from, until).await;
        // A row that was already lost is not counted again.
        let kept = writes.iter().filter(|write| !verdict.lost.contains(&write.key)).cloned();
        self.before = unchecked.is_none().then(|| (name, kept.collect()));
        Ok(Round {
            seed,
            kind,
            story,
            verdict,
            commits: writes.iter().filter(|write| write.acknowledged.is_some()).count(),
            lost_later,
            unchecked: unchecked.or(flows.err()),
            missed,
            differs,
            limit: plan.outage(self.options.manager),
            recovery,
        })
    }

    async fn judge(
        &self,
        name: &str,
        writes: &[Write],
        from: Duration,
        until: Duration,
    ) -> (verdict::Verdict, usize, Option<String>) {
        let (stored, unchecked) = match ledger::stored(&self.cluster, name, hang_limit()).await {
            Ok(stored) => (stored, None),
            // The stored rows cannot be checked, but what the writers saw can.
            Err(why) => (writes.iter().map(|write| write.key.clone()).collect(), Some(why)),
        };
        let lost_later = match &self.before {
            Some((name, writes)) => match ledger::stored(&self.cluster, name, hang_limit()).await {
                Ok(stored) => verdict::lost(writes, &stored).len(),
                Err(_) => 0,
            },
            None => 0,
        };
        (verdict::judge(writes, &stored, from, until), lost_later, unchecked)
    }

    /// Carries out the plan, ends the fault, and returns what was done.
    ///
    /// # Errors
    /// If a fault found no target.
    async fn carry_out(
        &self,
        plan: Plan,
        roles: &Roles,
        ledger: &Ledger,
    ) -> Result<String, String> {
        match plan {
            Plan::One(strike) => self.strike(strike, roles).await,
            Plan::DuringSwitchover { step, strike } => {
                // The failover is stopped until the fault has struck, so that the fault comes neither too
                // early nor too late.
                let failover = HeldFailover::at(&self.cluster, step, "25s").await.map_err(
                    |(code, report)| {
                        format!("the switchover ended with {code} before {step}: {report}")
                    },
                )?;
                let node = roles.node(strike.target);
                let struck = inject::strike(&self.cluster, strike.fault, node).await;
                failover.signal("CONT").await;
                tokio::time::sleep(strike.hold).await;
                inject::heal(&self.cluster, strike.fault, node).await?;
                struck?;
                // If a new primary dies before it has a standby, the cluster waits for it, and so does the
                // failover.
                let (code, report) = tokio::select! {
                    ended = failover.ends() => ended,
                    never = self.keeps_on() => match never {},
                };
                // It had begun when it was held, so it cannot have refused to begin. But without etcd, a
                // failover that has not held anybody yet just ends.
                let may_be_unanswered =
                    step == "pause" && strike.fault.may_silence_etcd() && has_held_nobody(&report);
                assert!(
                    [0, 6, 7].contains(&code) || code == 3 && may_be_unanswered,
                    "the switchover ended with {code}: {report}"
                );
                let name = strike.fault.name();
                Ok(format!(
                    "{name} on {node} in the step {step} of a switchover (exit code {code})"
                ))
            }
            Plan::TwoInARow { first, pause, second } => {
                let one = self.strike(first, roles).await?;
                tokio::time::sleep(pause).await;
                // The current roles, if a node can report them.
                let now = self::roles(&self.cluster).await.unwrap_or_else(|_| roles.clone());
                let other = self.strike_what_is_up(second, &now).await?;
                Ok(format!("{one}; {} ms later {other}", pause.as_millis()))
            }
            Plan::StaleStandby { after, hold } => {
                inject::strike(&self.cluster, Fault::CutReplication, &roles.sync).await?;
                ledger.stalls_and_flows(hang_limit()).await;
                tokio::time::sleep(after).await;
                inject::strike(&self.cluster, Fault::KillContainer, &roles.primary).await?;
                tokio::time::sleep(hold).await;
                inject::heal(&self.cluster, Fault::CutReplication, &roles.sync).await?;
                Ok(format!(
                    "{} cut off from replication, then {} killed",
                    roles.sync, roles.primary
                ))
            }
        }
    }

    async fn strike(&self, strike: Strike, roles: &Roles) -> Result<String, String> {
        let node = roles.node(strike.target);
        let struck = inject::strike(&self.cluster, strike.fault, node).await;
        if struck.is_ok() {
            tokio::time::sleep(strike.hold).await;
        }
        // The command may have taken effect partly.
        let healed = inject::heal(&self.cluster, strike.fault, node).await;
        struck.and(healed)?;
        Ok(format!("{} on {node} for {:.1} s", strike.fault.name(), strike.hold.as_secs_f64()))
    }

    /// The second of two faults. Its node may be off, or may not run the process that is to be killed. Then
    /// another node runs it, or the same node does a little later.
    async fn strike_what_is_up(&self, strike: Strike, roles: &Roles) -> Result<String, String> {
        let targets = [strike.target, Target::Primary, Target::Sync, Target::Other];
        retry(SECOND, Duration::from_millis(500), || async {
            let mut why = String::new();
            for target in targets {
                match self.strike(Strike { target, ..strike }, roles).await {
                    Ok(story) => return Ok(story),
                    Err(error) => why = error,
                }
            }
            Err(why)
        })
        .await
    }

    /// Starts machines that are off, again and again.
    async fn keeps_on(&self) -> Infallible {
        loop {
            for node in NODES {
                inject::start_if_off(&self.cluster, node).await;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Returns the primary and the two standbys.
async fn roles(cluster: &Cluster) -> Result<Roles, String> {
    Roles::of(&cluster.status_if_any().await?)
}

/// Whether the `report` of a failover says that it has held no client.
fn has_held_nobody(report: &str) -> bool {
    let report: Value = serde_json::from_str(report).unwrap_or_default();
    report.get("clients_held_ms").is_some_and(Value::is_null)
}
