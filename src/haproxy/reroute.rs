//! Changes a section of HAProxy so that a move of the primary disconnects nobody, and changes it back. No IO.
//!
//! A server that fails its check loses its sessions, which is right if its machine is dead. So the section's servers only check
//! PgBouncer's port. The check of the role moves to a backend of its own, which chooses the server for each new client.
//!
//! A section for readers only gets `option redispatch 1`. A client whose connection is refused then leaves that server at
//! once, so it reaches another standby, and is not waiting for the stopped one when `shutdown-sessions` comes.
//!
//! Each line that pgcm adds ends with a mark, and each line that it replaces stays as a comment.

use std::collections::BTreeSet;

use crate::haproxy::{Section, is_header, words};

const ADDED: &str = " # added by pgcm for ";
const REPLACED: &str = "# replaced by pgcm for ";

/// The old primary gets new clients for two or three seconds more, in which the new one is found. Its PgBouncer holds them.
const ROLE_TIMING: &str = "inter 1s fastinter 500ms downinter 1s rise 1 fall 5";
/// A new client waits this long unless exactly one node is the primary. When HAProxy starts, it takes all for one.
const DELAY: &str = "3s";

/// The names of the sections that pgcm has changed in `text`.
pub(super) fn changed_sections(text: &str) -> BTreeSet<String> {
    text.lines().filter_map(|line| Some(line.rsplit_once(ADDED)?.1.trim().to_owned())).collect()
}

/// The `text` without pgcm's changes to the section `name`.
pub(super) fn restored(text: &str, name: &str) -> String {
    let (added, replaced) = (format!("{ADDED}{name}"), format!("{REPLACED}{name}:"));
    let kept = text.split_inclusive('\n').filter(|line| !line.trim_end().ends_with(&added));
    kept.map(|line| line.strip_prefix(&replaced).unwrap_or(line)).collect()
}

/// The `text` with the changes to this `section` of it.
pub(super) fn rerouted(text: &str, section: &Section) -> String {
    let Section { kind, name, .. } = section;
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let Some(header) = lines.iter().position(|it| words(it).starts_with(&[kind, name])) else {
        return text.to_owned();
    };
    let added = |line: &str| format!("{line}{ADDED}{name}\n");
    let indented = |line: &str| added(&format!("    {line}"));
    let (head, body) = lines.split_at(header + 1);
    if !section.asks_for_primary() {
        return [head.concat(), indented("option redispatch 1"), body.concat()].concat();
    }
    let length = body.iter().position(|it| words(it).first().is_some_and(|it| is_header(it)));
    let body = &body[..length.unwrap_or(body.len())];
    let body = &body[..body.iter().rposition(|it| !words(it).is_empty()).map_or(0, |at| at + 1)];

    let role = format!("{name}-role");
    let plain = if text.contains("check-ssl") { " no-check-ssl" } else { "" };
    let from = words(lines[header]).get(2..).unwrap_or_default().join(" ");
    let (mut own, mut of_role) =
        (String::new(), added(format!("backend {role} {from}").trim_end()));
    let mut rules = indented(&format!("tcp-request inspect-delay {DELAY}"));
    rules +=
        &indented(&format!("tcp-request content accept if {{ nbsrv({role}) eq 1 }} || WAIT_END"));
    for line in body {
        let (words, replaced) = (words(line), format!("{REPLACED}{name}:{line}"));
        // Its comment would hide what follows.
        let bare = line.split('#').next().unwrap_or(line).trim();
        let end = if line.ends_with('\n') { "" } else { "\n" };
        match words[..] {
            ["option", "httpchk", ..] | ["http-check", ..] => {
                own.extend([&replaced, end]);
                of_role += &indented(bare);
            }
            ["server", server, place, ..] => {
                // A template may compute it.
                let port = place.rsplit(':').next().and_then(|it| it.parse().ok());
                let port: u16 =
                    port.or(section.servers.first().map(|it| it.port)).unwrap_or_default();
                own.extend([
                    &replaced,
                    end,
                    &indented(&format!("{bare} port {port}{plain} rise 1 weight 0")),
                ]);
                of_role += &indented(&format!("{bare} no-backup {ROLE_TIMING}"));
                rules += &indented(&format!(
                    "use-server {server} if {{ nbsrv({role}) eq 1 }} {{ srv_is_up({role}/{server}) }}"
                ));
            }
            ["default-server" | "mode", ..] | ["timeout", "check" | "connect", ..] => {
                own.extend([line, end]);
                of_role += &indented(bare);
            }
            _ => own.extend([line, end]),
        }
    }
    if section.page.as_ref().is_some_and(|(_, is_inherited)| *is_inherited) {
        rules += &indented("option tcp-check");
    }
    [head.concat(), own, rules, of_role, lines[header + 1 + body.len()..].concat()].concat()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::haproxy::{parse, tests::FILE};

    #[test]
    fn each_section_changes_alone_and_comes_back_as_it_was() {
        for text in [FILE.to_owned(), FILE.replace('\n', "\r\n")] {
            let before = parse(Path::new("file"), &text);
            let both = rerouted(&rerouted(&text, &before[0]), &before[2]);
            let mut after = parse(Path::new("file"), &both);
            assert_eq!(Vec::from_iter(after.iter().map(|it| it.is_rerouted)), [true, false, true]);
            after.iter_mut().for_each(|it| it.is_rerouted = false);
            assert_eq!(after, before, "pgcm still knows where the sections lead");
            assert_eq!(restored(&both, "rw-main"), rerouted(&text, &before[2]));
            assert_eq!(restored(&restored(&both, "rw-main"), "direct"), text);
        }
    }

    #[test]
    fn a_section_for_readers_gets_one_line() {
        let text = rerouted(FILE, &parse(Path::new("file"), FILE)[1]);
        let line = "listen ro\n    option redispatch 1 # added by pgcm for ro\n";
        assert_eq!(text, FILE.replace("listen ro\n", line));
        assert_eq!(restored(&text, "ro"), FILE);
    }

    #[test]
    fn the_role_chooses_the_server_and_only_the_port_ends_sessions() {
        let text = rerouted(FILE, &parse(Path::new("file"), FILE)[0]);
        let active = text.lines().map(|it| words(it).join(" ")).filter(|it| !it.is_empty());
        let active = Vec::from_iter(active.skip(2).take_while(|it| it != "listen ro"));
        let expected = "\
listen rw-main
bind 10.0.0.9:5000
default-server inter 3s on-marked-down shutdown-sessions
server a 127.0.0.1:6432 check port 8008 check-ssl port 6432 no-check-ssl rise 1 weight 0
tcp-request inspect-delay 3s
tcp-request content accept if { nbsrv(rw-main-role) eq 1 } || WAIT_END
use-server a if { nbsrv(rw-main-role) eq 1 } { srv_is_up(rw-main-role/a) }
backend rw-main-role
option httpchk OPTIONS /primary
http-check expect status 200
default-server inter 3s on-marked-down shutdown-sessions
server a 127.0.0.1:6432 check port 8008 check-ssl no-backup inter 1s fastinter 500ms downinter 1s rise 1 fall 5";
        assert_eq!(active.join("\n"), expected);
    }
}
