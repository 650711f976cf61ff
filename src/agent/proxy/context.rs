//! What a template knows about the cluster, now and after each node became the primary.

use std::{collections::BTreeSet, net::IpAddr};

use pgcm_postgres::standby::{self, Standby};
use serde::Serialize;

use crate::model::{ClusterView, DETACHED, DISCONNECTED, Primary};

/// The names that a template can use.
///
/// Values that change all the time (lag, time of observation) are missing on purpose: each change of a rendered file
/// causes a RELOAD. `readers` changes only if a standby lags too far or is silent, and when it is back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Context {
    /// The primary's address; `{{.Host}}` in older templates.
    host: String,
    /// The port of the primary's Postgres. Missing if etcd has no view that agrees with `/master`.
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    /// The primary. Missing if etcd has no view (`/cluster`) that agrees with `/master`.
    /// Each of its fields is part of the template variable `primary`.
    #[serde(skip_serializing_if = "Option::is_none")]
    primary: Option<Primary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    standbys: Option<Vec<StandbyVariable>>,
    /// The standbys that clients may read from. Empty without a usable view, so a pool can always be rendered.
    readers: Vec<StandbyVariable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    system_identifier: Option<String>,
    /// This node's standby or the primary, for a PgBouncer on a Postgres node. See [`LOCAL_OR_PRIMARY`].
    local_or_primary: Server,
    /// See [`ClusterView::usual_port`].
    #[serde(skip)]
    pub(super) usual_port: Option<u16>,
}

/// The variable for the standbys that clients may read from.
pub(super) const READERS: &str = "readers";

/// The variable for a PgBouncer that serves the Postgres of its own node. It is that server, or the primary while clients
/// are connected that came here to write.
pub const LOCAL_OR_PRIMARY: &str = "local_or_primary";

/// The template variable `local_or_primary`: where a Postgres listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Server {
    address: IpAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
}

/// An element of the template variables `standbys` and `readers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct StandbyVariable {
    name: String,
    address: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    state: String,
    sync_state: String,
}

impl Context {
    pub fn new(address: IpAddr, view: Option<&ClusterView>) -> Self {
        let usable = view.map(usable);
        let is_connected = |it: &&StandbyVariable| ![DISCONNECTED, DETACHED].contains(&&*it.state);
        let standbys =
            usable.as_ref().map(|all| all.iter().filter(is_connected).cloned().collect());
        let port = view.and_then(|view| view.ports.get(&view.primary.name).copied());
        let usual_port = port.and(view.and_then(|view| view.usual_port));
        let is_reader = |standby: &&StandbyVariable| {
            // A database of PgBouncer has one port for all its hosts.
            view.is_some_and(|view| view.readers.contains(&standby.name))
                && (usual_port.is_none() || standby.port == port)
        };
        Self {
            local_or_primary: Server { address, port },
            // A reader may be reconnecting to a primary that has restarted.
            readers: usable.iter().flatten().filter(is_reader).cloned().collect(),
            standbys,
            host: address.to_string(),
            port,
            usual_port,
            primary: view.map(|view| view.primary.clone()),
            system_identifier: view.map(|view| view.system_identifier.clone()),
        }
    }

    /// Makes `local_or_primary` the standby of this node, which has this `address` and `port`.
    pub fn on_standby(self, address: IpAddr, port: Option<u16>) -> Self {
        Self { local_or_primary: Server { address, port: port.or(self.port) }, ..self }
    }

    /// The primary's name and address, if they are known.
    pub fn primary(&self) -> Option<(&str, IpAddr)> {
        self.primary.as_ref().map(|primary| (&*primary.name, primary.address))
    }

    /// Whether clients may read from a standby.
    pub fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    /// The names of the standbys that clients may read from.
    pub(super) fn reader_names(&self) -> BTreeSet<String> {
        self.readers.iter().map(|it| it.name.clone()).collect()
    }

    /// This context without the readers whose address `is_left_out`.
    pub(super) fn without_readers(mut self, is_left_out: impl Fn(IpAddr) -> bool) -> Self {
        self.readers.retain(|it| !it.address.is_some_and(&is_left_out));
        self
    }

    /// The contexts of this cluster now, and right after each standby became the primary. Templates must work for all.
    ///
    /// If no standby with another address is known, an example cluster is added.
    pub fn possible(address: IpAddr, view: Option<&ClusterView>) -> Vec<Self> {
        let now = Self::new(address, view);
        let mut possible = now.clone().with_late_standbys();
        possible.extend(now.with_one_late_standby());
        possible.extend(view.into_iter().flat_map(Self::promoted));
        // Behind address translation, all nodes can seem to have the same address.
        if possible.iter().all(|context| context.host == possible[0].host) {
            possible.extend(Self::examples());
        }
        possible
    }

    /// An example cluster, and the same after its standby became the primary.
    pub fn examples() -> Vec<Self> {
        let view = example();
        let now = Self::new(view.primary.address, Some(&view));
        now.with_late_standbys().into_iter().chain(Self::promoted(&view)).collect()
    }

    /// This context, and a copy without readers, as if all standbys lagged, if that makes a difference.
    fn with_late_standbys(self) -> Vec<Self> {
        let late = self.has_readers().then(|| Self { readers: Vec::new(), ..self.clone() });
        std::iter::once(self).chain(late).collect()
    }

    /// The variants of this cluster in which one of several readers lags, and so is no reader.
    fn with_one_late_standby(&self) -> impl Iterator<Item = Self> {
        let late = self.readers.iter().filter(|_| self.readers.len() > 1);
        late.map(|late| {
            let others = self.readers.iter().filter(|reader| *reader != late);
            Self { readers: others.cloned().collect(), ..self.clone() }
        })
    }

    /// The clusters that `view` can become when one of its standbys is promoted.
    fn promoted(view: &ClusterView) -> impl Iterator<Item = Self> {
        let promoted = view.standbys.iter().filter_map(|standby| {
            let address = standby.address?;
            let timeline = view.primary.timeline + 1;
            let primary = Primary { name: standby.name.clone(), address, timeline };
            let others = view.standbys.iter().filter(|other| other.name != standby.name);
            let of = |standbys| {
                let view = ClusterView { primary: primary.clone(), standbys, ..view.clone() };
                Self::new(address, Some(&view))
            };
            // At first nobody streams from the new primary, and then the other standbys do.
            let mut seen = vec![of(Vec::new())];
            seen.extend(of(others.cloned().collect()).with_late_standbys());
            seen.dedup();
            Some(seen)
        });
        promoted.flatten()
    }
}

/// The standbys of `view` that templates may use: with an address, and with a name of their own.
fn usable(view: &ClusterView) -> Vec<StandbyVariable> {
    // Of several servers with one name, nobody knows which one is the node.
    let duplicates = standby::duplicates(&view.standbys);
    let unique = view.standbys.iter().filter(|standby| !duplicates.contains_key(&*standby.name));
    // The cluster manager may know only the host name of one that streams from another standby.
    let usable = unique.filter(|standby| standby.address.is_some());
    let follower = |standby: &Standby| StandbyVariable {
        name: standby.name.clone(),
        address: standby.address,
        port: view.ports.get(&standby.name).copied(),
        state: standby.state.clone(),
        sync_state: standby.sync_state.clone(),
    };
    usable.map(follower).collect()
}

/// The port of Postgres in example clusters. No template has it by itself, so it shows where one uses `port`.
pub(super) const EXAMPLE_PORT: u16 = 65432;

/// An example cluster of a primary and a standby. RFC 5737 reserves its addresses for examples.
fn example() -> ClusterView {
    let standby = Standby {
        name: "pg02".to_owned(),
        address: Some(IpAddr::from([192, 0, 2, 2])),
        state: "streaming".to_owned(),
        sync_state: "sync".to_owned(),
        replay_lag_bytes: 0,
    };
    let address = IpAddr::from([192, 0, 2, 1]);
    let primary = Primary { name: "pg01".to_owned(), address, timeline: 1 };
    let readers = vec![standby.name.clone()];
    let ports = [&primary.name, &standby.name].map(|name| (name.clone(), EXAMPLE_PORT)).into();
    ClusterView { readers, ports, ..ClusterView::new(primary, vec![standby]) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::proxy::{desired::tests::view, template::render};

    #[test]
    fn a_template_must_work_for_each_node_that_can_become_primary() {
        let view = view("10.0.0.1");
        let render_all = |source: &str| -> Vec<_> {
            let possible = Context::possible(view.primary.address, Some(&view));
            possible.iter().map(|context| render("t", source, context)).collect()
        };
        let hosts: Vec<_> =
            render_all("{{ host }} {{ primary.name }}").into_iter().flatten().collect();
        assert_eq!(hosts, ["10.0.0.1 pg01", "10.0.0.2 pg02"]);
        // The new primary has no standby at first.
        assert!(matches!(&render_all("{{ standbys[0].address }}")[..], [Ok(_), Err(_)]));
        assert_eq!(Context::possible(view.primary.address, None).len(), 4);
    }

    #[test]
    fn the_port_is_that_of_each_primary() {
        let mut view = view("10.0.0.1");
        view.ports = [("pg01".to_owned(), 5432), ("pg02".to_owned(), 5433)].into();
        let possible = Context::possible(view.primary.address, Some(&view));
        let source = "{{ port }}{% for it in standbys %} {{ it.port }}{% endfor %}";
        let texts = possible.iter().map(|context| render("t", source, context).expect("renders"));
        assert_eq!(texts.collect::<Vec<_>>(), ["5432 5433", "5433"]);
    }

    #[test]
    fn servers_that_share_a_name_get_no_clients() {
        let mut view = view("10.0.0.1");
        let address = Some(IpAddr::from([10, 0, 0, 99]));
        view.standbys.push(Standby { address, ..view.standbys[0].clone() });
        let context = Context::new(view.primary.address, Some(&view));
        assert_eq!(render("t", "{{ standbys | length }}", &context).as_deref(), Ok("0"));
    }

    #[test]
    fn the_shipped_pool_for_readers_works_with_any_number_of_them() {
        let mut view = view("10.0.0.1");
        let address = Some(IpAddr::from([10, 0, 0, 3]));
        view.standbys.push(Standby { name: "pg03".into(), address, ..view.standbys[0].clone() });
        let shipped = include_str!("../../../config/pgbouncer.ini.template");
        let hosts = |context: &Context| -> String {
            let text = render("t", shipped, context).expect("renders");
            let pool = text.lines().find_map(|line| line.strip_prefix("app_ro = host="));
            pool.expect("a pool").split_once(' ').expect("a port").0.to_owned()
        };
        assert_eq!(hosts(&Context::new(view.primary.address, None)), "10.0.0.1");
        view.readers = ["pg02", "pg03"].map(str::to_owned).to_vec();
        let possible = Context::possible(view.primary.address, Some(&view));
        // Each next primary has no readers at first, then the other standby, which may lag.
        let found: Vec<_> = possible.iter().map(hosts).collect();
        assert_eq!(found[..2], ["10.0.0.2,10.0.0.3", "10.0.0.1"]);
        assert_eq!(found[2..4], ["10.0.0.3", "10.0.0.2"]);
        assert_eq!(found[4..7], ["10.0.0.2", "10.0.0.3", "10.0.0.2"]);
        assert_eq!(found[7..], ["10.0.0.3", "10.0.0.2", "10.0.0.3"]);
    }

    #[test]
    fn a_reader_that_reconnects_is_no_connected_standby() {
        let mut view = view("10.0.0.1");
        DISCONNECTED.clone_into(&mut view.standbys[0].state);
        view.readers = vec!["pg02".to_owned()];
        let source = "{{ readers | join(',', attribute='address') }}/{{ standbys | length }}";
        let context = Context::new(view.primary.address, Some(&view));
        assert_eq!(render("t", source, &context).expect("renders"), "10.0.0.2/0");
    }

    #[test]
    fn a_standby_outside_the_cluster_prefers_the_synchronous_one_and_takes_the_primary_last() {
        let mut view = view("10.0.0.1");
        let other = |name: &str, address: &str, sync_state: &str| Standby {
            name: name.to_owned(),
            address: address.parse().ok(),
            sync_state: sync_state.to_owned(),
            ..view.standbys[0].clone()
        };
        let others = [other("pg00", "10.0.0.4", "async"), other("pg03", "10.0.0.3", "potential")];
        view.standbys.extend(others);
        let shipped = include_str!("../../../config/examples/upstream.conf.template");
        for (readers, expected) in [
            (&["pg00", "pg02", "pg03"][..], "10.0.0.2,10.0.0.3,10.0.0.4,10.0.0.1"),
            (&[], "10.0.0.1"),
        ] {
            view.readers = readers.iter().map(|&name| name.to_owned()).collect();
            let context = Context::new(view.primary.address, Some(&view));
            let text = render("t", shipped, &context).expect("renders");
            assert!(text.contains(&format!("'host={expected} port=5432 ")), "{text}");
        }
    }

    #[test]
    fn the_other_standbys_may_stream_from_the_next_primary_at_once() {
        let mut view = view("10.0.0.1");
        let other = Standby { name: "pg03".into(), ..view.standbys[0].clone() };
        view.standbys.push(other);
        let possible = Context::possible(view.primary.address, Some(&view));
        let source = "{{ primary.name }}:{% for s in standbys %} {{ s.name }}{% endfor %}";
        let texts = possible.iter().map(|context| render("t", source, context).expect("renders"));
        let expected = ["pg01: pg02 pg03", "pg02:", "pg02: pg03", "pg03:", "pg03: pg02"];
        assert_eq!(texts.collect::<Vec<_>>(), expected);
    }
}
