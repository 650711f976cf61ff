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
    let readers = haproxy::for_readers();
    if !args.sections.is_empty() {
        sections.extend(readers.clone());
    }
    if let Some(name) =
        args.sections.iter().find(|name| sections.iter().all(|it| it.name != **name))
    {
        let names = Vec::from_iter(sections.iter().map(|it| &*it.name));
        aside(format_args!(
            "HAProxy has no section {name} that leads to port {} of the primary's node, or that pgcm can change for \
             readers; it can change {}",
            args.port,
            if names.is_empty() { "none".to_owned() } else { names.join(", ") }
        ));
        return Err(Exit::Refused);
    }
    if sections.is_empty() {
        let open = readers.iter().filter(|it| it.is_rerouted == args.undo);
        let options = String::from_iter(open.map(|it| format!(" --section {}", it.name)));
        let otherwise = if options.is_empty() { "" } else { "; for the readers alone, add" };
        aside(format_args!(
            "no HAProxy runs here with a section that leads to port {} of the primary's node; if PgBouncer has another \
             port, add --port{otherwise}{options}",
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
    if change.steps().is_empty() {
        return Ok(say("Nothing is to be done.\n", Exit::Done));
    }
    consent::ask(&list("pgcm will", &change.steps()), args.consent)?;
    change.apply().await.or_complain(Exit::PutBack)?;
    if !args.undo {
        return Ok(say("HAProxy has the change.\n", Exit::Done));
    }
    let kept = haproxy::sections().into_iter().filter(|it| it.is_rerouted);
    let kept =
        String::from_iter(kept.map(|it| format!("The section {} is still changed.\n", it.name)));
    Ok(say(format_args!("HAProxy has these old lines back.\n{kept}"), Exit::Done))
}
