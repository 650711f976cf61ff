//! Reads the title with which a process of the server describes its work, in English.

/// The title without the program's name and `cluster_name`, such as `startup recovering 000000010000000000000003`.
fn work(title: &str) -> &str {
    let work = title.strip_prefix("postgres: ").unwrap_or_default();
    work.rsplit(": ").next().unwrap_or_default().trim_end_matches(['\0', ' '])
}

/// What a process of this `kind` does, such as `startup` or `archiver`. `None` if the title is that of another process.
///
/// The title of a session begins with the name of its role, which can be such a word too. But it also shows where the
/// client is.
pub(crate) fn activity<'a>(title: &'a str, kind: &str) -> Option<&'a str> {
    let (first, rest) = work(title).split_once(' ').unwrap_or((work(title), ""));
    let has_client = rest.split(' ').any(|word| word == "[local]" || word.ends_with(')'));
    (first == kind && has_client == (kind == "walsender")).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_roles_databases_and_clusters_do_not_count() {
        for (title, expected) in [
            ("postgres: archiver \0\0", Some("archiver")),
            ("postgres: 17/main: archiver last was 000000010000000000000003", Some("archiver")),
            ("postgres: archiver app 10.0.0.7(40112) idle", None),
            ("postgres: 17/main: startup app [local] SELECT", None),
            ("postgres: app walsender 10.0.0.7(40112) idle", None),
            ("postgres: walreceiver_admin app [local] idle", None),
            ("postgres: archiver: checkpointer ", None),
            ("postgres: startup: walreceiver streaming 0/3000148", Some("walreceiver")),
            ("postgres: walsender archiver 10.0.0.7(40112) streaming 0/3000148", Some("walsender")),
            ("postgres: startup waiting for 000000010000000000000003", Some("startup")),
            ("/usr/bin/postgres\0-D\0/srv/archiver\0", None),
        ] {
            let kinds = ["archiver", "startup", "walreceiver", "walsender"];
            let found: Vec<_> =
                kinds.into_iter().filter(|it| activity(title, it).is_some()).collect();
            assert_eq!(found, Vec::from_iter(expected), "{title}");
        }
    }
}
