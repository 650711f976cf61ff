//! What is wrong with the members of etcd, or soon will be.

use etcd_client::Client;
use futures_util::future::join_all;

use crate::{model::MASTER, store::Store};

/// A problem of one member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberProblem {
    Silent {
        why: String,
    },
    /// The alarm NOSPACE.
    Full,
    Corrupt,
    /// It will be full soon.
    Space {
        endpoint: String,
        used_mb: u64,
        quota_mb: u64,
    },
    /// It does not show its state to pgcm's user.
    Unchecked,
}

impl Store {
    /// Finds problems of all members. They are asked at the same time, up to twice.
    pub async fn problems(&self) -> Vec<MemberProblem> {
        let asked = (0..self.members.count()).map(|index| self.problems_of(index));
        let mut found = join_all(asked).await.concat();
        found.sort();
        // Every member reports the alarms of all.
        found.dedup();
        found
    }

    async fn problems_of(&self, index: usize) -> Vec<MemberProblem> {
        let key = self.full(MASTER);
        let request = |mut client: Client| {
            let key = key.clone();
            async move {
                // A member that is cut off from the others still answers the second question.
                client.get(key, None).await?;
                client.status().await
            }
        };
        let (endpoint, status) = match self.members.answer(index, request).await {
            Ok((endpoint, Some(status))) => (endpoint, status),
            Ok((_, None)) => return vec![MemberProblem::Unchecked],
            Err(why) => return vec![MemberProblem::Silent { why }],
        };
        let alarm = |name: &str| status.errors().iter().any(|error| error.contains(name));
        let mut found = Vec::new();
        if alarm("CORRUPT") {
            found.push(MemberProblem::Corrupt);
        }
        // Before 3.6, etcd does not report its quota.
        let quota = u64::try_from(status.db_size_quota()).ok().filter(|quota| *quota > 0);
        let quota = quota.unwrap_or(self.members.quota_bytes());
        let used = u64::try_from(status.db_size()).unwrap_or(0);
        if alarm("NOSPACE") {
            found.push(MemberProblem::Full);
        } else if used > quota / 4 * 3 {
            let endpoint = endpoint.to_owned();
            found.push(MemberProblem::Space {
                endpoint,
                used_mb: used >> 20,
                quota_mb: quota >> 20,
            });
        }
        found
    }
}
