//! Takes the base backup that becomes the new cluster.
//!
//! The slots are older than the backup. So replication can begin exactly where the recovery of the backup has ended.

use std::convert::Infallible;

use pgcm_postgres::{
    lsn::Lsn,
    upgrade::{NAME, literal, slots},
};
use pgcm_system::files;
use tokio::time::sleep;

use crate::{
    model::{ClusterView, upgrade::Upgrade},
    operation::{
        driver::pipeline::StepError,
        upgrade::{Estimate, convert::Conversion, login::COMMAND, scratch::write},
    },
};

impl Conversion<'_> {
    /// The WAL position at which the base backup of an earlier run ends, if that can still be converted.
    pub(super) fn earlier_copy(&self, upgrade: &Upgrade) -> Option<Lsn> {
        let noted = files::read(&self.scratch.path("start")).ok()?;
        // `pg_upgrade` renames this file before it links the others.
        let is_whole = self.scratch.path("old/global/pg_control").exists();
        noted.strip_prefix(&upgrade.started_at).filter(|_| is_whole)?.trim().parse().ok()
    }

    /// Copies the old primary, and returns the position after the last record that the copy has.
    pub(super) async fn copy(
        &self,
        upgrade: &Upgrade,
        view: &ClusterView,
    ) -> Result<Lsn, StepError> {
        self.scratch.clear()?;
        let primary = self.upgrader.login.primary(view);
        (self.upgrader.tell)(&format!(
            "copying {} to {}",
            primary.name,
            self.scratch.work.display()
        ));
        let from = format!(
            "host={} port={} user={NAME} connect_timeout=10",
            primary.at.ip(),
            primary.at.port()
        );
        let args = ["-D", "old", "-d", &from, "-w", "-X", "stream", "-c", "fast", "--no-manifest"];
        tokio::select! {
            copied = self.scratch.run("old", "pg_basebackup", &args) => copied?,
            never = self.watch_copy(upgrade, view) => match never {},
        }
        write(&self.scratch.path("old/postgresql.conf"), &self.needed_settings())?;
        write(&self.scratch.path("old/postgresql.auto.conf"), "")?;
        write(&self.scratch.path("old/pg_hba.conf"), "local all all trust\n")?;
        (self.upgrader.tell)("recovering the copy");
        self.scratch.start("old").await?;
        let server = self.scratch.open(&self.upgrader.login.local.database).await?;
        let end: Lsn = server.value("SELECT pg_last_wal_replay_lsn()").await?;
        // Replication brings those that commit later.
        for [name, database] in server.rows("SELECT gid, database FROM pg_prepared_xacts").await? {
            self.scratch
                .open(&database)
                .await?
                .run(&format!("ROLLBACK PREPARED {}", literal(&name)))
                .await?;
        }
        self.scratch.stop("old").await?;
        write(&self.scratch.path("start"), &format!("{} {end}\n", upgrade.started_at))?;
        Ok(end)
    }

    /// Reports the base backup's progress, and advances the slots: the backup has all that is written while it copies.
    async fn watch_copy(&self, upgrade: &Upgrade, view: &ClusterView) -> Infallible {
        let progress = format!(
            "SELECT backup_streamed, backup_total, pg_current_wal_flush_lsn() FROM pg_stat_progress_basebackup
               JOIN pg_stat_activity USING (pid) WHERE usename = '{NAME}' AND phase = 'streaming database files'"
        );
        let (login, estimate) = (&self.upgrader.login, Estimate::new());
        let mut earlier = None;
        loop {
            sleep(Estimate::INTERVAL).await;
            let Ok([done, all, position]) = self.source.row(&progress).await else { continue };
            let [done, all] = [done, all].map(|it| it.parse().unwrap_or(0));
            (self.upgrader.tell)(&format!("copied {}", estimate.words(done, all)));
            // This one was read before the backup was seen at work just now.
            let Some(position) = std::mem::replace(&mut earlier, position.parse().ok()) else {
                continue;
            };
            for database in upgrade.names() {
                if let Ok(sql) = login.open(&login.primary(view), database, COMMAND).await {
                    let _ = slots::advance(&sql, Some(position)).await;
                }
            }
        }
    }
}
