//! `make compare`: what clients see of one way to move the primary, to reboot and to restart, and when a machine dies.

use std::{
    collections::BTreeMap,
    env,
    fmt::{self, Write as _},
    fs,
    path::PathBuf,
    time::Duration,
};

use pgcm_testing::{commits::longest_gap, equal};
use serde::{Deserialize, Serialize};

use crate::{
    docker::{
        cluster::{Cluster, NODES},
        load::{Load, Seen},
        pods::{has_pods, on_node},
        state::retry,
    },
    machine,
    measure::millis,
    statistics::{median, worst},
    svg::{WIDTH, begin},
};

const CLIENTS: usize = 8;
const PACE: Duration = Duration::from_millis(10);
/// The clients work this long before and after the failover.
const AROUND: Duration = Duration::from_secs(2);
/// A client that waits longer than this gives up and counts an error.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long the standbys may take until they stream again.
const WHOLE: Duration = Duration::from_secs(90);
/// The time that one bar of the picture stands for.
const BAR_MS: f64 = 100.0;
/// The height of the highest bar.
const STRIP: f64 = 26.0;

/// What the clients saw of one failover.
#[derive(Debug, Serialize, Deserialize)]
struct Failover {
    longest_wait_ms: f64,
    /// Nobody could commit for this long.
    no_commit_ms: f64,
    errors: usize,
    lost: usize,
    /// When each commit was acknowledged, counted from the last one before that time.
    commits_ms: Vec<f64>,
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { longest_wait_ms, no_commit_ms, errors, lost, .. } = self;
        write!(f, "longest wait {longest_wait_ms:.0} ms, no commit for {no_commit_ms:.0} ms, ")?;
        write!(f, "{errors} errors, {lost} lost")
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Way {
    about: String,
    planned: Vec<Failover>,
    /// These two are empty if the way has no command for a rolling restart.
    #[serde(default)]
    reboots: Vec<Failover>,
    #[serde(default)]
    restarts: Vec<Failover>,
    machine_killed: Failover,
    machine: Vec<(String, String)>,
}

fn waits(runs: &[Failover]) -> Vec<f64> {
    runs.iter().map(|run| run.longest_wait_ms).collect()
}

impl Way {
    /// The planned failover with the median wait, or the slower of two.
    fn usual(&self) -> &Failover {
        let mut runs: Vec<&Failover> = self.planned.iter().collect();
        runs.sort_by(|one, other| one.longest_wait_ms.total_cmp(&other.longest_wait_ms));
        runs[runs.len() / 2]
    }
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run make compare"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a cluster; `make compare` runs it"]
async fn one_way_to_move_the_primary() {
    let cluster = Cluster::named();
    let (name, way) = (variable("COMPARED"), variable("MOVE"));
    // A pod lacks most of the programs that this asks.
    let facts = if has_pods() { Vec::new() } else { machine::describe(&cluster).await };
    let run = async |script: &str| {
        let ended = match has_pods() {
            true => on_node(script).await,
            false => cluster.exec_within("pg01", &["bash", "-c", script], 5 * WHOLE).await,
        };
        ended.done();
    };
    let planned = repeat(&cluster, "failover", async || run(&way).await).await;
    let (mut reboots, mut restarts) = (Vec::new(), Vec::new());
    if let Some(restart) = env::var("RESTART").ok().filter(|it| !it.is_empty()) {
        reboots = repeat(&cluster, "reboot", async || reboot_primary(&cluster).await).await;
        restarts = repeat(&cluster, "rolling restart", async || run(&restart).await).await;
    }
    ready(&cluster).await;
    let primary = primary(&cluster).await.expect("a primary");
    let machine_killed = under_load(&cluster, async || {
        cluster.kill(primary).await.done();
    });
    let machine_killed = machine_killed.await;
    println!("{name}, machine of {primary} killed: {machine_killed}");
    let machine = facts.into_iter().map(|fact| (fact.what, fact.value)).collect();
    let way = Way { about: variable("ABOUT"), planned, reboots, restarts, machine_killed, machine };
    let directory = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/target/compare"));
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join(format!("{name}.json")), serde_json::to_string(&way).unwrap())
        .unwrap();
}

#[test]
#[ignore = "needs the results of `make compare`, which runs it"]
fn all_results_are_on_one_page() {
    let ways = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/target/compare")).unwrap();
    let ways = ways.map(|entry| {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        serde_json::from_str(&text).unwrap()
    });
    let ways: Vec<Way> = ways.collect();
    println!("\n{}", page(&ways));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/target/comparison.svg");
    fs::write(path, picture(&ways)).unwrap();
    println!("Picture: {path}");
}

/// Measures `event` `N` times.
async fn repeat(cluster: &Cluster, what: &str, event: impl AsyncFn()) -> Vec<Failover> {
    let rounds = env::var("N").ok().and_then(|count| count.parse().ok()).unwrap_or(5);
    let mut runs = Vec::new();
    for round in 1..=rounds {
        ready(cluster).await;
        let seen = under_load(cluster, &event).await;
        println!("{}, {what} {round} of {rounds}: {seen}", variable("COMPARED"));
        runs.push(seen);
    }
    runs
}

async fn reboot_primary(cluster: &Cluster) {
    let primary = primary(cluster).await.expect("a primary");
    if has_pods() {
        cluster.docker("delete", primary).await.done();
    } else {
        // The machine may end before the command does.
        cluster.exec(primary, &["systemctl", "poweroff"]).await;
        cluster.start_when_off(primary).await;
    }
    streams(cluster).await;
}

async fn under_load(cluster: &Cluster, event: impl AsyncFnOnce()) -> Failover {
    let load = Load::start_impatient(cluster, CLIENTS, PACE, PATIENCE).await;
    load.every_client_commits().await;
    tokio::time::sleep(AROUND).await;
    event().await;
    load.flows().await;
    tokio::time::sleep(AROUND).await;
    let seen: Seen = load.stop().await;
    let mut commits = seen.commits();
    commits.sort_unstable();
    let commits: Vec<f64> = commits.iter().map(|at| millis(*at - commits[0])).collect();
    let gap = longest_gap(&commits).expect("commits before and after");
    Failover {
        longest_wait_ms: millis(seen.longest_wait),
        no_commit_ms: gap.length_ms,
        errors: seen.errors.len(),
        lost: seen.lost(cluster).await,
        commits_ms: commits.iter().map(|at| at - gap.from_ms).collect(),
    }
}

async fn primary(cluster: &Cluster) -> Option<&'static str> {
    for node in NODES {
        if cluster.ask_postgres(node, "SELECT pg_is_in_recovery()").await == "f" {
            return Some(node);
        }
    }
    None
}

/// Waits until the next failover can begin. `READY` does what that needs on each node, besides standbys that stream.
async fn ready(cluster: &Cluster) {
    let command = env::var("READY").unwrap_or_default();
    if !command.is_empty() {
        cluster.shell_on_nodes(&command).await;
    }
    streams(cluster).await;
}

/// Waits until both standbys stream and a commit waits for one of them.
async fn streams(cluster: &Cluster) {
    const STREAMING: &str = "SELECT count(*), count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')) > 0 \
                             FROM pg_stat_replication WHERE state = 'streaming'";
    let look = || async {
        match primary(cluster).await {
            Some(node) => equal(cluster.ask_postgres(node, STREAMING).await, "2|t"),
            None => Err("no primary".to_owned()),
        }
    };
    if let Err(shown) = retry(WHOLE, Duration::from_millis(500), look).await {
        panic!("not two standbys within {WHOLE:?}, one synchronous: {shown}");
    }
}

/// The fewest and the most errors in one of the `runs`.
fn errors(runs: &[Failover]) -> String {
    let counts = || runs.iter().map(|run| run.errors);
    match (counts().min().unwrap_or_default(), counts().max().unwrap_or_default()) {
        (least, most) if least == most => most.to_string(),
        (least, most) => format!("{least} to {most}"),
    }
}

/// The table of the ways that have `runs`. The quickest comes first.
fn table(title: &str, ways: &[Way], runs: impl Fn(&Way) -> &[Failover]) -> String {
    let mut text = format!(
        "\n## {title}\n\n\
         | | runs | longest wait of a client, median | worst | errors in a run | lost commits |\n\
         | --- | ---: | ---: | ---: | ---: | ---: |\n"
    );
    let mut sorted: Vec<&Way> = ways.iter().filter(|way| !runs(way).is_empty()).collect();
    sorted.sort_by(|one, other| median(waits(runs(one))).total_cmp(&median(waits(runs(other)))));
    for way in sorted {
        let (about, runs) = (&way.about, runs(way));
        let errors = errors(runs);
        let lost: usize = runs.iter().map(|run| run.lost).sum();
        let (usual, most) = (median(waits(runs)) / 1_000.0, worst(waits(runs)) / 1_000.0);
        let count = runs.len();
        let _ = writeln!(
            text,
            "| {about} | {count} | {usual:.2} s | {most:.2} s | {errors} | {lost} |"
        );
    }
    text
}

/// The results as tables in Markdown.
fn page(ways: &[Way]) -> String {
    let mut text = format!("{CLIENTS} clients commit a row each {} ms.\n", PACE.as_millis());
    text += &table("Planned failovers", ways, |way| &way.planned);
    text +=
        &table("The primary's machine reboots, or its pod is deleted", ways, |way| &way.reboots);
    text += &table("Rolling restarts", ways, |way| &way.restarts);
    let mut sorted: Vec<&Way> = ways.iter().collect();
    text.push_str(
        "\n## The primary's machine is killed\n\n\
         | | nobody commits for | errors | lost commits |\n| --- | ---: | ---: | ---: |\n",
    );
    sorted.sort_by(|a, b| a.machine_killed.no_commit_ms.total_cmp(&b.machine_killed.no_commit_ms));
    for way in &sorted {
        let Failover { no_commit_ms, errors, lost, .. } = way.machine_killed;
        let seconds = no_commit_ms / 1_000.0;
        let _ = writeln!(text, "| {} | {seconds:.1} s | {errors} | {lost} |", way.about);
    }
    text.push_str("\n## Machine\n\n| what | value |\n| --- | --- |\n");
    let facts: BTreeMap<_, _> = ways.iter().flat_map(|way| way.machine.iter().cloned()).collect();
    for (what, value) in facts.iter().filter(|(what, _)| !what.starts_with("Load")) {
        let _ = writeln!(text, "| {what} | {value} |");
    }
    text
}

/// For each way, a picture of the commits around its usual failover, with the figures of the table. The quickest comes
/// first.
fn picture(ways: &[Way]) -> String {
    let mut sorted: Vec<&Way> = ways.iter().collect();
    sorted.sort_by(|one, other| {
        median(waits(&one.planned)).total_cmp(&median(waits(&other.planned)))
    });
    let (from_ms, slowest_ms) =
        (-millis(AROUND), worst(ways.iter().map(|way| way.usual().no_commit_ms)));
    let x = |ms: f64| 20.0 + (ms - from_ms) / (slowest_ms - 2.0 * from_ms) * (WIDTH - 40.0);
    let (mut rows, mut top) = (String::new(), 35.0);
    for way in sorted {
        let Failover { longest_wait_ms, no_commit_ms, commits_ms, .. } = way.usual();
        let errors = errors(&way.planned);
        let _ = writeln!(
            rows,
            "<text x=\"20\" y=\"{}\" fill=\"#222222\">{}: longest wait {:.2} s, {errors} errors</text>\n\
             <rect x=\"{:.1}\" y=\"{}\" width=\"{:.1}\" height=\"{STRIP}\" fill=\"#fde8d0\"/>",
            top + 14.0,
            way.about.replace('`', ""),
            longest_wait_ms / 1_000.0,
            x(0.0),
            top + 20.0,
            x(*no_commit_ms) - x(0.0)
        );
        top += 20.0 + STRIP;
        let shown = commits_ms.iter().filter(|ms| (from_ms..no_commit_ms - from_ms).contains(ms));
        let shown: Vec<f64> = shown.map(|ms| (ms / BAR_MS).ceil()).collect();
        let bars = || shown.chunk_by(|one, other| one == other);
        let most = worst(bars().map(|bar| bar.len() as f64));
        let mut path = String::new();
        for bar in bars() {
            let middle = x((bar[0] - 0.5) * BAR_MS);
            let _ = write!(path, "M{middle:.1} {top}v-{:.1}", bar.len() as f64 / most * STRIP);
        }
        let width = (x(BAR_MS) - x(0.0)) * 0.85;
        let _ =
            writeln!(rows, "<path d=\"{path}\" stroke=\"#336791\" stroke-width=\"{width:.1}\"/>");
        top += 8.0;
    }
    let title = format!(
        "Commits per {BAR_MS} ms, from {AROUND:?} before a planned failover to {AROUND:?} after it"
    );
    begin(&title, top + 8.0, 20.0) + &rows + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quickest_comes_first_in_each_table() {
        let run = |ms| Failover {
            longest_wait_ms: ms,
            no_commit_ms: ms,
            errors: 2,
            lost: 0,
            commits_ms: vec![-150.0, -10.0, 0.0, ms],
        };
        let way = |about: &str, planned, killed| Way {
            about: about.to_owned(),
            planned: vec![run(planned), run(planned)],
            reboots: Vec::new(),
            restarts: if killed > planned { vec![run(700.0)] } else { Vec::new() },
            machine_killed: run(killed),
            machine: Vec::new(),
        };
        let ways = [way("slow move", 15_000.0, 2_000.0), way("quick move", 400.0, 5_000.0)];
        let (page, picture) = (page(&ways), picture(&ways));
        assert!(picture.find("quick move") < picture.find("slow move"), "{picture}");
        assert!(picture.contains("quick move: longest wait 0.40 s, 2 errors"), "{picture}");
        // Each way has two bars with one commit, and one with two.
        assert_eq!((picture.matches("v-13.0").count(), picture.matches("v-26.0").count()), (4, 2));
        let at = |words: &str| page.find(words).unwrap_or_else(|| panic!("{words} in {page}"));
        assert!(
            at("| quick move | 2 | 0.40 s | 0.40 s | 2 | 0 |") < at("| slow move | 2 | 15.00 s")
        );
        let restarts = &page[at("## Rolling restarts")..at("is killed")];
        assert!(
            restarts.contains("| quick move | 1 | 0.70 s") && !restarts.contains("slow"),
            "{page}"
        );
        assert!(at("| slow move | 2.0 s | 2 | 0 |") < at("| quick move | 5.0 s | 2 | 0 |"));
    }
}
