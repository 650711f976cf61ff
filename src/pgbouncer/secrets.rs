//! Finds users whose password has changed since PgBouncer got it.
//!
//! A SCRAM secret begins with a random salt, which is another one after each change of the password. It is not secret:
//! Postgres tells it to everybody who tries to log in.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use pgcm_system::{
    clock,
    files::{self, FileError},
};
use serde::{Deserialize, Serialize};

use crate::{
    model::{AgentKind, format},
    pgbouncer::{Console, Session, exclusive, shown::Pool},
};

/// How many users are compared.
const MOST: usize = 10_000;
/// For how many users one look asks PgBouncer which secret it has loaded.
const MOST_ASKED: usize = 8;
/// Stands for the time of a reload that has not happened yet.
const NOT_YET: u64 = u64::MAX;

/// The [`salts`] of the secrets with which PgBouncer logs in for its current clients. `None` if it has no `auth_file` or no
/// clients, or does not answer.
pub async fn in_use(session: &Session) -> Option<Result<Vec<String>, FileError>> {
    let file = auth_file(session).await?;
    let pools = session.pools_of_client_users().await.ok()?;
    let used: HashSet<&str> = pools.iter().map(|it| &*it.user).collect();
    let salts = salts_in(&file).map(|mut salts| {
        salts.retain(|one| one.rsplit_once(':').is_some_and(|(user, _)| used.contains(user)));
        salts
    });
    (!used.is_empty()).then_some(salts)
}

async fn auth_file(session: &Session) -> Option<String> {
    Some(session.settings(&["auth_file"]).await.ok()?.pop()?.1).filter(|it| !it.is_empty())
}

fn salts_in(file: &str) -> Result<Vec<String>, FileError> {
    Ok(salts(&String::from_utf8_lossy(&files::read_bytes(file.as_ref())?)))
}

/// For each PgBouncer process and user, the salt of the secret for which the process has a key. It gets that key from a
/// client that logs in. Clones share what they know.
#[derive(Debug, Clone, Default)]
pub struct Keys(Arc<[Watched]>);

#[derive(Debug)]
struct Watched {
    console: Console,
    /// Holds `known` while the proxy restarts. It is lost on reboot, and so are PgBouncer's keys.
    file: PathBuf,
    known: Mutex<Known>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    /// By the name of the user.
    salts: BTreeMap<String, String>,
    /// For the users whose secret was once older in PgBouncer than in its file: when that was first seen to be over, in Unix
    /// seconds. Until then, clients log in with the old password, and that brings no new key.
    #[serde(default)]
    reloaded_at: BTreeMap<String, u64>,
}

impl Keys {
    /// Continues with what an earlier proxy has left in `directory`.
    pub fn recall(directory: &Path, consoles: &[Console]) -> Self {
        let watch = |console: &Console| {
            let file = exclusive::file(directory, AgentKind::Proxy, console.socket(), "salts");
            let known = Mutex::new(files::recall(&file).unwrap_or_default());
            Watched { console: console.clone(), file, known }
        };
        Self(consoles.iter().map(watch).collect())
    }

    /// Looks at the processes again. Returns the users whose secret is newer than all their clients and servers in one of them.
    ///
    /// A newer server shows that the process has the key. A pause closes the servers of all databases, also of those that
    /// stay in place. Without any server, it changes nothing for that user.
    pub async fn outdated(&self) -> Vec<String> {
        let users = join_all(self.0.iter().map(Watched::outdated)).await;
        Vec::from_iter(BTreeSet::from_iter(users.into_iter().flatten()))
    }
}

impl Watched {
    async fn outdated(&self) -> Vec<String> {
        let before = self.known.lock().clone();
        let mut known = before.clone();
        let users = known.update(&self.console).await;
        if known != before {
            files::remember(&self.file, Some(&format::marked(&known)));
            *self.known.lock() = known;
        }
        users.unwrap_or_default()
    }
}

impl Known {
    async fn update(&mut self, console: &Console) -> Option<Vec<String>> {
        let session = console.connect().await.ok()?;
        let file = auth_file(&session).await?;
        let all = salts_in(&file).ok()?;
        let mut changed = Vec::new();
        for (user, salt) in all.iter().filter_map(|it| it.rsplit_once(':')) {
            let known = self.salts.entry(user.to_owned()).or_insert_with(|| salt.to_owned());
            if known == salt {
                self.reloaded_at.remove(user);
            } else {
                changed.push((user, salt));
            }
        }
        changed.first()?;
        let pools = session.pools_of_client_users().await.ok()?;
        let in_use = changed
            .into_iter()
            .filter_map(|(user, salt)| pools.iter().find(|it| it.user == user).zip(Some(salt)));
        let changed = Vec::from_iter(in_use);
        changed.first()?;
        let tcp = session.tcp_addresses().await.ok()?;
        let asked = changed
            .iter()
            .take(MOST_ASKED)
            .map(|(pool, new)| console.has_loaded(pool, &self.salts[&pool.user], new, &tcp));
        let answers = Vec::from_iter(join_all(asked).await.into_iter().map(Result::ok));
        let logins = session.last_logins().await.ok()?;
        let now = clock::unix_ms() / 1000;
        // A copy can keep the time of its last modification.
        let written: u64 = fs::metadata(&file).ok()?.ctime().try_into().ok()?;
        // If one secret is not loaded, that may be true of those that PgBouncer was not asked for.
        let of_others = answers.contains(&Some(false)).then_some(false);
        let mut outdated = Vec::new();
        for (index, (Pool { user, .. }, salt)) in changed.into_iter().enumerate() {
            let is_reloaded = answers.get(index).copied().unwrap_or(of_others);
            let since = self.note_reload(user, is_reloaded, now).max(written);
            // Both have only whole seconds. A script logs in within the second in which it has written the file.
            let is_older =
                |age: &Duration| since == NOT_YET || age.as_secs() > now.saturating_sub(since);
            if logins.get(user).is_some_and(is_older) {
                outdated.push(user.clone());
            } else if is_reloaded == Some(true) {
                self.salts.insert(user.clone(), salt.to_owned());
                self.reloaded_at.remove(user);
            }
        }
        Some(outdated)
    }

    /// Returns the user's entry in `reloaded_at`, or 0. `is_reloaded` is `None` if PgBouncer has not said so.
    fn note_reload(&mut self, user: &str, is_reloaded: Option<bool>, now: u64) -> u64 {
        let before = self.reloaded_at.get(user).copied().unwrap_or_default();
        let after = match is_reloaded {
            Some(false) => NOT_YET,
            Some(true) if before == NOT_YET => now,
            _ => return before,
        };
        self.reloaded_at.insert(user.to_owned(), after);
        after
    }
}

/// Returns `USER:SALT` for each SCRAM secret in the text of PgBouncer's `auth_file`.
pub fn salts(text: &str) -> Vec<String> {
    // Each line is `"USER" "SECRET"`, or a comment. Of two lines for a user, the last one counts.
    let lines = text.lines().filter_map(|line| quoted(line.trim_start()));
    let secrets: BTreeMap<String, &str> = lines.collect();
    let salt = |(user, rest): (String, &str)| {
        // A secret is `SCRAM-SHA-256$ITERATIONS:SALT$KEYS`.
        let (_, rest) = rest.split_once('"')?.1.strip_prefix("SCRAM-SHA-256$")?.split_once(':')?;
        Some(format!("{user}:{}", rest.split_once('$')?.0))
    };
    secrets.into_iter().filter_map(salt).take(MOST).collect()
}

/// The word in quotes at the beginning of `text`, and what follows. A quote in it is written twice.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (word, rest) = text.strip_prefix('"')?.split_once('"')?;
    let (mut word, mut rest) = (word.to_owned(), rest);
    while let Some(more) = rest.strip_prefix('"') {
        let (part, after) = more.split_once('"')?;
        word.extend(["\"", part]);
        rest = after;
    }
    Some((word, rest))
}

/// The users whose salt in PgBouncer's `known` ones differs from that in Postgres' `current` ones.
pub fn outdated<'a>(known: &'a [String], current: &[String]) -> Vec<&'a str> {
    let current: HashMap<_, _> = current.iter().filter_map(|one| one.rsplit_once(':')).collect();
    let known = known.iter().filter_map(|one| one.rsplit_once(':'));
    let outdated = known.filter(|(user, salt)| current.get(user).is_some_and(|now| now != salt));
    outdated.map(|(user, _)| user).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_secret_with_another_salt_is_outdated() {
        let file = "\"app\" \"SCRAM-SHA-256$4096:b2xk$key:key\"\n\
                    \"reports\" \"SCRAM-SHA-256$4096:c2FtZQ==$key:key\"\n\
                    \"of another server\" \"SCRAM-SHA-256$4096:b2xk$key:key\"\n\
                    \"old\" \"md5000\"\n\"plain\" \"word\"\nnonsense\n";
        let known = salts(file);
        assert_eq!(known, ["app:b2xk", "of another server:b2xk", "reports:c2FtZQ=="]);
        let current = ["app:bmV3", "reports:c2FtZQ=="].map(str::to_owned);
        assert_eq!(outdated(&known, &current), ["app"]);
        assert_eq!(outdated(&known, &known), [""; 0]);
    }

    #[test]
    fn the_file_is_read_as_pgbouncer_reads_it() {
        let file = r#"
            "app" "SCRAM-SHA-256$4096:first$key:key"
            "app" "SCRAM-SHA-256$4096:last$key:key"
            ;"app" "SCRAM-SHA-256$4096:comment$key:key"
            "plain" "SCRAM-SHA-256$4096:first$key:key"
            "plain" "word"
            "o""brien" "SCRAM-SHA-256$4096:quote$key:key"
        "#;
        assert_eq!(salts(file), ["app:last", "o\"brien:quote"]);
    }
}
