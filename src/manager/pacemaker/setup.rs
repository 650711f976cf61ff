//! Finds Postgres in the CIB, and adds and removes what pgcm needs there: an ACL and an alert.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use pgcm_pacemaker::{cluster::PacemakerError, node_name, xml::Element};
use pgcm_system::{address, command::Processes, running};

use crate::{
    config::Config,
    manager::{
        ClusterManager, ManagerError,
        pacemaker::{PacemakerManager, profile::Pacemaker, resource::options},
        setup::{Copy, Local, Setup, USER},
    },
    model::invitation::Node,
};

/// The description of what `pgcm init` has added. That of the role continues with the old value of `enable-acl`.
const OURS: &str = "added by pgcm init";
const ROLE: &str = "pgcm-supervise";
/// Pacemaker's tools are slow while a machine is busy, and no client waits for these.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn manager(config: &Config) -> PacemakerManager {
    let (node, resource) = (config.node.name.clone(), config.pacemaker.resource.clone());
    PacemakerManager {
        port: config.postgres.port,
        ..PacemakerManager::new(node, Processes, resource, LIMIT)
    }
}

pub(super) fn find<'a>(cib: &'a Element, name: &str, id: &str) -> Option<&'a Element> {
    cib.descendants().into_iter().find(|it| it.name == name && it.attribute("id") == id)
}

pub(super) fn property<'a>(cib: &'a Element, name: &str) -> Option<&'a str> {
    let mut all = cib.below(&["configuration", "crm_config", "cluster_property_set", "nvpair"]);
    all.find(|it| it.attribute("name") == name).map(|it| it.attribute("value"))
}

/// The clones and their primitives that run Postgres, with pgcm's agent, the stock one or PAF.
pub(super) fn resources(cib: &Element) -> Vec<(&Element, &Element)> {
    let clones =
        cib.descendants().into_iter().filter(|it| ["clone", "master"].contains(&&*it.name));
    let all = clones.flat_map(|clone| clone.descendants().into_iter().map(move |it| (clone, it)));
    all.filter(|(_, it)| {
        it.name == "primitive" && ["pgsql", "pgsqlms"].contains(&it.attribute("type"))
    })
    .collect()
}

/// The addresses that must be where `resource` is promoted.
fn floating(cib: &Element, resource: &str) -> Vec<IpAddr> {
    let clone = resources(cib).into_iter().find(|(_, it)| it.attribute("id") == resource);
    let Some((clone, _)) = clone else { return Vec::new() };
    let is_tied = |it: &&Element| {
        it.name == "rsc_colocation"
            && it.attribute("with-rsc") == clone.attribute("id")
            && ["Promoted", "Master"].contains(&it.attribute("with-rsc-role"))
            && !it.attribute("score").starts_with('-')
    };
    let tied = cib.descendants().into_iter().filter(is_tied).map(|it| it.attribute("rsc"));
    let tied = tied.filter_map(|id| find(cib, "primitive", id).or_else(|| find(cib, "group", id)));
    let parts = tied.flat_map(|it| std::iter::once(it).chain(it.all("primitive")));
    let values = parts.flat_map(|it| options(it, "instance_attributes"));
    values.filter(|(name, _)| *name == "ip").filter_map(|(_, ip)| ip.parse().ok()).collect()
}

impl PacemakerManager {
    /// The parameters of the resource on this node. Pacemaker says which, because rules may choose between values.
    pub(super) async fn parameters(
        &self,
        cib: &Element,
    ) -> Result<BTreeMap<String, String>, PacemakerError> {
        let (id, mut found) = (self.pacemaker.resource(), BTreeMap::new());
        let Some(resource) = find(cib, "primitive", id) else { return Ok(found) };
        let has_rules = resource.descendants().iter().any(|it| it.name == "rule");
        for (name, value) in options(resource, "instance_attributes") {
            let args = ["--resource", id, "--node", &self.node, "--get-parameter", name];
            let value = if has_rules {
                self.pacemaker.tool("crm_resource", &args).await?
            } else {
                value.into()
            };
            found.entry(name.to_owned()).or_insert(value.trim_end_matches('\n').to_owned());
        }
        found.retain(|_, value| !value.is_empty());
        Ok(found)
    }

    /// Adds `xml` to the section `scope`, which may be missing.
    pub(super) async fn add(&self, scope: &str, xml: &str) -> Result<(), PacemakerError> {
        let xml = format!("<configuration><{scope}>{xml}</{scope}></configuration>");
        let args = ["--modify", "--allow-create", "--scope", "configuration", "--xml-text", &xml];
        self.pacemaker.tool("cibadmin", &args).await.map(drop)
    }

    pub(super) async fn delete(&self, xpath: &str) -> Result<(), PacemakerError> {
        self.pacemaker.tool("cibadmin", &["--delete", "--xpath", xpath]).await.map(drop)
    }

    /// An empty `value` removes the property.
    pub(super) async fn set_property(&self, name: &str, value: &str) -> Result<(), PacemakerError> {
        let change = if value.is_empty() { &["--delete"][..] } else { &["--update", value] };
        let args = [&["--type", "crm_config", "--name", name], change].concat();
        self.pacemaker.tool("crm_attribute", &args).await.map(drop)
    }
}

#[tonic::async_trait]
impl Setup for Pacemaker {
    async fn locals(&self) -> Result<Vec<Local>, ManagerError> {
        if !running::of("pacemakerd").iter().any(|it| it.uid == 0) {
            return Ok(Vec::new());
        }
        let (host, mut usual) = (address::host_name()?, Config::default());
        usual.node.name = node_name::of(&host).unwrap_or(host);
        self.check_membership(&usual).await?;
        let cib = manager(&usual).pacemaker.cib().await?;
        let (all, mut locals) = (resources(&cib), Vec::new());
        for (_, resource) in &all {
            let (id, mut found) = (resource.attribute("id"), usual.clone());
            id.clone_into(&mut found.pacemaker.resource);
            let parameters = manager(&found).parameters(&cib).await?;
            // PAF's `pgdata` may have only the configuration.
            let data = parameters.get("datadir").or(parameters.get("pgdata"));
            let name = property(&cib, "cluster-name").unwrap_or("postgres");
            locals.push(Local {
                file: None,
                cluster: if all.len() == 1 { name.to_owned() } else { format!("{name}-{id}") },
                source: format!("Pacemaker (resource {id})"),
                unit: Some("pacemaker".to_owned()),
                data: data.map_or("/var/lib/pgsql/data", String::as_str).into(),
                found,
                without_store: Some("Pacemaker has no etcd".to_owned()),
            });
        }
        Ok(locals)
    }

    async fn nodes(&self, config: &Config) -> Result<Vec<Node>, ManagerError> {
        let seen = manager(config).observe().await?;
        let mut nodes = Vec::new();
        for member in &seen.members {
            let mut addresses = Vec::from_iter(member.address);
            addresses.extend(
                address::all_of(&member.name).await.into_iter().filter(|it| !it.is_loopback()),
            );
            nodes.push(Node {
                name: member.name.clone(),
                addresses,
                port: config.postgres.port,
                role_port: None,
                runs: member.runs_postgres,
                is_primary: seen.is_primary(&member.name),
            });
        }
        Ok(nodes)
    }

    async fn floating(&self, config: &Config) -> Vec<IpAddr> {
        let cib = manager(config).pacemaker.cib().await;
        cib.map(|cib| floating(&cib, &config.pacemaker.resource)).unwrap_or_default()
    }

    fn changes(&self) -> &'static [&'static str] {
        &[
            "let the user postgres change only constraints in Pacemaker; other users in the group haclient then need a \
             role too",
            "add an alert to Pacemaker, once all nodes have joined",
        ]
    }

    async fn enter(&self, config: &Config, have_all_joined: bool) -> Result<(), ManagerError> {
        let manager = manager(config);
        let cib = manager.pacemaker.cib().await?;
        if find(&cib, "acl_role", ROLE).is_none() {
            let before =
                property(&cib, "enable-acl").filter(|it| it.chars().all(char::is_alphanumeric));
            let before = before.unwrap_or_default();
            let xml = format!(
                r#"<acl_role id="{ROLE}" description="{OURS} {before}">
                     <acl_permission id="{ROLE}-read" kind="read" xpath="/cib"/>
                     <acl_permission id="{ROLE}-write" kind="write" xpath="//constraints"/>
                   </acl_role>
                   <acl_target id="{USER}"><role id="{ROLE}"/></acl_target>"#
            );
            manager.add("acls", &xml).await?;
            manager.set_property("enable-acl", "true").await?;
        }
        if have_all_joined && find(&cib, "alert", "pgcm").is_none() {
            // pgcm's own agent announces a promotion without a new process.
            let is_ours = resources(&cib).iter().all(|(_, it)| it.attribute("provider") == "pgcm");
            let resources = if is_ours { "" } else { "<select_resources/>" };
            let xml = format!(
                r#"<alert id="pgcm" path="/usr/share/pgcm/alert" description="{OURS}">
                     <select><select_nodes/><select_fencing/>{resources}</select>
                     <meta_attributes id="pgcm-meta"><nvpair id="pgcm-timeout" name="timeout" value="5s"/></meta_attributes>
                   </alert>"#
            );
            manager.add("alerts", &xml).await?;
        }
        Ok(())
    }

    async fn leave(&self, config: &Config, is_last: bool) -> Result<(), ManagerError> {
        if !is_last {
            return Ok(());
        }
        let manager = manager(config);
        manager.capabilities().moves()?.withdraw_move().await?;
        let cib = manager.pacemaker.cib().await?;
        // The supervise of another resource still needs them.
        if running::of("pgcm").iter().any(|it| it.args.iter().any(|it| it == "supervise")) {
            return Ok(());
        }
        let ours = |name, id| find(&cib, name, id)?.attribute("description").strip_prefix(OURS);
        if ours("alert", "pgcm").is_some() {
            manager.delete("//alert[@id='pgcm']").await?;
        }
        if let Some(before) = ours("acl_role", ROLE) {
            manager.set_property("enable-acl", before.trim()).await?;
            let target = format!("//acl_target[@id='{USER}']");
            match find(&cib, "acl_target", USER).map(|it| it.children.len()) {
                Some(1) => manager.delete(&target).await?,
                Some(_) => manager.delete(&format!("{target}/role[@id='{ROLE}']")).await?,
                None => {}
            }
            manager.delete(&format!("//acl_role[@id='{ROLE}']")).await?;
        }
        Ok(())
    }

    async fn check_membership(&self, config: &Config) -> Result<(), ManagerError> {
        Ok(manager(config).refuse_loopback().await?)
    }

    async fn copy(&self, config: &Config) -> Result<Copy, ManagerError> {
        let node = &config.node.name;
        let commands = manager(config).copy_commands().await?;
        let mut steps = vec![format!("stop Postgres on {node}, by a constraint that expires")];
        steps.extend(commands.lines.iter().map(|line| format!("run: {line}")));
        steps.push("let Pacemaker start it again".to_owned());
        Ok(Copy { steps, deletes: commands.delete })
    }

    async fn rebuild(
        &self,
        config: &Config,
        may_delete: bool,
        limit: Duration,
    ) -> Result<(), ManagerError> {
        manager(config).rebuild(may_delete, limit).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_are_tied_to_the_primary_float_with_it() {
        let address = |id: &str, ip: &str| {
            format!(
                r#"<primitive id="{id}"><instance_attributes><nvpair name="ip" value="{ip}"/></instance_attributes></primitive>"#
            )
        };
        let tie = |id: &str, role: &str, score: &str| {
            format!(
                r#"<rsc_colocation rsc="{id}" with-rsc="ms" with-rsc-role="{role}" score="{score}"/>"#
            )
        };
        let parts = [
            r#"<master id="ms"><primitive id="db" type="pgsqlms"/></master>"#.to_owned(),
            format!(r#"<group id="both">{}</group>"#, address("a", "10.0.0.1")),
            address("reads", "10.0.0.2"),
            tie("both", "Master", "INFINITY"),
            tie("reads", "Unpromoted", "100"),
            tie("reads", "Promoted", "-100"),
        ];
        let cib = Element::parse(&format!("<cib>{}</cib>", parts.concat())).expect("XML");
        assert_eq!(floating(&cib, "db"), [IpAddr::from([10, 0, 0, 1])]);
    }
}
