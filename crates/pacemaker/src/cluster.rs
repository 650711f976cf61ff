//! Calls Pacemaker's own tools: `crm_mon` for the state, `cibadmin` for the constraint that moves the primary.

use std::{
    future,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use pgcm_system::{
    command::{Call, CommandError, Output, Processes, Run},
    error::chain,
};

use crate::{
    crm_mon::{CrmMonError, PacemakerView, Plan, parse},
    location::{self, Location, MoveRule},
    xml::{Element, XmlError},
};

#[derive(Debug, thiserror::Error)]
pub enum PacemakerError {
    #[error("cannot query Pacemaker")]
    Command(#[source] CommandError),
    #[error("`{program}` ended with status {status}: {reason}")]
    Exit { program: &'static str, status: i32, reason: String },
    #[error("cannot read the roles from Pacemaker's answer")]
    View(#[source] CrmMonError),
    #[error("cannot read Pacemaker's configuration")]
    Cib(#[source] XmlError),
    #[error("resource `{resource}` is not in a promotable clone, so it has no role to move")]
    NoClone { resource: String },
}

/// Pacemaker on this node, and the resource that runs Postgres.
#[derive(Debug)]
pub struct Pacemaker<R = Processes> {
    run: R,
    /// ID of the primitive, not of its clone.
    resource: String,
    /// Time limit for each call of a tool. After it the tool is killed.
    limit: Duration,
    /// Whether this Pacemaker understands only the older XML option. Remembered once known.
    legacy: AtomicBool,
}

/// The sections of `crm_mon` that [`Pacemaker::roles`] asks for.
const ROLES: &str = "--include=summary,nodes,resources,attributes,bans";
/// The status of a crm_mon that does not know the option. Status 1 does not show this, because it has many causes.
const USAGE: i32 = 64;
/// How long a controller may take to report its state. It answers at once or hangs.
const CONTROLLER: Duration = Duration::from_secs(2);
/// "No such object", in current versions and in Pacemaker 1.1.
const ABSENT: [i32; 2] = [105, 6];
/// The CIB rejects the change, usually because of its schema.
const SCHEMA: i32 = 78;

impl<R: Run> Pacemaker<R> {
    pub fn new(run: R, resource: String, limit: Duration) -> Self {
        Self { run, resource, limit, legacy: AtomicBool::new(false) }
    }

    /// ID of the primitive that runs Postgres.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// The cluster as Pacemaker on this node sees it now.
    ///
    /// # Errors
    /// [`PacemakerError`]. An error never means that there is no primary.
    pub async fn view(&self) -> Result<PacemakerView, PacemakerError> {
        self.view_of(&["--output-as=xml", "-1"]).await
    }

    /// Reads only what publishing and moving need: roles, nodes with their attributes, bans, and quorum. It leaves out
    /// the history of failures and fencing. This takes at most half the time of [`Self::view`], and even less while
    /// Pacemaker is busy.
    pub async fn roles(&self) -> Result<PacemakerView, PacemakerError> {
        self.view_of(&["--output-as=xml", "-1", "--exclude=all", ROLES]).await
    }

    async fn view_of(&self, modern: &[&str]) -> Result<PacemakerView, PacemakerError> {
        if self.legacy.load(Ordering::Relaxed) {
            return self.look(&["--as-xml", "-1"]).await;
        }
        let refused = match self.look(modern).await {
            Err(error @ PacemakerError::Exit { status: USAGE, .. }) => error,
            other => return other,
        };
        let view = self.look(&["--as-xml", "-1"]).await.map_err(|_| refused)?;
        self.legacy.store(true, Ordering::Relaxed);
        Ok(view)
    }

    async fn look(&self, args: &[&str]) -> Result<PacemakerView, PacemakerError> {
        let output = self.call("crm_mon", args).await?;
        // Check the status first. A failed crm_mon also prints well-formed XML.
        if !output.success() {
            let reason = match parse::refusal(&output.stdout) {
                Some(refusal) => refusal.to_string(),
                None => output.last_words().to_owned(),
            };
            return Err(PacemakerError::Exit { program: "crm_mon", status: output.status, reason });
        }
        PacemakerView::parse(&output.stdout, &self.resource).map_err(PacemakerError::View)
    }

    /// The current state of the controller on `node`, in Pacemaker's words, for example `S_IDLE`.
    ///
    /// `crm_mon` does not show this: it names the last DC until all nodes have joined a new one.
    pub async fn controller_state(&self, node: &str) -> Result<String, PacemakerError> {
        let args = ["--quiet", "--status", node];
        let call = Call::new("crmadmin", &args, self.limit.min(CONTROLLER));
        let output = self.run.run(call).await.map_err(PacemakerError::Command)?;
        Ok(succeeded("crmadmin", output)?.stdout.trim().to_owned())
    }

    /// The location constraints on the resource or its clone, which can move or ban it.
    pub async fn locations(&self, view: &PacemakerView) -> Result<Vec<Location>, PacemakerError> {
        Ok(self.locations_in(&self.query(&["--query", "--scope", "constraints"]).await?, view))
    }

    /// Like [`Self::locations`], from a `cib` that was read before.
    pub fn locations_in(&self, cib: &Element, view: &PacemakerView) -> Vec<Location> {
        let all = location::read(cib).into_iter();
        all.filter(|location| self.is_postgres(view, &location.resource)).collect()
    }

    /// Whether `id` is the resource that runs Postgres, or its clone.
    pub(crate) fn is_postgres(&self, view: &PacemakerView, id: &str) -> bool {
        id == self.resource || view.clone.as_deref() == Some(id)
    }

    /// Pacemaker's whole configuration and state.
    pub async fn cib(&self) -> Result<Element, PacemakerError> {
        self.query(&["--query"]).await
    }

    async fn query(&self, args: &[&str]) -> Result<Element, PacemakerError> {
        Element::parse(&self.tool("cibadmin", args).await?).map_err(PacemakerError::Cib)
    }

    /// What Pacemaker's scheduler would do if the cluster had this `cib`. This changes nothing.
    pub(crate) async fn simulate(&self, cib: &Element) -> Result<Plan, PacemakerError> {
        let args = ["--xml-pipe", "--simulate", "--output-as=xml"];
        let call = Call::new("crm_simulate", &args, self.limit);
        let input = future::ready((cib.xml(), self.limit));
        let output = self.run.run_fed(call, input).await.map_err(PacemakerError::Command)?;
        let output = succeeded("crm_simulate", output)?;
        Plan::parse(&output.stdout, &self.resource).map_err(PacemakerError::View)
    }

    /// Asks Pacemaker to move the promoted role to `target`.
    ///
    /// The constraint expires at `until` (RFC 3339), even if pgcm dies. It replaces an earlier one.
    pub async fn move_to(
        &self,
        view: &PacemakerView,
        target: &str,
        until: &str,
    ) -> Result<(), PacemakerError> {
        self.constrain(view, (location::move_id, "INFINITY"), target, until).await
    }

    /// Asks pgcm's resource agent to make the standby `target` synchronous. The constraint is too weak to move anything,
    /// and expires at `until` (RFC 3339).
    pub async fn prefer(
        &self,
        view: &PacemakerView,
        target: &str,
        until: &str,
    ) -> Result<(), PacemakerError> {
        self.constrain(view, (location::preference_id, "1"), target, until).await
    }

    /// Runs one of Pacemaker's tools, and returns what it has printed.
    pub async fn tool(
        &self,
        program: &'static str,
        args: &[&str],
    ) -> Result<String, PacemakerError> {
        Ok(succeeded(program, self.call(program, args).await?)?.stdout)
    }

    /// Keeps Postgres from running on `node` by the constraint `id`, at most until `until` (RFC 3339).
    pub async fn ban(
        &self,
        id: &str,
        clone: &str,
        node: &str,
        until: &str,
    ) -> Result<(), PacemakerError> {
        let rule = MoveRule { id, score: "-INFINITY", clone, role: "", target: node, until };
        succeeded("cibadmin", self.write(rule).await?).map(drop)
    }

    async fn write(&self, rule: MoveRule<'_>) -> Result<Output, PacemakerError> {
        let xml = rule.xml();
        let args = ["--modify", "--allow-create", "--scope", "constraints", "--xml-text", &xml];
        self.call("cibadmin", &args).await
    }

    async fn constrain(
        &self,
        view: &PacemakerView,
        (id_for, score): (fn(&str) -> String, &str),
        target: &str,
        until: &str,
    ) -> Result<(), PacemakerError> {
        let resource = self.resource.clone();
        let clone = view.clone.as_deref().ok_or(PacemakerError::NoClone { resource })?;
        let id = &id_for(clone);
        let first = view.promoted_role_name();
        // A CIB that an older version created keeps the schema and the role names of that version.
        let second = if first == "Promoted" { "Master" } else { "Promoted" };
        let rule = MoveRule { id, score, clone, role: first, target, until };
        let output = self.write(rule).await?;
        if output.status == SCHEMA && self.write(MoveRule { role: second, ..rule }).await?.success()
        {
            return Ok(());
        }
        succeeded("cibadmin", output).map(drop)
    }

    /// Removes the constraint `id`. Returns whether it existed.
    pub async fn forget(&self, id: &str) -> Result<bool, PacemakerError> {
        let xml = format!("<rsc_location id=\"{id}\"/>");
        let query = format!("//rsc_location[@id='{id}']");
        let deleted = async {
            self.tool("cibadmin", &["--query", "--xpath", &query]).await?;
            self.tool("cibadmin", &["--delete", "--scope", "constraints", "--xml-text", &xml]).await
        };
        match deleted.await {
            Err(PacemakerError::Exit { status, .. }) if ABSENT.contains(&status) => Ok(false),
            deleted => deleted.map(|_| true),
        }
    }

    async fn call(&self, program: &str, args: &[&str]) -> Result<Output, PacemakerError> {
        let call = Call::new(program, args, self.limit);
        self.run.run(call).await.map_err(PacemakerError::Command)
    }
}

/// The output of `program`, unless it has failed.
fn succeeded(program: &'static str, output: Output) -> Result<Output, PacemakerError> {
    output.or_error(|status, reason| PacemakerError::Exit { program, status, reason })
}

impl PacemakerError {
    /// The error and its causes, in one line.
    pub fn in_full(&self) -> String {
        chain(self).to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    const LEGACY: &str = include_str!("../../../tests/data/crm_mon/legacy/pgsql-trixie.xml");

    /// Answers from a table: the first row whose word is among the arguments.
    struct Table {
        rows: Vec<(&'static str, i32, &'static str)>,
        asked: Mutex<Vec<String>>,
    }

    impl Run for Table {
        async fn run(&self, call: Call) -> Result<Output, CommandError> {
            let line = format!("{} {}", call.program, call.args.join(" "));
            let found = self.rows.iter().find(|(word, ..)| line.contains(word));
            let &(_, status, stdout) = found.unwrap_or_else(|| panic!("nobody expected {line}"));
            self.asked.lock().unwrap().push(line);
            Ok(Output { status, stdout: stdout.to_owned(), stderr: String::new() })
        }
    }

    fn pacemaker(rows: Vec<(&'static str, i32, &'static str)>) -> Pacemaker<Table> {
        let table = Table { rows, asked: Mutex::default() };
        Pacemaker::new(table, "Postgresql".to_owned(), Duration::from_secs(1))
    }

    #[tokio::test]
    async fn an_old_crm_mon_is_asked_the_old_way_from_then_on() {
        let pacemaker = pacemaker(vec![("--output-as", 64, ""), ("--as-xml", 0, LEGACY)]);
        for _ in 0..2 {
            pacemaker.view().await.expect("a view");
        }
        let asked = pacemaker.run.asked.lock().unwrap().clone();
        let old = "crm_mon --as-xml -1";
        assert_eq!(asked, ["crm_mon --output-as=xml -1", old, old]);
    }

    #[tokio::test]
    async fn a_crm_mon_that_only_failed_is_not_taken_for_an_old_one() {
        let failed = pacemaker(vec![("--output-as", 1, ""), ("--as-xml", 0, LEGACY)]);
        let unknown = pacemaker(vec![("--output-as", 64, ""), ("--as-xml", 1, "")]);
        for (pacemaker, status) in [(failed, 1), (unknown, 64)] {
            let error = pacemaker.view().await.expect_err("no view");
            let words = format!("`crm_mon` ended with status {status}: ");
            assert!(error.to_string().starts_with(&words), "{error}");
            assert!(!pacemaker.legacy.load(Ordering::Relaxed), "{status}");
        }
    }

    #[tokio::test]
    async fn a_schema_that_knows_only_the_old_role_name_gets_it() {
        let rows = vec![("--as-xml", 0, LEGACY), ("role=\"Promoted\"", 78, ""), ("Master", 0, "")];
        let pacemaker = pacemaker(rows);
        pacemaker.legacy.store(true, Ordering::Relaxed);
        let view = pacemaker.view().await.expect("a view");
        pacemaker.move_to(&view, "pg02", "2026-11-20T21:00:00Z").await.expect("accepted");
    }

    #[tokio::test]
    async fn a_refusal_of_cibadmin_is_quoted() {
        let denied = "Call failed: Permission denied";
        let pacemaker = pacemaker(vec![("--as-xml", 0, LEGACY), ("cibadmin", 4, denied)]);
        pacemaker.legacy.store(true, Ordering::Relaxed);
        let view = pacemaker.view().await.expect("a view");
        let error = pacemaker.locations(&view).await.expect_err("denied");
        assert_eq!(
            error.to_string(),
            "`cibadmin` ended with status 4: Call failed: Permission denied"
        );
    }
}
