//! `pgcm create-ca` and `pgcm create-certificate`.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use pgcm_system::files::{self, FileError};

use crate::{
    cli::{CommandResult, OrComplain, args, say},
    exit::Exit,
    tls::issue::{self, IssueError, Pair, Validity, Wish},
};

/// The default directory for certificates.
const PLACE: &str = "/etc/pgsql-cluster-manager/tls";

#[derive(Debug, thiserror::Error)]
enum CreateError {
    #[error(
        "there is a CA in {directory} already, and every machine trusts it; for a second one, use another --directory"
    )]
    Exists { directory: PathBuf },
    #[error("there is no CA in {directory}; create it with: pgcm create-ca")]
    NoAuthority { directory: PathBuf, source: FileError },
    #[error("cannot write {path}; run this as root, or use another --directory")]
    Write { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Issue(#[from] IssueError),
}

pub(crate) fn create_ca(args: &args::CreateCa) -> CommandResult {
    Ok(say(authority(&args.directory).or_complain(Exit::Usage)?, Exit::Done))
}

pub(crate) fn create_certificate(args: args::CreateCertificate) -> CommandResult {
    Ok(say(certificate(args).or_complain(Exit::Usage)?, Exit::Done))
}

fn authority(directory: &Path) -> Result<String, CreateError> {
    let (certificate, key) = (directory.join("ca.pem"), directory.join("ca.key"));
    if certificate.exists() || key.exists() {
        return Err(CreateError::Exists { directory: directory.to_owned() });
    }
    let pair = issue::authority(Validity::ten_years())?;
    make_directory(directory)?;
    write(&key, &pair.key, 0o600)?;
    write(&certificate, &pair.certificate, 0o644)?;
    Ok(format!(
        "The CA is in {directory}. Keep ca.key secret: anyone who has it can move the primary.\n\
         If possible, do not keep it on a machine of the cluster.\n\n\
         Now create a certificate for each machine: pgcm create-certificate HOST\n",
        directory = directory.display()
    ))
}

fn certificate(args: args::CreateCertificate) -> Result<String, CreateError> {
    let args::CreateCertificate { host, addresses, server_only, days, directory } = args;
    let missing = |source| CreateError::NoAuthority { directory: directory.clone(), source };
    let authority = Pair::read_authority(&directory).map_err(missing)?;
    let validity = Validity::days(days.into());
    let group = host.strip_prefix("*.");
    // Each machine of a group has this key, so it allows no calls, unless the nodes share it.
    let may_call = !server_only && group.is_none_or(|it| it == issue::ANY_DOMAIN);
    let wish = Wish { host: host.clone(), addresses, may_call, validity };
    let pair = issue::certificate(&authority, &wish)?;
    let place = directory.join(group.unwrap_or(&host));
    make_directory(&place)?;
    write(&place.join("host.key"), &pair.key, 0o600)?;
    write(&place.join("host.pem"), &pair.certificate, 0o644)?;
    write(&place.join("ca.pem"), &authority.certificate, 0o644)?;
    let place = place.display();
    if group.is_some() {
        return Ok(format!(
            "{place} contains the files for all machines that have `name = \"{host}\"` in [node]\n"
        ));
    }
    Ok(format!("Copy {place}/* to {PLACE} on {host}, and make postgres the owner there\n"))
}

/// Creates a directory that only its owner can read. Missing parent directories get the usual permissions.
fn make_directory(path: &Path) -> Result<(), CreateError> {
    let made = || {
        if path.is_dir() {
            return Ok(());
        }
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        DirBuilder::new().mode(0o700).create(path)
    };
    made().map_err(|source| CreateError::Write { path: path.to_owned(), source })
}

/// Removes the old file first. Otherwise, a process that has it open could read the new key.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), CreateError> {
    let written = || {
        files::remove(path)?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    written().map_err(|source| CreateError::Write { path: path.to_owned(), source })
}
