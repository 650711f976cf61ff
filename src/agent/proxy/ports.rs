//! Lets databases whose host follows the cluster follow its port too, during a major upgrade. So nobody has to edit a
//! template, and nothing is left to undo. No IO.

use crate::{
    agent::proxy::{
        context::LOCAL_OR_PRIMARY,
        lines::{name, with_ends},
    },
    config::Postgres,
};

/// Where the value of the option `key` begins in `options`.
fn value_of(options: &str, key: &str) -> Option<usize> {
    options.match_indices(key).find_map(|(at, _)| {
        let value = options[at + key.len()..].trim_start().strip_prefix('=')?.trim_start();
        (at == 0 || options[..at].ends_with([' ', '\t', '\'', '}']))
            .then_some(options.len() - value.len())
    })
}

/// The `line` with the port of its host, if that comes from the cluster and the port is the `usual` one.
fn with_variable(line: &str, usual: u16) -> Option<String> {
    name(line)?;
    let (name, options) = line.split_at(line.find('=')? + 1);
    let host = options[value_of(options, "host")?..].split_whitespace().next()?;
    if !host.contains("{{") && !host.contains("{%") {
        return None;
    }
    let variable = match options.contains(LOCAL_OR_PRIMARY) {
        true => format!("{{{{ {LOCAL_OR_PRIMARY}.port }}}}"),
        false => "{{ port }}".to_owned(),
    };
    let Some(at) = value_of(options, "port") else {
        // The end of the line may be in a loop or a condition.
        return (usual == Postgres::default().port)
            .then(|| format!("{name} port={variable} {}", options.trim_start()));
    };
    let (before, value) = options.split_at(at);
    let rest =
        [format!("{usual}"), format!("'{usual}'")].iter().find_map(|it| value.strip_prefix(it))?;
    (!rest.starts_with(|it: char| it.is_ascii_digit()))
        .then(|| format!("{name}{before}{variable}{rest}"))
}

/// The `template` with a variable in place of the `usual` port of Postgres.
pub(super) fn following(template: &str, usual: u16) -> String {
    let changed = |(line, end): (&str, &str)| {
        with_variable(line, usual).unwrap_or_else(|| line.to_owned()) + end
    };
    with_ends(template).map(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_port_follows_where_the_host_does() {
        for (line, expected) in [
            (
                "a = host={{.Host}} port=5432 dbname=a\r\n",
                "a = host={{.Host}} port={{ port }} dbname=a\r\n",
            ),
            ("a=port = '5432' host={{ host }}", "a=port = {{ port }} host={{ host }}"),
            (
                "* = host={{ host }}{% if x %} a=1{% endif %}",
                "* = port={{ port }} host={{ host }}{% if x %} a=1{% endif %}",
            ),
            (
                "a = host={{local_or_primary.address}} port=5432",
                "a = host={{local_or_primary.address}} port={{ local_or_primary.port }}",
            ),
        ] {
            assert_eq!(following(line, 5432), expected);
        }
    }

    #[test]
    fn other_servers_and_other_ports_stay() {
        for line in [
            "a = host=elsewhere port=5432 dbname={{ x }}",
            "a = host={{ host }} port=6432",
            "a = host={{ host }} port=54321",
            "a = host={{ host }} port={{ port }}",
            "; a = host={{ host }} port=5432",
            "host={{ host }}",
            "listen_port = 5432",
        ] {
            assert_eq!(following(line, 5432), line);
        }
        assert_eq!(following("a = host={{ host }}", 5440), "a = host={{ host }}");
    }
}
