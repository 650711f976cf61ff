//! A CIB in a file, and replacements for Pacemaker's tools that work on it.

use std::fs;

use nix::fcntl::Flock;

use super::{
    cluster::{Cluster, chmod, command, run, text},
    template::lock,
};

/// Without a schema, each call of a tool needs half of the time.
const CIB: &str = r#"<cib crm_feature_set="3.0.14" validate-with="none" epoch="1"
 num_updates="0" admin_epoch="0"><configuration><crm_config/><nodes><node id="1" uname="pg01"/>
<node id="2" uname="pg02"/><node id="3" uname="pg03"/></nodes><resources><clone id="PostgresqlClone">
<primitive id="Postgresql" class="ocf" provider="pgcm" type="pgsql"/></clone></resources><constraints/>
</configuration><status>
<node_state id="1" uname="pg01" in_ccm="true" crmd="online" join="member" expected="member"/>
<node_state id="2" uname="pg02" in_ccm="true" crmd="online" join="member" expected="member"/>
<node_state id="3" uname="pg03" in_ccm="true" crmd="online" join="member" expected="member"/>
</status></cib>"#;

impl Cluster {
    /// Creates a CIB of three nodes that are all online, and the tools.
    pub(crate) fn write_cib(&self) {
        for (name, text) in [
            ("cibadmin", include_str!("stand-ins/cibadmin")),
            ("crm_attribute", include_str!("stand-ins/crm_attribute")),
            ("attrd_updater", include_str!("stand-ins/attrd_updater")),
            ("crmadmin", include_str!("stand-ins/crmadmin")),
            ("crm_node", include_str!("stand-ins/crm_node")),
        ] {
            let path = self.path("bin").join(name);
            fs::create_dir_all(self.path("bin")).expect("created");
            fs::write(&path, text).expect("written");
            chmod(&path, 0o755);
        }
        fs::write(self.path("cib.xml"), CIB).expect("written");
    }

    /// The value of a node attribute, transient or permanent.
    pub(crate) fn attribute(&self, node: &str, name: &str) -> Option<String> {
        let id = node.trim_start_matches("pg0");
        let cib = fs::read_to_string(self.path("cib.xml")).expect("a CIB");
        [format!("id=\"status-{id}-{name}\""), format!("id=\"nodes-{id}-{name}\"")].iter().find_map(
            |id| {
                let (_, after) = cib.split_once(id.as_str())?;
                let (_, value) = after.split_once("value=\"")?;
                value.split_once('"').map(|(value, _)| value.to_owned())
            },
        )
    }

    /// The same, or an empty text.
    pub(crate) fn value(&self, node: &str, name: &str) -> String {
        self.attribute(node, name).unwrap_or_default()
    }

    /// Makes all of Pacemaker's tools wait until the result is dropped. Their calls are recorded before.
    pub(crate) fn hold_tools(&self) -> Flock<fs::File> {
        lock(&self.path("lock"))
    }

    /// Sets a transient attribute, as another node would.
    pub(crate) fn set_attribute(&self, node: &str, name: &str, value: &str) {
        let mut set = command(&text(&self.path("bin").join("attrd_updater")));
        set.env("PGCM_TEST_DIR", self.path(""))
            .env("PGCM_TEST_WITNESS", "/dev/null")
            .env("CIB_file", self.path("cib.xml"))
            .args(["--name", name, &format!("--update={value}"), "--node", node]);
        run(set);
    }

    /// Runs a real tool of Pacemaker, not its replacement, on the CIB.
    #[track_caller]
    fn run_tool(&self, name: &str, args: &[&str]) {
        let mut tool = command(&format!("/usr/sbin/{name}"));
        tool.env("CIB_file", self.path("cib.xml")).args(args);
        run(tool);
    }

    /// Sets a permanent attribute.
    pub(crate) fn set_permanent(&self, node: &str, name: &str, value: &str) {
        let args = ["--node", node, "--name", name, "--update", value, "--lifetime", "forever"];
        self.run_tool("crm_attribute", &args);
    }

    /// Switches the cluster's maintenance mode on or off.
    pub(crate) fn maintain(&self, is_on: bool) {
        self.set_property("maintenance-mode", &is_on.to_string());
    }

    /// Sets a property of the cluster, and archives the CIB before that as Pacemaker's daemon does.
    pub(crate) fn set_property(&self, name: &str, value: &str) {
        let mut files = (0..100).map(|number| self.path(&format!("cib-{number}.raw")));
        let file = files.find(|file| !file.exists()).expect("a free number");
        fs::copy(self.path("cib.xml"), file).expect("copied");
        self.run_tool("crm_attribute", &["--name", name, "--update", value]);
    }

    /// Bans a node from the promoted role, as an operator does.
    pub(crate) fn ban(&self, node: &str) {
        self.constrain("of", node, "-INFINITY");
    }

    /// Prefers a node for the promoted role, as an operator does.
    pub(crate) fn prefer(&self, node: &str) {
        self.constrain("of", node, "10");
    }

    /// Asks Pacemaker to move the primary to a node, as pgcm does.
    pub(crate) fn move_to(&self, node: &str) {
        self.constrain("of", node, "INFINITY");
    }

    /// The same, as `crm_resource --move` does.
    pub(crate) fn move_by_hand(&self, node: &str) {
        self.constrain("cli-prefer", node, "INFINITY");
    }

    fn constrain(&self, prefix: &str, node: &str, score: &str) {
        let constraint = format!(
            "<rsc_location id='{prefix}-{node}' rsc='Postgresql' role='Master' node='{node}' score='{score}'/>"
        );
        let args =
            ["--modify", "--allow-create", "--scope", "constraints", "--xml-text", &constraint];
        self.run_tool("cibadmin", &args);
    }

    /// Removes a node from the cluster for good.
    pub(crate) fn remove_node(&self, node: &str) {
        for xpath in [format!("//node[@uname='{node}']"), format!("//node_state[@uname='{node}']")]
        {
            self.run_tool("cibadmin", &["--delete", "--force", "--xpath", &xpath]);
        }
    }

    /// Lets a node leave the membership. `expected` is `member` if it was lost and not fenced yet, else
    /// `down`.
    pub(crate) fn leaves(&self, node: &str, expected: &str) {
        self.set_state(
            node,
            &format!("in_ccm='false' crmd='offline' join='down' expected='{expected}'"),
        );
    }

    /// Undoes [`Self::leaves`].
    pub(crate) fn joins(&self, node: &str) {
        self.set_state(node, "in_ccm='true' crmd='online' join='member' expected='member'");
    }

    fn set_state(&self, node: &str, state: &str) {
        let id = node.trim_start_matches("pg0");
        let state = format!("<node_state id='{id}' uname='{node}' {state}/>");
        self.run_tool("cibadmin", &["--modify", "--scope", "status", "--xml-text", &state]);
    }

    /// Deletes everything that is lost when a node leaves the cluster, as a power loss of all nodes does.
    pub(crate) fn forget_transient_attributes(&self) {
        let _ = fs::remove_dir_all(self.path("known-attributes"));
        self.lose_transient_attributes();
    }

    /// Deletes them only in the CIB, as the death of a controller does. The attribute daemon still has them.
    pub(crate) fn lose_transient_attributes(&self) {
        let path = self.path("cib.xml");
        let mut cib = fs::read_to_string(&path).expect("a CIB");
        let (open, close) = ("<transient_attributes", "</transient_attributes>");
        while let Some((before, rest)) = cib.split_once(open) {
            let (_, after) = rest.split_once(close).expect("closed");
            cib = format!("{before}{after}");
        }
        // The digest of the old text would not match any more.
        fs::write(&path, cib).expect("written");
        let _ = fs::remove_file(path.with_extension("xml.sig"));
    }

    /// The recorded calls of Pacemaker's tools since the last [`Self::forget_calls`].
    pub(crate) fn calls(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("calls")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    pub(crate) fn forget_calls(&self) {
        let _ = fs::remove_file(self.path("calls"));
    }
}
