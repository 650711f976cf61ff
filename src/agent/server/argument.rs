//! Checks the arguments of calls before anything is changed. Errors name the field, the given value and the expected
//! value.

use std::{fmt::Display, net::IpAddr, time::Duration};

use pgcm_postgres::terminated::Backend;
use tonic::Status;

use crate::{
    agent::{pause::book::Claim, server::CEILING},
    model::ClusterView,
    rpc::pb,
};

/// The status for a `field` with a wrong value.
fn invalid(field: &str, given: impl Display, expected: impl Display) -> Status {
    Status::invalid_argument(format!("{field} is {given}; expected {expected}"))
}

/// Takes the ID and the fencing token from the `attempt` in a request. Only checks that they are well formed.
pub(super) fn claim(attempt: Option<&pb::Attempt>) -> Result<Claim, Status> {
    let attempt = attempt.ok_or_else(|| {
        invalid("attempt", "missing", "the attempt that makes the call, with its id")
    })?;
    if attempt.id.is_empty() || attempt.id.len() > 200 {
        let given = format!("{} characters long", attempt.id.len());
        return Err(invalid("attempt.id", given, "1 to 200 characters"));
    }
    if attempt.fencing_token <= 0 {
        let expected = "the token of the failover lock, more than 0";
        return Err(invalid("attempt.fencing_token", attempt.fencing_token, expected));
    }
    Ok(Claim { attempt: attempt.id.clone(), token: attempt.fencing_token })
}

/// Checks that the duration in a `field` is between 1 ms and [`CEILING`].
pub(super) fn span(field: &str, millis: u64) -> Result<Duration, Status> {
    let span = Duration::from_millis(millis);
    if millis == 0 || span > CEILING {
        return Err(invalid(field, millis, format!("1 to {}", CEILING.as_millis())));
    }
    Ok(span)
}

/// Checks the timeout and the expiry of a pause, each given as field name and milliseconds.
pub(super) fn pause(
    timeout: (&str, u64),
    expiry: (&str, u64),
) -> Result<(Duration, Duration), Status> {
    let until = span(expiry.0, expiry.1)?;
    let wait = span(timeout.0, timeout.1)?;
    if wait >= until {
        return Err(invalid(
            timeout.0,
            timeout.1,
            format!("less than {} ({})", expiry.0, expiry.1),
        ));
    }
    Ok((wait, until))
}

/// Parses the IP address in a `field`.
pub(super) fn address(field: &str, given: &str) -> Result<IpAddr, Status> {
    given
        .parse()
        .map_err(|_| invalid(field, format!("`{given}`"), "an IP address such as 10.0.0.4"))
}

/// The node to move to. It must be a standby in `view`. `None` means the synchronous standby.
pub(super) fn target(
    field: &str,
    given: &str,
    view: Option<&ClusterView>,
) -> Result<Option<String>, Status> {
    if given.is_empty() {
        return Ok(None);
    }
    if let Some(view) = view {
        let known: Vec<&str> = view.standbys.iter().map(|standby| standby.name.as_str()).collect();
        if !known.contains(&given) {
            let expected = match known.as_slice() {
                [] => "a connected standby, but there is none now".to_owned(),
                known => format!("a connected standby ({}), or nothing", known.join(", ")),
            };
            return Err(invalid(field, format!("`{given}`"), expected));
        }
    }
    Ok(Some(given.to_owned()))
}

/// The most backends that one call may list. It is more than can ever delay a pause.
const BACKENDS: usize = 10_000;

/// Checks the list of Postgres backends in a `field`.
pub(super) fn backends(field: &str, given: &[pb::Backend]) -> Result<Vec<Backend>, Status> {
    if given.is_empty() || given.len() > BACKENDS {
        let count = format!("{} long", given.len());
        return Err(invalid(field, count, format!("1 to {BACKENDS} backends")));
    }
    let one = |backend: &pb::Backend| match u16::try_from(backend.port) {
        Ok(port) if backend.pid != 0 => Ok(Backend { pid: backend.pid, port }),
        _ => Err(invalid(
            field,
            format!("PID {}, port {}", backend.pid, backend.port),
            "a PID other than 0 and a port of at most 65535",
        )),
    };
    given.iter().map(one).collect()
}
