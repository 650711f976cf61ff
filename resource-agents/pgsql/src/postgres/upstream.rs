//! The value of `primary_conninfo`.

use pgcm_postgres::conninfo::quoted;

/// The server that a standby follows, and the connection options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Upstream<'a> {
    /// One address, or several with commas between them. libpq connects to the first that accepts it.
    pub(crate) address: &'a str,
    /// What the certificate of each server must contain, in the same order: a name, or the address again.
    pub(crate) host: &'a str,
    /// One port for all servers, or one for each.
    pub(crate) port: &'a str,
    pub(crate) user: &'a str,
    /// Name of the standby on the primary. This is the node's name.
    pub(crate) application_name: &'a str,
    /// Additional `key=value` pairs from the configuration, used as they are.
    pub(crate) options: &'a str,
}

impl Upstream<'_> {
    /// The value of `primary_conninfo`.
    pub(crate) fn conninfo(&self) -> String {
        let address = if self.host == self.address {
            String::new()
        } else {
            format!(" hostaddr={}", quoted(self.address))
        };
        let mut text = format!(
            "host={}{address} port={} user={} application_name={}",
            quoted(self.host),
            self.port,
            quoted(self.user),
            quoted(self.application_name),
        );
        if !self.options.trim().is_empty() {
            text.push(' ');
            text.push_str(self.options.trim());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use pgcm_postgres::conninfo::servers;

    use super::*;
    use crate::postgres::local::address_of;

    #[test]
    fn the_upstream_names_host_user_and_node() {
        let upstream = Upstream {
            address: "172.17.0.4",
            host: "172.17.0.4",
            port: "5432",
            user: "replication user",
            application_name: "pg02",
            options: " sslmode=require ",
        };
        assert_eq!(
            upstream.conninfo(),
            "host=172.17.0.4 port=5432 user='replication user' application_name=pg02 sslmode=require"
        );
    }

    #[test]
    fn a_standby_connects_to_addresses_and_verifies_names() {
        let upstream = Upstream {
            address: "10.0.0.1,10.0.0.2",
            host: "pg01.db,pg02.db",
            port: "5432",
            user: "postgres",
            application_name: "pg03",
            options: "",
        };
        let text = upstream.conninfo();
        assert!(text.starts_with("host='pg01.db,pg02.db' hostaddr='10.0.0.1,10.0.0.2' "), "{text}");
        let pair = |host: &str, address: &str| (host.to_owned(), address.to_owned());
        let expected = [pair("pg01.db", "10.0.0.1"), pair("pg02.db", "10.0.0.2")];
        assert_eq!(servers(&text), expected);
        assert_eq!(servers("hostaddr=::1 port=5432"), [pair("::1", "::1")]);
        assert_eq!(servers("host='' port=5432"), []);
        let shown = ["pg02.db", "10.0.0.9"].map(|host| address_of(&text, host));
        assert_eq!(shown, ["10.0.0.2", "10.0.0.9"]);
    }
}
