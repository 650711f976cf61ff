//! `pgcm resource-agent`: earlier versions installed a script as the resource agent, which calls this.

use std::{
    env,
    io::Read,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use pgcm_system::{files, streams};

const PROGRAM: &str = "pgcm-pgsql";
/// `OCF_ERR_INSTALLED`: Pacemaker does not try this node again.
const NOT_INSTALLED: u8 = 5;

/// Replaces this process with the resource agent, so that its exit code and its signals are Pacemaker's own.
#[expect(
    clippy::disallowed_methods,
    reason = "Pacemaker limits the action, as for the agent itself"
)]
pub(crate) fn run(action: &str) -> ExitCode {
    let root = env::var_os("OCF_ROOT").map_or_else(|| "/usr/lib/ocf".into(), PathBuf::from);
    let packaged = root.join("resource.d/pgcm/pgsql");
    let beside = env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    let path = env::var_os("PATH").unwrap_or_default();
    let in_path = env::split_paths(&path).map(|directory| directory.join(PROGRAM));
    let mut places = beside.into_iter().chain([packaged.clone()]).chain(in_path);
    // This runs as root, so the working directory must not decide.
    let reason = match places.find(|place| place.is_absolute() && is_agent(place)) {
        Some(agent) => {
            let error = Command::new(&agent).arg(action).exec();
            format!("cannot run {}: {error}", agent.display())
        }
        None => format!(
            "the resource agent {PROGRAM} is missing; install it as {}, or next to pgcm",
            packaged.display()
        ),
    };
    streams::aside(format_args!("ocf-exit-reason:{reason}"));
    NOT_INSTALLED.into()
}

/// The old script has the path that the packages give to the agent. It would call pgcm again, without end.
fn is_agent(path: &Path) -> bool {
    let mut begin = Vec::new();
    let is_read =
        files::open(path).is_ok_and(|file| file.take(4096).read_to_end(&mut begin).is_ok());
    let begin = String::from_utf8_lossy(&begin);
    is_read && !(begin.starts_with("#!") && begin.contains("pgcm resource-agent"))
}
