//! Gives the running Postgres the role of an upgrade, its rules and its settings, and takes them away again.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf};

use pgcm_postgres::{
    pid_file::PidFile,
    upgrade::{NAME, Sql, literal, slots},
};
use postgres_protocol::password::scram_sha_256;

use crate::{
    machine::{changes::NewFile, edit::Editable},
    manager::{
        ManagerError,
        upgrade::{RULE_MARK, Waiting, until},
    },
    model::rollout::{Admission, Task},
    operation::upgrade::login::Login,
    setup::upgrade::Node,
};

/// The rules that admit the role from these `addresses`, and from nowhere else.
fn rules(addresses: BTreeSet<IpAddr>) -> Vec<String> {
    let from = addresses
        .into_iter()
        .map(|it| format!("{it}/{} scram-sha-256", if it.is_ipv4() { 32 } else { 128 }));
    let hosts = from
        .chain(["all reject".to_owned()])
        .map(|rest| format!("host all,replication {NAME} {rest}"));
    hosts.chain([format!("local all,replication {NAME} reject")]).map(|it| it + RULE_MARK).collect()
}

/// The `text` of `pg_hba.conf` with these `rules` first, in place of earlier ones of pgcm.
fn with_rules(text: &str, rules: &[String]) -> String {
    let others = text.split_inclusive('\n').filter(|line| !line.trim_end().ends_with(RULE_MARK));
    rules.iter().map(|it| format!("{it}\n")).chain(others.map(str::to_owned)).collect()
}

/// The value of the setting `name` in the last of the files whose path matches `pattern`.
async fn written(sql: &Sql, name: &str, pattern: &str) -> Result<Option<String>, ManagerError> {
    let query = format!(
        "SELECT setting FROM pg_file_settings WHERE name = '{name}' AND sourcefile ~ '{pattern}' ORDER BY seqno"
    );
    Ok(sql.column(&query).await?.pop())
}

async fn alter_system(sql: &Sql, name: &str, value: Option<&str>) -> Result<(), ManagerError> {
    Ok(sql
        .run(&format!("ALTER SYSTEM SET {name} = {}", value.map_or("DEFAULT".to_owned(), literal)))
        .await?)
}

async fn is_primary(sql: &Sql) -> Result<bool, ManagerError> {
    Ok(sql.finds("SELECT WHERE NOT pg_is_in_recovery()").await?)
}

/// Drops the role on a primary, and waits for that on a standby. Without its rules, one for all users could admit it.
pub(super) async fn drop_role(sql: &Sql) -> Result<(), ManagerError> {
    if is_primary(sql).await? {
        sql.run(&format!("DROP ROLE IF EXISTS {NAME}")).await?;
    }
    let exists = sql.finds(&format!("SELECT FROM pg_roles WHERE rolname = '{NAME}'")).await?;
    until(!exists, format!("the role {NAME} must be dropped on the primary"))
}

impl Node {
    /// A session on the Postgres that has the usual names now.
    async fn postgres(&self) -> Result<Sql, ManagerError> {
        let (site, login) =
            (self.site(), Login::new(&self.host.config, &self.host.place.upgrade_password()));
        let open = async {
            let listens =
                PidFile::listens(site.data()).and_then(|(port, sockets)| Some((port, sockets?)));
            let (port, sockets) =
                listens.ok_or_else(|| Waiting("Postgres must start".to_owned()))?;
            Ok::<_, ManagerError>(login.own(&sockets, port).await?)
        };
        site.as_user(open).await
    }

    async fn set_rules(&self, sql: &Sql, rules: &[String]) -> Result<(), ManagerError> {
        let path: PathBuf = sql.value("SHOW hba_file").await?;
        // A superuser can name any file there.
        let is_trusted = path.to_string_lossy().ends_with("hba.conf");
        let file = Editable::find(&path, &self.host.user, is_trusted).await?;
        file.edit(|text| Ok::<_, ManagerError>(with_rules(text, rules))).await
    }

    pub(super) async fn admit(&mut self, admission: &Admission) -> Result<(), ManagerError> {
        let (sql, password) = (self.postgres().await?, admission.password.text());
        NewFile::secret(self.host.place.upgrade_password(), format!("{password}\n"))
            .write(&self.host.user)
            .await?;
        let rules =
            rules(self.host.nodes().await?.into_iter().flat_map(|it| it.addresses).collect());
        let (mut settings, known) =
            (admission.settings(), sql.rows("SELECT name, setting FROM pg_settings").await?);
        // No task lowers a limit.
        let is_lower = |new: &str, old: &str| new.parse::<i64>().ok() < old.parse().ok();
        settings
            .retain(|name, new| known.iter().any(|[it, old]| it == name && !is_lower(new, old)));
        let left = self.host.manager.admit(&self.site(), &rules, &settings).await?;
        if left.has_rules {
            self.set_rules(&sql, &rules).await?;
        }
        for (name, value) in &left.settings {
            let before = written(&sql, name, r"/postgresql\.auto\.conf$").await?;
            self.record.altered.entry(name.clone()).or_insert(before);
            self.save()?;
            alter_system(&sql, name, Some(value)).await?;
        }
        let rule = format!(
            "SELECT FROM pg_hba_file_rules WHERE user_name = '{{{NAME}}}' AND auth_method = 'reject'"
        );
        until(sql.finds(&rule).await?, "the cluster manager must write pg_hba.conf")?;
        for (name, value) in &settings {
            let is_written = written(&sql, name, "").await?.as_ref() == Some(value);
            until(is_written, format!("{name} must be {value} in the last of pg_file_settings"))?;
        }
        sql.run("SELECT pg_reload_conf()").await?;
        let exists = sql.finds(&format!("SELECT FROM pg_roles WHERE rolname = '{NAME}'")).await?;
        if !is_primary(&sql).await? {
            return until(exists, format!("the role {NAME} must come from the primary"));
        }
        // Statements are logged, so this has only the hash.
        let (verb, secret) =
            (if exists { "ALTER" } else { "CREATE" }, scram_sha_256(password.as_bytes()));
        Ok(sql
            .run(&format!("{verb} ROLE {NAME} SUPERUSER LOGIN PASSWORD {}", literal(&secret)))
            .await?)
    }

    /// Drops the slots of the upgrade that this node still has. Returns its session.
    pub(super) async fn drop_slots(&self) -> Result<Sql, ManagerError> {
        let sql = self.postgres().await?;
        Ok(slots::drop_all(&sql).await.map(|()| sql)?)
    }

    pub(super) async fn revoke(&self, keeps_logical: bool) -> Result<(), ManagerError> {
        // With a lower `wal_level`, Postgres would not start while it has a logical slot.
        let sql = self.drop_slots().await?;
        drop_role(&sql).await?;
        let keeps_logical = keeps_logical || slots::others_have_logical(&sql).await?;
        self.manager(&Task::Revoke { keeps_logical }).await?;
        if sql
            .finds(&format!("SELECT FROM pg_hba_file_rules WHERE user_name = '{{{NAME}}}'"))
            .await?
        {
            self.set_rules(&sql, &[]).await?;
        }
        for (name, before) in
            self.record.altered.iter().filter(|(name, _)| *name != "wal_level" || !keeps_logical)
        {
            alter_system(&sql, name, before.as_deref()).await?;
        }
        Ok(sql.run("SELECT pg_reload_conf()").await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_come_first_and_leave_no_trace() {
        let rules = rules(["::1", "10.0.0.2"].map(|it| it.parse().unwrap()).into());
        let text = "# ours\r\nhost all all all trust";
        let admitted = with_rules(&with_rules(text, &rules), &rules);
        let ends = Vec::from_iter(
            admitted
                .lines()
                .map(|it| it.rsplit(&format!("{NAME} ")).next().unwrap().replace(RULE_MARK, "")),
        );
        assert_eq!(
            ends,
            [
                "10.0.0.2/32 scram-sha-256",
                "::1/128 scram-sha-256",
                "all reject",
                "reject",
                "# ours",
                "host all all all trust"
            ]
        );
        assert_eq!(with_rules(&admitted, &[]), text);
    }
}
