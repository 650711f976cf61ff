//! The name that this machine has in the cluster. It may be written differently from the host name.

use std::{net::IpAddr, path::Path};

use pgcm_system::files;

use crate::corosync::{CONFIGURATION, section, value};

/// Returns the name of the machine `host` in Corosync's configuration. `None` without that file, or if no name in it
/// means this machine.
pub fn of(host: &str) -> Option<String> {
    let text = files::read(Path::new(CONFIGURATION)).ok()?;
    same(host, &names(&text)).map(str::to_owned)
}

/// Whether Corosync's configuration has more than one node.
pub fn are_several() -> bool {
    files::read(Path::new(CONFIGURATION)).is_ok_and(|text| names(&text).len() > 1)
}

/// The names in the blocks `node { … }`. Without `name`, Pacemaker uses `ring0_addr` if that is not an address.
fn names(text: &str) -> Vec<&str> {
    let lines: Vec<&str> = text.lines().collect();
    let blocks = lines.split(|line| section(line) == Some("node")).skip(1);
    blocks
        .filter_map(|block| {
            let of = |key: &str| {
                let mut own = block.iter().take_while(|line| !line.trim_start().starts_with('}'));
                own.find_map(|line| value(line, key))
            };
            of("name").or_else(|| of("ring0_addr").filter(|it| it.parse::<IpAddr>().is_err()))
        })
        .collect()
}

/// The one of `names` that is `host`: exactly, or with other capital letters, or without the domain.
fn same<'a>(host: &str, names: &[&'a str]) -> Option<&'a str> {
    let short = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    // Two machines may differ only in their domains.
    let may_be =
        |name: &&&str| short(name) == short(host) && !(name.contains('.') && host.contains('.'));
    let exact = names.iter().find(|name| **name == host);
    let found = exact.or_else(|| names.iter().find(|name| name.eq_ignore_ascii_case(host)));
    let mut others = names.iter().filter(may_be);
    found.or_else(|| others.next().filter(|_| others.next().is_none())).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_found_however_its_name_is_written() {
        let text = "totem {\n    cluster_name: postgres\n}\nnodelist {\n    node{\n        name : PG01\n\
                    ring0_addr: pg01\n    }\n    node {\n        name: pg02.b.example.net\n    }\n\
                    node {\n        ring0_addr: pg04\n    }\n    node {\n        ring0_addr: 10.0.0.5\n    }\n}\n";
        let names = names(text);
        assert_eq!(names, ["PG01", "pg02.b.example.net", "pg04"]);
        for (host, expected) in [
            ("pg01", Some("PG01")),
            ("pg01.example.net", Some("PG01")),
            ("pg02", Some("pg02.b.example.net")),
            ("PG02.B.EXAMPLE.NET", Some("pg02.b.example.net")),
            ("pg02.a.example.net", None),
            ("pg03", None),
        ] {
            assert_eq!(same(host, &names), expected, "{host}");
        }
        assert_eq!(same("pg02", &["pg02.a.example.net", "pg02.b.example.net"]), None);
    }
}
