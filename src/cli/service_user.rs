//! Root can read every file. The services cannot, so `pgcm check-config` asks as their user.

use std::{path::Path, time::Duration};

use nix::unistd::geteuid;
use pgcm_system::command::{Call, Processes, Run};

use crate::{
    cli::check_config::Examined,
    config::{Config, load::DEFAULT_PATH},
    manager::profile,
};

const LIMIT: Duration = Duration::from_secs(10);

/// Adds the files that a service cannot use: an error if the service is enabled or runs, and a hint if it is only installed.
pub(super) async fn add_denied(config: &Config, found: &mut Examined) {
    let (Config { api, postgres, .. }, servers) = (config, config.servers());
    let mut both = Vec::from(servers.files());
    both.extend([
        &*api.ca_file,
        &api.certificate_file,
        &api.key_file,
        &config.pgbouncer.password_file,
    ]);
    // Any other file is a draft, or is for another service.
    both.extend(Some(&*config.source.path).filter(|path| *path == Path::new(DEFAULT_PATH)));
    let mut of_supervise = vec![&*postgres.password_file, &postgres.ca_file];
    of_supervise.extend(profile::of(config.manager).files(config));
    let templates = || config.proxy.templates.iter().filter(|it| it.source.exists());
    let sources: Vec<&Path> = templates().map(|it| &*it.source).collect();
    let directories: Vec<&Path> = templates().filter_map(|it| it.target.parent()).collect();
    for (unit, read, written) in
        [("pgcm-supervise", of_supervise, Vec::new()), ("pgcm-proxy", sources, directories)]
    {
        let Some((user, is_used)) = service(unit).await else { continue };
        let read = both.iter().chain(&read).map(|path| (path, "-r", "read"));
        for (path, test, verb) in read.chain(written.iter().map(|path| (path, "-w", "write to"))) {
            let shown = path.display().to_string();
            let call = Call::new("runuser", &["-u", &user, "--", "test", test, &shown], LIMIT);
            // A file that is missing has an error of its own.
            if path.exists()
                && Processes
                    .run(call)
                    .await
                    .is_ok_and(|ended| ended.status == 1 && ended.stderr.is_empty())
            {
                let words = format!(
                    "pgcm's services run as {user}, who cannot {verb} {shown}; run: chown {user}: {shown}, and check its directories"
                );
                let list = if is_used { &mut found.errors } else { &mut found.hints };
                if !list.contains(&words) {
                    list.push(words);
                }
            }
        }
    }
    found.hints.retain(|words| !found.errors.contains(words));
}

/// Whether `unit` is known to be enabled or to run.
pub(super) async fn is_used(unit: &str) -> bool {
    service(unit).await.is_some_and(|(_, is_used)| is_used)
}

/// The user of `unit`, and whether the unit is enabled or runs. `None` without systemd, or if this is not root.
async fn service(unit: &str) -> Option<(String, bool)> {
    let args = ["show", "--property=User,UnitFileState,ActiveState", unit];
    let call = geteuid().is_root().then(|| Call::new("systemctl", &args, LIMIT))?;
    let said = Processes.run(call).await.ok()?.stdout;
    let user =
        said.lines().find_map(|line| line.strip_prefix("User=")).filter(|it| !it.is_empty())?;
    let is_used =
        said.lines().any(|it| it == "UnitFileState=enabled" || it.starts_with("ActiveState=activ"));
    Some((user.to_owned(), is_used))
}
