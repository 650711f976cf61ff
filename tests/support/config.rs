//! Configuration files whose limits a busy machine does not reach.

use toml::{Table, Value};

/// pgcm's defaults are for machines that have nothing else to do.
const PATIENT: &str = r#"
etcd = { call-timeout = "2m" }
pacemaker = { command-timeout = "2m" }
patroni = { request-timeout = "2m" }
postgres = { query-timeout = "2m" }
pgbouncer = { query-timeout = "2m" }
api = { registration-ttl = "45s" }
failover = { health-check-timeout = "2m", lock-lease = "10m", resume-timeout = "2m" }
"#;

/// Returns the text of a configuration with long limits and all of `parts`. A later part wins, so a test whose subject
/// is a limit sets that limit.
pub fn patient(parts: &[&str]) -> String {
    let mut all = Table::new();
    for part in [PATIENT].iter().chain(parts) {
        for (name, value) in part.parse::<Table>().unwrap_or_else(|why| panic!("{why}{part}")) {
            match (all.get_mut(&name), value) {
                (Some(Value::Table(section)), Value::Table(keys)) => section.extend(keys),
                (_, value) => drop(all.insert(name, value)),
            }
        }
    }
    all.to_string()
}
