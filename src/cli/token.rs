//! `pgcm token`

use std::{error::Error, net::SocketAddr, time::Duration};

use pgcm_system::log::discard;

use crate::{
    cli::{aside, complain, say, setup_args},
    config::Config,
    exit::Exit,
    model::invitation::{Role, Token},
    rpc::authority::{Authority, AuthorityError},
    wiring,
};

pub(super) async fn run(config: Config, args: setup_args::Token) -> Exit {
    if config.api.ca_directory.as_os_str().is_empty() {
        let machines = async { wiring::etcd(&config).ok()?.machines().await.ok() };
        let holder = machines.await.into_iter().flatten().find(|it| it.signs).map(|it| it.name);
        let holder = holder.unwrap_or("the node that has `api.ca-directory`".to_owned());
        aside(format_args!("this machine does not have the key of the CA; run this on {holder}"));
        return Exit::Usage;
    }
    match create(&config, args.role, args.uses, args.lifetime.get()).await {
        Ok(token) => say(format_args!("{token}\n"), Exit::Done),
        Err(error) if matches!(error.downcast_ref(), Some(AuthorityError::Silent { .. })) => {
            complain(&*error, Exit::Unreachable)
        }
        Err(error) => complain(&*error, Exit::Usage),
    }
}

/// Asks the supervise of this machine.
pub(super) async fn create(
    config: &Config,
    role: Role,
    uses: u32,
    lifetime: Duration,
) -> Result<Token, Box<dyn Error>> {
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
