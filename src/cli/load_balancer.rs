//! `pgcm load-balancer`

use crate::{
    cli::{
        CommandResult, OrComplain, aside,
        consent::{self, list},
        say, setup_args,
    },
    exit::Exit,
    haproxy::{self, Section, change::Change},
    setup,
};

pub(super) async fn run(args: setup_args::LoadBalancer) -> CommandResult {
    let _lock = setup::begin().await.or_complain(Exit::Refused)?;
    let mut sections = haproxy::for_writers(&[args.port]);
    if !args.sections.is_empty() {
        sections.extend(haproxy::for_readers());
    }
    if let Some(name) =
        args.sections.iter().find(|name| sections.iter().all(|it| it.name != **name))
    {
        aside(format_args!(
            "HAProxy has no section {name} that leads to port {} of the primary's node, or in which readers can hang",
            args.port
        ));
        return Err(Exit::Refused);
    }
    if sections.is_empty() {
        aside(format_args!(
            "no HAProxy runs here with a section that leads to port {} of the primary's node; if PgBouncer has another \
             port, add --port",
            args.port
        ));
        return Err(Exit::Refused);
    }
    sections.retain(|it| args.sections.is_empty() || args.sections.contains(&it.name));
    let is_other = |it: &Section| it.hosts().is_disjoint(&sections[0].hosts());
    if args.sections.is_empty() && sections.iter().any(is_other) {
        let described =
            |it: &Section| format!("{} ({})", it.name, Vec::from_iter(it.hosts()).join(", "));
        aside(format_args!(
            "HAProxy leads to several clusters: {}; choose the sections of one with --section",
            Vec::from_iter(sections.iter().map(described)).join(", ")
        ));
        return Err(Exit::Refused);
    }
    let change = if args.undo { Change::restoring(sections) } else { Change::rerouting(sections) };
    let change = if args.sections.is_empty() { change.with_readers() } else { change };
    if change.steps().is_empty() {
        return Ok(say("Nothing is to be done.\n", Exit::Done));
    }
    consent::ask(&list("pgcm will", &change.steps()), args.consent)?;
    change.apply().await.or_complain(Exit::PutBack)?;
    Ok(say("HAProxy has the change.\n", Exit::Done))
}
