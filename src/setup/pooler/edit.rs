//! Makes a template of one of PgBouncer's files, and makes a plain file of it again. No IO.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use crate::{
    agent::proxy::{
        context::{Context, LOCAL_OR_PRIMARY},
        lines::{self, escaped, options, place, with_ends, with_place},
        template::render,
    },
    pgbouncer::ini::is_comment,
};

/// How a database reached the primary before pgcm came.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OriginalRoute {
    /// It used the Postgres of its own node, and something else led clients to the right node.
    Local,
    /// By the address of this node, which was the primary.
    Fixed(String),
    /// Through a load balancer or a floating address.
    Indirect,
}

/// The line of a database, in the language of templates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    pub old: String,
    pub new: String,
    pub way: OriginalRoute,
}

/// A file of PgBouncer that pgcm writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adopted {
    pub target: PathBuf,
    pub template: PathBuf,
    /// What the file gets if pgcm goes away now.
    pub original: String,
    pub changed: Vec<Changed>,
    pub added: Vec<String>,
    /// Of the cluster to which the old lines lead, if the file came after the machine had joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_identifier: Option<String>,
}

/// What is to be done to a file, by the numbers of its lines.
#[derive(Debug, Clone, Default)]
pub(super) struct Edits {
    /// The old way of each database that follows the primary, and its new port.
    pub databases: BTreeMap<usize, (OriginalRoute, String)>,
    /// What comes after a line.
    pub settings: BTreeMap<usize, Vec<String>>,
    /// Whether a load balancer is known to send writers only to the primary's PgBouncer.
    pub is_chosen_by_role: bool,
}

/// The `line` of a database for people, without its password.
pub(crate) fn shown(line: &str) -> String {
    if !line.contains("password") {
        return line.trim().to_owned();
    }
    let (name, options) = options(line);
    let options =
        options.into_iter().map(|it| if it.key == "password" { "password=…" } else { it.text });
    std::iter::once(name.trim()).chain(options).collect::<Vec<_>>().join(" ")
}

/// The options `host` in the lines of a rendered file.
fn hosts(text: &str) -> BTreeSet<String> {
    let all = text.lines().filter(|it| !is_comment(it)).flat_map(|it| options(it).1);
    all.filter(|it| it.key == "host").map(|it| it.text.to_owned()).collect()
}

/// Whether a database of the `template` gets its host from pgcm. One that needs more than an example cluster does.
pub(crate) fn follows(template: &str) -> bool {
    let of = |context: &Context| render("", template, context).ok().map(|it| hosts(&it));
    let all: Option<BTreeSet<_>> = Context::examples().iter().map(of).collect();
    all.is_none_or(|all| all.len() > 1)
}

/// Whether the rendered `texts` have a host that no database of `adopted` had before pgcm changed it.
pub(crate) fn has_other_hosts(adopted: &[Adopted], texts: &[String]) -> bool {
    let old = adopted.iter().flat_map(|it| &it.changed).flat_map(|it| hosts(&it.old)).collect();
    texts.iter().any(|it| !hosts(it).is_subset(&old))
}

impl Changed {
    /// Whether the database uses its own node while that is a standby. Earlier versions led it to the primary.
    pub(crate) fn stays_on_standby(&self) -> bool {
        self.new.contains(LOCAL_OR_PRIMARY)
    }

    /// Whether `line` has the place that pgcm wrote. A major upgrade lets its port follow the primary.
    fn has_place_of(&self, line: &str) -> bool {
        let (own, other) = (place(&self.new), place(line));
        let host = own.split(" port=").next().unwrap_or_default();
        !is_comment(line) && (own == other || other == format!("{host} port={{{{ port }}}}"))
    }

    /// The `line`, which has pgcm's place, with the old one.
    fn reverted(&self, line: &str) -> String {
        let is_same = with_place(line, "") == with_place(&self.new, "");
        if is_same { self.old.clone() } else { with_place(line, &place(&self.old)) }
    }
}

impl Adopted {
    /// Applies `edits` to the `text` of the file `target`. Also returns the template.
    pub(super) fn new(target: PathBuf, text: String, edits: &Edits) -> (Self, String) {
        let (mut template, mut changed) = (String::new(), Vec::new());
        for ((line, end), number) in with_ends(&text).zip(1..) {
            if let Some((way, port)) = edits.databases.get(&number) {
                let place = match way {
                    OriginalRoute::Local if edits.is_chosen_by_role => {
                        let port =
                            port.replace("{{ port }}", &format!("{{{{{LOCAL_OR_PRIMARY}.port}}}}"));
                        format!("host={{{{{LOCAL_OR_PRIMARY}.address}}}} port={port}")
                    }
                    _ => format!("host={{{{.Host}}}} port={port}"),
                };
                let new = with_place(&escaped(line), &place);
                template += &new;
                changed.push(Changed { old: escaped(line), new, way: way.clone() });
            } else {
                template += &escaped(line);
            }
            for added in edits.settings.get(&number).into_iter().flatten() {
                template.extend([if end.is_empty() { "\n" } else { end }, added]);
            }
            template += end;
        }
        let added = edits.settings.values().flatten().cloned().collect();
        let path = pgcm_system::files::beside(&target, ".template");
        (
            Self { target, template: path, original: text, changed, added, ..Self::default() },
            template,
        )
    }

    /// What pgcm has done to the database in this `line`, or to another one at the same place.
    fn change_of(&self, line: &str) -> Option<&Changed> {
        let fitting = self.changed.iter().filter(|it| it.has_place_of(line));
        fitting.min_by_key(|it| lines::name(&it.new) != lines::name(line))
    }

    /// The changes that `template` still has.
    pub(crate) fn unedited<'a>(&'a self, template: &'a str) -> impl Iterator<Item = &'a Changed> {
        template.lines().filter_map(|line| self.change_of(line))
    }

    /// The `template` as it is now, without pgcm's changes. A database stays at the primary unless its old way `works`, and
    /// so does an added setting that `is_needed`. The operator's own edits stay too.
    pub(crate) fn reverted(
        &self,
        template: &str,
        works: impl Fn(&OriginalRoute) -> bool,
        is_needed: impl Fn(&str) -> bool,
    ) -> String {
        let mut text = String::new();
        for (line, end) in with_ends(template) {
            match self.change_of(line) {
                Some(it) if works(&it.way) => text.extend([&it.reverted(line), end]),
                None if self.added.iter().any(|it| it == line) && !is_needed(line) => {}
                _ => text.extend([line, end]),
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rendered(template: &str) -> String {
        render("t", template, &Context::new([10, 0, 0, 2].into(), None)).expect("it renders")
    }

    fn adopted(text: &str) -> (Adopted, String) {
        let databases = [(2, (OriginalRoute::Indirect, "5432".to_owned()))].into();
        let edits = Edits {
            databases,
            settings: [(4, vec!["tcp_keepidle = 2".to_owned()])].into(),
            is_chosen_by_role: false,
        };
        Adopted::new("/ini".into(), text.to_owned(), &edits)
    }

    #[test]
    fn only_host_and_port_change_and_the_file_comes_back_with_later_edits() {
        for (line, expected) in [
            (
                "app = host=127.0.0.1 port=5000 dbname=app",
                "app = host=10.0.0.2 port=5432 dbname=app",
            ),
            ("* =", "* = host=10.0.0.2 port=5432"),
            ("a=port = 1\tuser = b host='/run/x y'", "a= host=10.0.0.2 port=5432 user = b"),
            (
                "a = password='x'' host=y{#' port=1",
                "a = host=10.0.0.2 port=5432 password='x'' host=y{#'",
            ),
        ] {
            let text = format!("[databases]\r\n{line}\r\n[pgbouncer]\r\na = 1\r\n");
            let (adopted, template) = adopted(&text);
            let following = text.replace(line, expected);
            assert_eq!(rendered(&template), format!("{following}tcp_keepidle = 2\r\n"));
            let edited = format!("{template}b = 2\n");
            let back = |works: bool| rendered(&adopted.reverted(&edited, |_| works, |_| false));
            assert_eq!([true, false].map(back), [text, following].map(|it| format!("{it}b = 2\n")));
            assert!(!shown(line).contains("x''"), "{}", shown(line));
        }
    }

    #[test]
    fn a_database_is_put_back_or_is_known_to_stay() {
        let text = "[databases]\r\napp = host=haproxy port=5000\r\n";
        let (adopted, template) = adopted(text);
        for (from, to, works, is_back, stays) in [
            ("", "", true, true, false),
            ("", "", false, false, true),
            ("5432", "{{ port }}", true, true, false),
            ("5432", "{{ port }}", false, false, true),
            ("app =", "app= pool_size=5", false, false, true),
            ("5432", "6432", true, false, true),
            ("app =", ";app =", false, false, false),
            ("{{.Host}}", "elsewhere", false, false, false),
        ] {
            let edited = template.replacen(from, to, 1);
            let back = adopted.reverted(&edited, |_| works, |_| false);
            assert_eq!(back, if is_back { text } else { &edited });
            assert_eq!(follows(&back), stays, "{edited}");
        }
    }

    #[test]
    fn a_database_that_came_later_gets_the_old_way_of_its_neighbour() {
        let (adopted, template) = adopted("[databases]\napp = host=haproxy port=5000\n");
        let more = template + "shop = host={{.Host}} port=5432 pool_size=5\n";
        let expected = "[databases]\napp = host=haproxy port=5000\nshop = host=haproxy port=5000 pool_size=5\n";
        assert_eq!(adopted.reverted(&more, |_| true, |_| false), expected);
    }

    #[test]
    fn a_local_database_stays_on_its_standby_only_if_writers_are_sent_elsewhere() {
        let text = "[databases]\napp = host=/run pool_size=5\n";
        let standby =
            Context::new([10, 0, 0, 2].into(), None).on_standby([10, 0, 0, 3].into(), Some(5433));
        for (is_chosen_by_role, port, expected) in [
            (true, "{{ port }}", "host=10.0.0.3 port=5433 pool_size=5"),
            (false, "5432", "host=10.0.0.2 port=5432 pool_size=5"),
        ] {
            let databases = [(2, (OriginalRoute::Local, port.to_owned()))].into();
            let edits = Edits { databases, is_chosen_by_role, ..Edits::default() };
            let (adopted, template) = Adopted::new("/ini".into(), text.to_owned(), &edits);
            let written = render("t", &template, &standby).expect("it renders");
            assert_eq!(written, format!("[databases]\napp = {expected}\n"));
            assert_eq!(adopted.reverted(&template, |_| true, |_| false), text);
        }
    }

    #[test]
    fn a_host_follows_however_the_template_says_so() {
        for (line, expected) in [
            ("app = port={{ port }} host={{ host }}", true),
            (
                "{% for d in ['a', 'b'] %}{{ d }} = dbname={{ d }} host={{ host }}\n{% endfor %}",
                true,
            ),
            ("ro = host={% if readers %}{{ readers[0].address }}{% else %}b{% endif %}", true),
            ("ro = host={{ standbys[5].address }}", true),
            ("{# app = host={{.Host}} #}", false),
            ("{% set name = 'warehouse' %}app = host={{ name }} port={{ port }}", false),
        ] {
            assert_eq!(follows(line), expected, "{line}");
        }
    }

    #[test]
    fn edited_lines_and_hosts_that_the_operator_has_written_are_noticed() {
        let (adopted, template) = adopted("[databases]\r\napp = host=/run\r\n");
        for (from, to, is_unedited, has_others) in [
            ("", "", true, false),
            ("app", ";app", false, false),
            ("{{.Host}}", "10.0.0.11", false, true),
            ("app", "warehouse = host=10.0.0.50\napp", true, true),
        ] {
            let edited = template.replacen(from, to, 1);
            assert_eq!(adopted.unedited(&edited).count(), usize::from(is_unedited), "{edited}");
            let back = rendered(&adopted.reverted(&edited, |_| true, |_| false));
            assert_eq!(
                has_other_hosts(std::slice::from_ref(&adopted), &[back]),
                has_others,
                "{edited}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_text_renders_as_itself(text in "[{}%#\"a. \n-]{0,20}") {
            prop_assert_eq!(rendered(&escaped(&text)), text);
        }
    }
}
