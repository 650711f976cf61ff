//! `pgcm init`, `pgcm join` and `pgcm leave`

use pgcm_system::{error::chain, files};

use crate::{
    cli::{
        CommandResult, OrComplain, aside, complain,
        consent::{self, list},
        say,
        setup_args::{self, Consent, LIFETIME},
        token,
    },
    config::{load::Inputs, section::Span},
    exit::Exit,
    machine::place::Place,
    manager::profile,
    model::{Machine, invitation::Role, machine::WITHOUT_CA},
    setup::{
        self, SetupOptions,
        apply::Joined,
        error::SetupError,
        init::Work,
        leave::{Leaver, finish, is_gone, last_clients::LastClients},
        listing,
        plan::Plan,
        record::Record,
        undo,
    },
    shutdown::signalled,
    wiring,
};

/// How many application machines may join with the token of `pgcm init`.
const APPS: u32 = 10;
const LEAVE: &str = "`pgcm leave`";

/// Prints why nothing was changed, and what to paste.
fn refused(error: impl Into<SetupError>) -> Exit {
    let error = error.into();
    let exit = complain(&error, error.exit());
    error.commands().map_or(exit, |commands| say(format_args!("\n{commands}"), exit))
}

/// Runs `command` while no other one changes this machine. First it finishes what an earlier one has left.
async fn alone(consent: Consent, command: impl Future<Output = CommandResult>) -> CommandResult {
    let _lock = setup::begin().await.map_err(refused)?;
    let records = Record::all().map_err(refused)?;
    for (place, record) in records.iter().filter(|(_, record)| !record.is_complete) {
        if consent.dry_run {
            aside(
                "an earlier command has not ended; run this without --dry-run, which first undoes the rest",
            );
            return Err(Exit::Refused);
        }
        aside("an earlier command has not ended; undoing the rest");
        finish(place, record).await.map_err(|error| match error {
            SetupError::Locked(_) => refused(error),
            _ => complain(&error, Exit::ManualAction),
        })?;
    }
    command.await
}

fn setup_options(inputs: &Inputs, pooler: setup_args::Pooler) -> Result<SetupOptions, Exit> {
    let password = pooler.auth_password_file.as_deref().map(files::read_secret).transpose();
    let auth_password = password.or_complain(Exit::Usage)?;
    Ok(SetupOptions { file: inputs.file.clone(), databases: pooler.databases, auth_password })
}

pub(super) async fn init(inputs: &Inputs, args: setup_args::Init) -> CommandResult {
    let command = async {
        let work =
            setup::init::plan(args.cluster.as_deref(), &setup_options(inputs, args.pooler)?).await;
        let (place, text) = carry_out(work.map_err(refused)?, args.consent).await?;
        say(text, Exit::Done);
        if args.consent.dry_run { Ok(Exit::Done) } else { invite(&place).await }
    };
    alone(args.consent, Box::pin(command)).await
}

pub(super) async fn join(inputs: &Inputs, args: setup_args::Join) -> CommandResult {
    let token = token::given(args.token.as_deref(), args.token_file.as_deref())?;
    let command = async {
        let work = setup::join::plan(&token, &setup_options(inputs, args.pooler)?).await;
        Ok(say(carry_out(work.map_err(refused)?, args.consent).await?.1, Exit::Done))
    };
    alone(args.consent, Box::pin(command)).await
}

/// Returns the place of the cluster, and the last words.
async fn carry_out(work: Work, consent: Consent) -> Result<(Place, String), Exit> {
    let mut plan = match work {
        Work::Done(place, record) => {
            let listed = match listing::renew(&place, &record, consent.dry_run).await {
                Ok(false) => "",
                Ok(true) if consent.dry_run => {
                    " pgcm would enter it in the store's list of machines again."
                }
                Ok(true) => {
                    " It is in the store's list of machines again; run `pgcm doctor` on the other machines too."
                }
                Err(error) => {
                    aside(format_args!(
                        "cannot check the store's list of machines: {}",
                        chain(&error)
                    ));
                    ""
                }
            };
            let (name, options) = (record.machine.name, place.options());
            return Ok((
                place,
                format!(
                    "{name} has joined this cluster already.{listed} Check it with: pgcm {options}doctor\n"
                ),
            ));
        }
        Work::Plan(plan) => plan,
    };
    consent::ask(
        &[list("Found", &plan.seen), list("pgcm will", &plan.steps), list("Note", &plan.notes)]
            .concat(),
        consent,
    )?;
    plan.certify().await.map_err(refused)?;
    let lock = plan.lock().await.map_err(refused)?;
    let words = apply(&plan).await;
    if let Some(lock) = lock {
        // Otherwise it expires.
        let _ = lock.release().await;
    }
    Ok((plan.place, words?))
}

/// Returns the last words, or puts the machine back.
async fn apply(plan: &Plan) -> Result<String, Exit> {
    let applied = tokio::select! {
        biased;
        _ = signalled() => Err(SetupError::Signal),
        applied = plan.apply() => applied,
    };
    let error = match applied {
        Ok(missing) => return Ok(last_words(plan, &plan.conclude(missing).await)),
        Err(error) => error,
    };
    // Before the first change, the record is that of the whole machine, which must not leave.
    let is_adding =
        Record::read(&plan.place).is_ok_and(|it| it.is_some_and(|it| it.before.is_some()));
    if plan.only_adds() && !is_adding {
        return Err(refused(error));
    }
    aside(chain(&error));
    let next = if plan.only_adds() { "this command again" } else { LEAVE };
    undo::run(&plan.place, None).await.map_err(|error| unfinished(&error, next))?;
    aside("everything was put back");
    Err(Exit::PutBack)
}

fn unfinished(error: &SetupError, next: &str) -> Exit {
    aside(format_args!(
        "not everything is put back: {}; correct that, and run {next}",
        chain(error)
    ));
    Exit::ManualAction
}

fn last_words(plan: &Plan, joined: &Joined) -> String {
    let Joined { missing, for_haproxy, haproxy_error, readers_sections } = joined;
    let mut text = if plan.only_adds() {
        "pgcm manages that PgBouncer now.\n".to_owned()
    } else {
        format!("{} has joined.\n", plan.config.node.name)
    };
    if !readers_sections.is_empty() {
        text += &format!(
            "\nIn HAProxy before 3.2, a new reader can hang if its standby has just stopped. To send such readers to another \
             standby, run this here and on each other machine with that HAProxy. It reloads HAProxy, which then no longer \
             checks the servers of clients that are connected already.\n\npgcm load-balancer --section {}\n\n",
            readers_sections.join(" --section ")
        );
    }
    if !missing.is_empty() {
        return text
            + &format!(
                "Until {} {} joined too, pgcm cannot follow a primary there.\n",
                missing.join(" and "),
                if missing.len() == 1 { "has" } else { "have" }
            );
    }
    if let Some((error, command)) = haproxy_error.as_ref().zip(for_haproxy.as_ref()) {
        text += &format!(
            "\n{}. Correct that, and run this here and on each other machine with HAProxy:\n\n{command}\n\n",
            chain(error)
        );
    } else if let Some(command) = for_haproxy {
        text += &format!(
            "\nAn HAProxy that pgcm has not changed disconnects clients when the primary moves. Run this on each machine with \
             one:\n\n{command}\n\n"
        );
    }
    let options = plan.place.options();
    text + &format!(
        "When all machines with a PgBouncer have joined, run on a node: pgcm {options}doctor, and pgcm {options}failover\n"
    )
}

/// Prints a token for each role, if this machine can make them.
async fn invite(place: &Place) -> CommandResult {
    let config = wiring::load(&Inputs::of_file(place.config()));
    let config = config.or_complain(Exit::Usage)?;
    if config.api.ca_directory.as_os_str().is_empty() {
        return Ok(Exit::Done);
    }
    let nodes = profile::of(config.manager)
        .setup()
        .nodes(&config)
        .await
        .map_or(1, |all| all.len().max(2) - 1);
    let lifetime = LIFETIME.parse().map(Span::get).unwrap_or_default();
    for (role, uses, whom) in [
        (Role::Node, u32::try_from(nodes).unwrap_or(1), "On each other node".to_owned()),
        (Role::App, APPS, format!("Then on up to {APPS} application machines with a PgBouncer")),
    ] {
        let token = token::create(&config, role, uses, lifetime).await;
        let token = token.or_complain(Exit::Unreachable)?;
        say(
            format_args!("\n{whom}, run `pgcm join`, and paste this token:\n  {token}\n"),
            Exit::Done,
        );
    }
    let options = place.options();
    Ok(say(
        format_args!(
            "\nThe tokens are secret, and valid for {LIFETIME}. `pgcm {options}token` prints new ones.\n"
        ),
        Exit::Done,
    ))
}

pub(super) async fn leave(inputs: &Inputs, args: setup_args::Leave) -> CommandResult {
    if let Some(name) = &args.machine {
        return forget(inputs, name, args.consent).await;
    }
    let command = async {
        let place = Place::of(inputs.file.as_deref()).map_err(refused)?;
        let leaver = match Leaver::new(place.clone(), args.stay_at_primary).await {
            Err(SetupError::NotJoined(file)) if place.is_unused() => {
                return Ok(say(
                    format_args!(
                        "pgcm is not set up with {}. Nothing is to be done.\n",
                        file.display()
                    ),
                    Exit::Done,
                ));
            }
            leaver => leaver.map_err(refused)?,
        };
        if !args.consent.dry_run {
            leaver.until_settled().await;
        }
        let plan = leaver.plan().await.map_err(refused)?;
        consent::ask(
            &[list("pgcm will", &plan.steps), list("Note", &plan.notes)].concat(),
            args.consent,
        )?;
        // From here on a signal would only leave it half done.
        let _signals = signalled();
        let has_begun = || Record::read(&place).is_ok_and(|it| it.is_none_or(|it| !it.is_complete));
        let left = leaver.leave().await;
        let left =
            left.map_err(
                |error| if has_begun() { unfinished(&error, LEAVE) } else { refused(error) },
            )?;
        let rest = left
            .commands
            .map(|it| format!("\nTo remove pgcm's login from the store, paste this:\n\n{it}"));
        Ok(say(format_args!("This machine has left.\n{}", rest.unwrap_or_default()), Exit::Done))
    };
    alone(args.consent, Box::pin(command)).await
}

/// Stops expecting the machine `name`.
async fn forget(inputs: &Inputs, name: &str, consent: Consent) -> CommandResult {
    let config = wiring::load(inputs).map_err(refused)?;
    let store = wiring::store(&config).map_err(refused)?;
    is_gone(&store, name).await.map_err(refused)?;
    let step = format!(
        "stop expecting {name}, and renewing its certificate; if it still has clients, they may get errors"
    );
    consent::ask(&list("pgcm will", &[step]), consent)?;
    store.remove_machine(name).await.map_err(refused)?;
    if store.machines().await.is_ok_and(|all| Machine::lack_signer(&all)) {
        aside(WITHOUT_CA);
    }
    Ok(say(format_args!("{name} has left.\n"), Exit::Done))
}

/// `pgcm last-clients`
pub(super) async fn last_clients(watch: &str) -> CommandResult {
    let last: LastClients = serde_json::from_str(watch).or_complain(Exit::Usage)?;
    last.watch().await.or_complain(Exit::ManualAction)?;
    Ok(Exit::Done)
}
