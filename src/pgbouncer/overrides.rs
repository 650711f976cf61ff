//! Settings of PgBouncer that pgcm replaces for a while, with SET. They outlast a RELOAD by pgcm, and a file tells the next
//! process what to restore.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use pgcm_system::files;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::pgbouncer::{Console, ConsoleError, LOGIN_RETRY, Session};

/// Seconds between two logins of a pool after a pause, if the first has failed. The template has the same.
const QUICK_RETRY: f64 = 0.2;

/// A setting that can cause client errors around a pause or a RELOAD.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setting {
    /// It ends a login that is slow because all pools log in at once.
    ServerConnectTimeout,
    /// It makes a database that is paused by name log in, and the pause ends that login.
    MinPoolSize,
    /// For this long, a pool whose last login has failed refuses queries and tries no other login.
    ServerLoginRetry,
    /// It lets a pool begin a login just before a RELOAD, which ends that login.
    MaxDbConnections,
}

impl Setting {
    fn name(self) -> &'static str {
        match self {
            Self::ServerConnectTimeout => "server_connect_timeout",
            Self::MinPoolSize => "min_pool_size",
            Self::ServerLoginRetry => LOGIN_RETRY,
            Self::MaxDbConnections => "max_db_connections",
        }
    }

    /// Whether the replacement is safer than PgBouncer's own value.
    fn gains(self, Replaced { own, value }: Replaced) -> bool {
        match self {
            // For these two, 0 means no limit.
            Self::ServerConnectTimeout => own != 0.0 && own < value,
            Self::MaxDbConnections => own == 0.0 || value < own,
            Self::MinPoolSize | Self::ServerLoginRetry => value < own,
        }
    }
}

/// The value of PgBouncer's files, and the one that pgcm has put in its place.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Replaced {
    own: f64,
    value: f64,
}

/// What is replaced in one PgBouncer process. The lock is held during the commands, so that these cannot overtake each other.
#[derive(Debug, Default)]
pub(super) struct Overrides {
    file: Option<PathBuf>,
    all: Mutex<All>,
}

type All = BTreeMap<Setting, Replaced>;

impl Overrides {
    pub(super) fn recall(file: PathBuf) -> Self {
        Self { all: Mutex::new(files::recall(&file).unwrap_or_default()), file: Some(file) }
    }

    fn remember(&self, all: &All) {
        if let Some(file) = &self.file {
            files::remember(file, Some(all).filter(|it| !it.is_empty()));
        }
    }
}

impl Session {
    /// Lets logins to Postgres take at least `limit`, also those that have begun. Returns the shorter limit that there was.
    pub async fn extend_logins(&self, limit: Duration) -> Result<Option<Duration>, ConsoleError> {
        let own = self.replace(Setting::ServerConnectTimeout, limit.as_secs_f64()).await?;
        Ok(own.and_then(|it| Duration::try_from_secs_f64(it).ok()))
    }

    /// Lets a pool whose last login has failed try the next one soon.
    pub async fn retry_logins_soon(&self) -> Result<(), ConsoleError> {
        self.replace(Setting::ServerLoginRetry, QUICK_RETRY).await.map(drop)
    }

    /// Keeps pools from logging in without a waiting client. A `min_pool_size` in the entry of a database stays.
    pub async fn drop_minimum(&self) -> Result<(), ConsoleError> {
        self.replace(Setting::MinPoolSize, 0.0).await.map(drop)
    }

    /// The `min_pool_size` of the databases that have none of their own.
    pub async fn minimum(&self) -> Result<u64, ConsoleError> {
        Ok(self.value(Setting::MinPoolSize).await?.unwrap_or(0.0) as u64)
    }

    /// Makes PgBouncer read its configuration again. Some versions report success for a file that they cannot use, so
    /// the caller must check the result.
    pub async fn reload(&self) -> Result<(), ConsoleError> {
        self.reload_keeping(&mut *self.overrides.all.lock().await).await
    }

    /// Like [`Self::reload`], but it first lets the logins of the databases that are `meant` end. Each may take up to `limit`.
    ///
    /// A look for a moment without a login is not enough: a pool that grows can begin one between that look and the RELOAD. So
    /// each database may then have only one connection. A pool that wants another one waits, and PgBouncer closes the idle
    /// connections of that database's other users. That must be brief, so it does not happen while a login hangs.
    pub async fn reload_between_logins(
        &self,
        meant: impl Fn(&str) -> bool,
        limit: Duration,
    ) -> Result<(), ConsoleError> {
        let mut all = self.overrides.all.lock().await;
        // The RELOAD is needed also if one of these fails.
        if self.present_logins_end(&meant, Instant::now() + limit).await.unwrap_or(false) {
            let _ = self.replace_in(&mut all, Setting::MaxDbConnections, 1.0).await;
            let _ = self.logins_end(|it| meant(&it.database), Instant::now() + limit).await;
        }
        let answer = self.reload_keeping(&mut all).await;
        // The RELOAD has done this, unless PgBouncer could not read its files. After an error `Console::restore` does it.
        if !matches!(answer, Err(ConsoleError::TimedOut { .. })) {
            let _ = self.restore_in(&mut all, Setting::MaxDbConnections).await;
        }
        answer
    }

    /// Sends RELOAD, and sets again what must outlast it.
    async fn reload_keeping(&self, all: &mut All) -> Result<(), ConsoleError> {
        self.await_handshakes().await;
        let before = all.clone();
        let lasts = |(setting, _): &(&Setting, _)| **setting != Setting::MaxDbConnections;
        let again = all.iter_mut().filter(lasts).map(|(setting, it)| async move {
            let own = tokio::join!(biased; self.value(*setting), self.set(*setting, it.value)).0;
            (it, own)
        });
        // All are sent at once, so that PgBouncer has no time to act on the values of its files.
        let (answer, owns) = tokio::join!(biased; self.run("RELOAD"), join_all(again));
        for (it, own) in owns.into_iter().filter(|_| answer.is_ok()) {
            it.own = own.ok().flatten().unwrap_or(it.own);
        }
        // Held clients would wait for the disk.
        if *all != before {
            self.overrides.remember(all);
        }
        answer.map(drop)
    }

    /// Gives `setting` this `value`, if that is safer. Then it returns the value that there was.
    async fn replace(&self, setting: Setting, value: f64) -> Result<Option<f64>, ConsoleError> {
        self.replace_in(&mut *self.overrides.all.lock().await, setting, value).await
    }

    async fn replace_in(
        &self,
        all: &mut All,
        setting: Setting,
        value: f64,
    ) -> Result<Option<f64>, ConsoleError> {
        let replaced = self.value(setting).await?.map(|own| Replaced { own, value });
        let Some(replaced) = replaced.filter(|it| setting.gains(*it)) else { return Ok(None) };
        all.insert(setting, replaced);
        self.overrides.remember(all);
        self.set(setting, value).await.map(|()| Some(replaced.own))
    }

    /// Gives PgBouncer its own value of `setting` back, unless it has got yet another one.
    async fn restore_in(&self, all: &mut All, setting: Setting) -> Result<(), ConsoleError> {
        let Some(&it) = all.get(&setting) else { return Ok(()) };
        // PgBouncer shows six digits.
        if self.value(setting).await?.is_some_and(|now| (now - it.value).abs() < 0.01) {
            self.set(setting, it.own).await?;
        }
        all.remove(&setting);
        self.overrides.remember(all);
        Ok(())
    }

    /// The value that `setting` has now.
    pub async fn value(&self, setting: Setting) -> Result<Option<f64>, ConsoleError> {
        Ok(self.settings(&[setting.name()]).await?.first().and_then(|(_, it)| it.parse().ok()))
    }

    async fn set(&self, setting: Setting, value: f64) -> Result<(), ConsoleError> {
        self.send("SET", &format!("SET {} = '{value}'", setting.name()), self.limit).await.map(drop)
    }
}

impl Console {
    /// Gives PgBouncer its own value back for each setting that is no longer `needed` in place of that value.
    pub async fn restore(&self, needed: impl Fn(Setting, f64) -> bool) -> Result<(), ConsoleError> {
        if self.overrides.all.lock().await.iter().all(|(setting, it)| needed(*setting, it.own)) {
            return Ok(());
        }
        let session = self.connect().await?;
        let mut all = self.overrides.all.lock().await;
        while let Some((&setting, _)) = all.iter().find(|(setting, it)| !needed(**setting, it.own))
        {
            session.restore_in(&mut all, setting).await?;
        }
        Ok(())
    }
}
