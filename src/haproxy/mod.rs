//! Reads the files of the HAProxy that runs on this machine, for the sections that ask nodes for their role.

pub(crate) mod change;
mod confd;
mod reroute;
mod timing;

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    time::Duration,
};

use pgcm_system::{
    address, files,
    root::is_place_of_root,
    running::{self, Running},
};

use crate::{
    haproxy::timing::Timing,
    model::invitation::{Front, Node},
};

const DIRECTORY: &str = "/etc/haproxy";
/// The pages that only the primary answers with 200.
const OF_PRIMARY: [&str; 5] = ["/", "/primary", "/master", "/leader", "/read-write"];
/// The pages that standbys answer with 200.
const OF_STANDBYS: &str = "/replica|/read-only|/sync|/synchronous|/async|/asynchronous|/quorum|/read-only-sync|/read-only-synchronous|/read-only-quorum";
/// The words with which a section begins.
const HEADERS: &str = "listen|frontend|backend|defaults|global|resolvers|peers|userlist|mailers|program|ring|cache|http-errors|log-forward";

/// A section with servers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Section {
    pub file: PathBuf,
    /// `listen` or `backend`.
    kind: String,
    pub name: String,
    /// Whether pgcm has changed it. All else describes it as it was before.
    pub is_rerouted: bool,
    /// Where its clients connect. No address stands for all.
    binds: Vec<(Option<IpAddr>, u16)>,
    /// The page that it asks the servers for, and whether that comes from the section `defaults`.
    page: Option<(String, bool)>,
    servers: Vec<Server>,
    /// The port for checks of servers that name none.
    check_port: Option<u16>,
    backend: Option<String>,
    /// Whether a server that fails its check loses its sessions.
    shuts_down_sessions: bool,
    timing: Timing,
    /// Whether the operator has chosen how often a failed connection goes to another server.
    has_redispatch: bool,
    /// Whether a hash chooses the server, and whether it chooses another one for the next attempt.
    is_hashed: bool,
    is_hash_consistent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Server {
    host: String,
    port: u16,
    check_port: Option<u16>,
}

/// Any user could start a program of that name, so only those of root count. Root also looks at the program, because a user
/// can give that name to one with the setuid bit.
fn of_root(name: &str) -> Vec<Running> {
    let is_genuine = |process: &Running| {
        let link = format!("/proc/{}/exe", process.pid);
        let Ok(program) = fs::read_link(&link) else { return !nix::unistd::geteuid().is_root() };
        program.file_name().is_some_and(|it| it.to_string_lossy().starts_with(name))
            && fs::metadata(&link).is_ok_and(|it| it.uid() == 0)
    };
    running::of(name).into_iter().filter(|it| it.uid == 0 && is_genuine(it)).collect()
}

/// The files and directories that the `process` reads.
fn places(process: &Running) -> impl Iterator<Item = PathBuf> {
    process.args.windows(2).filter(|it| it[0] == "-f").map(|it| process.path(&it[1]))
}

fn files_of(process: &Running) -> impl Iterator<Item = PathBuf> {
    places(process).flat_map(files_in)
}

fn files_in(place: PathBuf) -> impl Iterator<Item = PathBuf> {
    let inner = fs::read_dir(&place).into_iter().flatten().flatten().map(|it| it.path());
    let inner =
        BTreeSet::from_iter(inner.filter(|it| it.extension().is_some_and(|it| it == "cfg")));
    let files = inner.into_iter().chain([place]);
    // A change would replace a link, so it goes to the file behind it.
    files.map(|it| fs::canonicalize(&it).ok().filter(|real| is_place_of_root(real)).unwrap_or(it))
}

/// The sections of this machine's HAProxy. If none runs, those that pgcm has changed in its usual directory.
pub(crate) fn sections() -> Vec<Section> {
    let read = |path: PathBuf| {
        let text = String::from_utf8_lossy(&files::read_bytes(&path).ok()?).into_owned();
        Some((path, text))
    };
    let running =
        BTreeSet::from_iter(of_root("haproxy").iter().map(|it| Vec::from_iter(files_of(it))));
    let mut all = Vec::from_iter(
        running.iter().flat_map(|it| parse_all(it.iter().cloned().filter_map(read))),
    );
    if running.is_empty() {
        all = parse_all(
            files_in(DIRECTORY.into()).filter(|it| is_place_of_root(it)).filter_map(read),
        );
        all.retain(|it| it.is_rerouted);
    }
    let mut seen = BTreeSet::new();
    all.retain(|it| seen.insert((it.file.clone(), it.name.clone())));
    all
}

/// Those that send clients to one of these `ports` of the primary's node.
pub(crate) fn for_writers(ports: &[u16]) -> Vec<Section> {
    let mut all = sections();
    all.retain(|it| it.asks_for_primary() && it.servers.iter().any(|it| ports.contains(&it.port)));
    all
}

/// Those in which a new reader can hang when its standby stops, and those that pgcm has changed for that reason.
pub(crate) fn for_readers() -> Vec<Section> {
    let mut all = sections();
    all.retain(|it| it.can_strand_readers() || it.is_rerouted && !it.asks_for_primary());
    all
}

/// Those of the `sections` that have this machine among their servers, or one of these `nodes`. Another cluster may have
/// the same ports.
pub(crate) async fn of_cluster(sections: Vec<Section>, nodes: &[IpAddr]) -> Vec<Section> {
    let mut own = Vec::new();
    for section in sections {
        let hosts = section.hosts().into_iter().map(address::all_of);
        let addresses = futures_util::future::join_all(hosts).await.concat();
        let is_ours = |it: &IpAddr| nodes.contains(it) || address::is_own(*it).unwrap_or(false);
        own.extend(addresses.iter().any(is_ours).then_some(section));
    }
    own
}

fn words(line: &str) -> Vec<&str> {
    line.split('#').next().unwrap_or(line).split_whitespace().collect()
}

fn is_header(word: &str) -> bool {
    HEADERS.split('|').any(|it| it == word)
}

/// The sections in the `files` of one HAProxy, in the order in which it reads them. Defaults also count in later files.
fn parse_all(files: impl IntoIterator<Item = (PathBuf, String)>) -> Vec<Section> {
    let mut all: Vec<Section> = Vec::new();
    for (file, text) in files {
        let rerouted = reroute::changed_sections(&text);
        let text = rerouted.iter().fold(text, |text, name| reroute::restored(&text, name));
        for line in text.lines() {
            match &words(line)[..] {
                [kind, rest @ ..] if is_header(kind) => {
                    let name = rest.first().copied().unwrap_or_default().to_owned();
                    all.push(Section {
                        file: file.clone(),
                        kind: (*kind).to_owned(),
                        is_rerouted: rerouted.contains(&name),
                        name,
                        ..inherited(&all, kind, rest)
                    });
                }
                words => all.last_mut().into_iter().for_each(|it| it.take(words)),
            }
        }
    }
    for frontend in all.clone() {
        let is_its = |it: &&mut Section| Some(&it.name) == frontend.backend.as_ref();
        all.iter_mut().filter(is_its).for_each(|it| it.binds.extend(&frontend.binds));
    }
    all.retain(|it| !it.servers.is_empty());
    all
}

/// What a section of this `kind` has from the `earlier` ones. `rest` are the other words of its first line.
fn inherited(earlier: &[Section], kind: &str, rest: &[&str]) -> Section {
    let from = rest.windows(2).find(|it| it[0] == "from").map(|it| it[1]);
    let is_it = |it: &&Section| {
        it.kind == "defaults" && from.map_or(kind != "defaults", |name| it.name == name)
    };
    let mut defaults = earlier.iter().rfind(is_it).cloned().unwrap_or_default();
    let page = defaults.page.take().map(|(page, _)| (page, true));
    Section { page, backend: None, ..defaults }
}

impl Section {
    /// Takes note of a line.
    fn take(&mut self, words: &[&str]) {
        let after = |word: &str| words.windows(2).find(|it| it[0] == word).map(|it| it[1]);
        let port = after("port").and_then(|it| it.parse().ok());
        let place = |text: &str| {
            let (host, port) = text.rsplit_once(':')?;
            Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
        };
        self.shuts_down_sessions |= after("on-marked-down") == Some("shutdown-sessions");
        self.timing.take(words);
        match words {
            ["option", "redispatch", _, ..] | ["no", "option", "redispatch", ..] => {
                self.has_redispatch = true;
            }
            // In `defaults` it leaves the choice to pgcm's line. In the section it would come later, and win.
            ["option", "redispatch"] => self.has_redispatch = self.kind != "defaults",
            ["balance", how, ..] => {
                let others = ["roundrobin", "static-rr", "leastconn", "first", "random"];
                self.is_hashed = !others.iter().any(|it| how.starts_with(it));
            }
            ["hash-type", how, ..] => self.is_hash_consistent = *how == "consistent",
            ["bind", places, ..] => {
                let address =
                    |host: &str| host.parse().ok().filter(|it: &IpAddr| !it.is_unspecified());
                let places = places.split(',').filter_map(place);
                self.binds.extend(places.map(|(host, port)| (address(&host), port)));
            }
            ["option", "httpchk", rest @ ..] => {
                let page = rest.iter().find(|it| it.starts_with('/')).unwrap_or(&"/");
                self.page = Some(((*page).to_owned(), false));
            }
            ["option", "tcp-check" | "pgsql-check", ..] => self.page = None,
            ["http-check", "send", ..] => {
                self.page = after("uri").map(|it| (it.to_owned(), false)).or(self.page.take());
            }
            ["default-server", ..] => self.check_port = port.or(self.check_port),
            ["default_backend", name, ..] => self.backend = Some((*name).to_owned()),
            ["server", _, at, ..] => {
                let check_port = port.or(self.check_port);
                self.servers.extend(place(at).map(|(host, port)| Server {
                    host,
                    port,
                    check_port,
                }));
            }
            _ => {}
        }
    }

    /// Those of its servers.
    pub(crate) fn hosts(&self) -> BTreeSet<&str> {
        self.servers.iter().map(|it| &*it.host).collect()
    }

    /// Whether a server has the ports of Postgres and of the cluster manager on this `node`, and not that of a pooler.
    pub(crate) fn has_ports_of(&self, node: &Node) -> bool {
        self.servers.iter().any(|it| it.port == node.port && it.check_port == node.role_port)
    }

    /// Those at which it takes clients.
    pub(crate) fn ports(&self) -> Vec<u16> {
        self.binds.iter().map(|(_, port)| *port).collect()
    }

    /// Whether it asks its servers for any role.
    pub(crate) fn asks_for_role(&self) -> bool {
        self.page.is_some() && self.servers.iter().any(|it| it.check_port.is_some())
    }

    /// The page that tells it the role, without the parameters.
    fn role_page(&self) -> Option<&str> {
        self.page.as_ref().filter(|_| self.asks_for_role())?.0.split('?').next()
    }

    /// Whether it sends clients only to the primary's node.
    pub(crate) fn asks_for_primary(&self) -> bool {
        self.role_page().is_some_and(|page| OF_PRIMARY.contains(&page))
    }

    /// For how long it can send clients to a node that has lost its role.
    pub(crate) fn notices_within(&self) -> Duration {
        self.timing.until_down()
    }

    /// HAProxy waits a second before it connects again to a server that has refused. If `shutdown-sessions` comes in that
    /// second, a version before 3.2 gives up but does not close the client's connection. Returns whether that can
    /// happen here.
    fn can_strand_clients(&self) -> bool {
        self.shuts_down_sessions && self.timing.retries > 0
    }

    /// Whether that can happen to readers, and a redispatch would help.
    fn can_strand_readers(&self) -> bool {
        self.role_page().is_some_and(|page| OF_STANDBYS.split('|').any(|it| it == page))
            && self.can_strand_clients()
            && !self.has_redispatch
            && (!self.is_hashed || self.is_hash_consistent)
    }

    /// Where it takes clients for the primary of these `nodes`, if it runs at `own` addresses.
    pub(crate) async fn fronts(&self, nodes: &[Node], own: &[IpAddr]) -> Vec<Front> {
        for server in self.servers.iter().filter(|_| self.asks_for_primary()) {
            let addresses = address::all_of(&server.host).await;
            let is_it = |node: &&Node| {
                node.addresses.iter().any(|it| addresses.contains(it))
                    && (server.port == node.port || server.check_port == node.role_port)
            };
            let Some(node) = nodes.iter().find(is_it) else { continue };
            let pooler = Some(server.port).filter(|port| *port != node.port);
            let places = self.binds.iter().flat_map(|(bound, port)| {
                bound.iter().chain(own).map(|it| SocketAddr::new(*it, *port))
            });
            return places.map(|address| Front { address, pooler, is_floating: false }).collect();
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    pub(super) fn parse(file: &Path, text: &str) -> Vec<Section> {
        parse_all([(file.to_owned(), text.to_owned())])
    }

    pub(super) const FILE: &str = "\
defaults
    mode tcp
listen rw-main # writes
    bind 10.0.0.9:5000
    option httpchk OPTIONS /primary
    http-check expect status 200
    default-server inter 3s on-marked-down shutdown-sessions
server a 127.0.0.1:6432 check port 8008 check-ssl
listen ro
    bind *:5001
    option httpchk
    http-check send meth OPTIONS uri /replica?lag=1MB
    server a 127.0.0.1:6432 check port 8008
defaults
    option httpchk
    default-server port 8008
frontend in
    bind :5002,127.0.0.2:5003
    default_backend direct
backend direct
    server a 127.0.0.1:5432 check
";

    #[test]
    fn defaults_come_from_an_earlier_file_or_by_their_name() {
        let main =
            "defaults patient\nretries 10\ndefaults more from patient\ndefaults\nretries 5\n";
        let own = "listen a\nserver a a:1\nlisten b from more\nserver a a:1\ndefaults\nbackend c\nserver a a:1";
        let all = parse_all([main, own].map(|it| (PathBuf::new(), it.to_owned())));
        assert_eq!(Vec::from_iter(all.iter().map(|it| it.timing.retries)), [5, 10, 3]);
    }

    #[test]
    fn readers_can_hang_only_if_sessions_are_shut_down_between_retries_on_one_server() {
        let shutdown = "default-server on-marked-down shutdown-sessions";
        for (defaults, own, can_hang) in [
            ("", shutdown, true),
            (shutdown, "", true),
            (shutdown, "option httpchk /read-only", true),
            // Without a number, HAProxy still retries on the same server if no other is up.
            ("option redispatch", shutdown, true),
            ("retries 0", &*format!("retries 2\n{shutdown}"), true),
            ("balance source\nhash-type consistent", shutdown, true),
            // Each attempt would go to the same server, without a pause.
            ("balance source", shutdown, false),
            ("no option redispatch", shutdown, false),
            (shutdown, "option redispatch", false),
            ("", "", false),
            ("retries 0", shutdown, false),
            (shutdown, "option redispatch 2", false),
            (shutdown, "no option redispatch", false),
            (shutdown, "option httpchk /primary", false),
            (shutdown, "option httpchk /healthz", false),
        ] {
            let text = format!(
                "defaults\n{defaults}\nlisten ro\noption httpchk /replica?lag=1\n{own}\nserver a a:5432 check port 8008"
            );
            assert_eq!(parse(Path::new("file"), &text)[0].can_strand_readers(), can_hang, "{text}");
        }
    }

    #[tokio::test]
    async fn only_sections_for_the_primary_of_these_nodes_are_fronts() {
        let own: IpAddr = "127.0.0.1".parse().expect("an address");
        let node =
            Node { addresses: vec![own], port: 5432, role_port: Some(8008), ..Node::default() };
        let other = Node { port: 5433, role_port: Some(8009), ..node.clone() };
        let mut found = Vec::new();
        for section in parse(Path::new("file"), FILE) {
            assert_eq!(section.fronts(std::slice::from_ref(&other), &[own]).await, []);
            let fronts = section.fronts(std::slice::from_ref(&node), &[]).await;
            found.extend(fronts.iter().map(|it| (it.address.to_string(), it.pooler)));
        }
        assert_eq!(found, [("10.0.0.9:5000".into(), Some(6432)), ("127.0.0.2:5003".into(), None)]);
    }
}
