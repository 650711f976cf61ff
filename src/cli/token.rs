//! `pgcm token`, and how `pgcm join` gets its token.

use std::{
    error::Error,
    io::{self, IsTerminal},
    net::SocketAddr,
    path::Path,
    time::Duration,
};

use pgcm_system::{files, log::discard};
use slog::Logger;

use crate::{
    cli::{CommandResult, OrComplain, aside, complain, say, setup_args},
    config::Config,
    exit::Exit,
    model::{
        Machine,
        invitation::{Role, Token},
        machine::WITHOUT_CA,
    },
    rpc::authority::{Authority, AuthorityError},
    wiring,
};

pub(super) async fn run(config: Config, args: setup_args::Token, _: Logger) -> CommandResult {
    if config.api.ca_directory.as_os_str().is_empty() {
        let machines = async { wiring::store(&config).ok()?.machines().await.ok() };
        let machines = machines.await.unwrap_or_default();
        if Machine::lack_signer(&machines) {
            aside(WITHOUT_CA);
            return Err(Exit::Usage);
        }
        let holder = machines.into_iter().find(|it| it.signs).map(|it| it.name);
        let holder = holder.unwrap_or("the node that has `api.ca-directory`".to_owned());
        aside(format_args!("this machine does not have the key of the CA; run this on {holder}"));
        return Err(Exit::Usage);
    }
    let token =
        create(&config, args.role, args.uses, args.lifetime.get()).await.map_err(|error| {
            let is_silent = matches!(error.downcast_ref(), Some(AuthorityError::Silent { .. }));
            complain(&*error, if is_silent { Exit::Unreachable } else { Exit::Usage })
        })?;
    Ok(say(format_args!("{token}\n"), Exit::Done))
}

/// Asks the supervise of this machine.
pub(super) async fn create(
    config: &Config,
    role: Role,
    uses: u32,
    lifetime: Duration,
) -> Result<Token, Box<dyn Error + Send + Sync>> {
    let own = wiring::identity(config).await?;
    let mut api: SocketAddr = config.api.supervise_listen.parse()?;
    if api.ip().is_unspecified() {
        api.set_ip(own.address);
    }
    let certificates = wiring::certificates(config, &own.name, discard()).for_calls()?;
    Ok(Authority::for_caller(api, &own.name, &certificates)?
        .create_token(role, uses, lifetime)
        .await?)
}

/// The token of `pgcm join`: its `argument`, the content of its `file`, or else the first line of standard input.
pub(super) fn given(argument: Option<&str>, file: Option<&Path>) -> Result<Token, Exit> {
    let text = match (argument.filter(|it| *it != "-"), file.filter(|it| *it != Path::new("-"))) {
        (Some(argument), _) => {
            aside(
                "other users of this machine can see the token in the process list; next time leave it out, and paste it",
            );
            argument.to_owned()
        }
        (None, Some(file)) => files::read_secret(file).or_complain(Exit::Usage)?,
        (None, None) => {
            if io::stdin().is_terminal() {
                say("Token: ", Exit::Done);
            }
            let mut line = String::new();
            io::stdin().read_line(&mut line).or_complain(Exit::Usage)?;
            line
        }
    };
    let text = files::without_mark(&text).trim();
    if text.is_empty() {
        aside("no token was given; write it to standard input, or add --token-file PATH");
        return Err(Exit::Usage);
    }
    text.parse().or_complain(Exit::Usage)
}
