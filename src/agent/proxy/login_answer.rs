//! Judges what the test logins of PgBouncer's clients have shown about a node. No IO.

use crate::{
    model::{Login, STRANGER},
    pgbouncer::login::Outcome,
};

/// Why clients cannot work with a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub why: String,
    /// Whether Postgres has refused a login. Otherwise PgBouncer got no connection.
    pub is_refusal: bool,
}

/// The result of one test of a node.
#[derive(Debug)]
pub(super) struct Answer {
    pub failure: Option<Failure>,
    has_worked: bool,
    /// Also true for a guessed login, which is no failure.
    is_any_refused: bool,
}

impl Answer {
    /// `outcomes` are those of `logins`. With `is_guess`, no client was connected, so their logins were guessed.
    pub(super) fn of(logins: &[Login], outcomes: &[Outcome], is_guess: bool) -> Self {
        let is_lookup = |login: &Login| login.user == STRANGER;
        let tried = || logins.iter().zip(outcomes);
        // `auth_query` may work in only some databases.
        let finds_users = tried().any(|(login, it)| is_lookup(login) && *it == Outcome::Works);
        let counted = || tried().filter(|(login, _)| !(finds_users && is_lookup(login)));
        let failures = counted().filter_map(|(login, outcome)| {
            let (why, is_refusal) = match outcome {
                Outcome::Unreachable(why) => (why, false),
                // A guessed user may have no business in this database.
                Outcome::Refused(why) if !is_guess || is_lookup(login) => (why, true),
                _ => return None,
            };
            Some(Failure { why: format!("{login}: {why}"), is_refusal })
        });
        Self {
            // A refusal is the harder one to disprove.
            failure: failures.min_by_key(|it| !it.is_refusal),
            has_worked: outcomes.contains(&Outcome::Works),
            is_any_refused: counted().any(|(_, it)| matches!(it, Outcome::Refused(_))),
        }
    }

    /// Whether an `earlier` failure of this node is over. A refused guess may be the very login that was refused then.
    pub(super) fn disproves(&self, earlier: &Failure) -> bool {
        self.failure.is_none() && self.has_worked && !(earlier.is_refusal && self.is_any_refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is an outcome: works, refused, unreachable, or full. A capital letter is that of a lookup.
    fn answer(letters: &str, is_guess: bool) -> Answer {
        let tried = letters.chars().map(|letter| {
            let user = if letter.is_uppercase() { STRANGER } else { "app" }.to_owned();
            let outcome = match letter.to_ascii_lowercase() {
                'w' => Outcome::Works,
                'r' => Outcome::Refused("no entry".to_owned()),
                'u' => Outcome::Unreachable("no route".to_owned()),
                _ => Outcome::Unknown("full".to_owned()),
            };
            (Login { database: "shop".to_owned(), user }, outcome)
        });
        let (logins, outcomes): (Vec<_>, Vec<_>) = tried.unzip();
        Answer::of(&logins, &outcomes, is_guess)
    }

    #[test]
    fn a_refusal_is_a_failure_unless_its_login_was_guessed() {
        for (letters, is_guess, is_refusal) in [
            ("ww", false, None),
            ("wr", false, Some(true)),
            ("wr", true, None),
            ("wu", true, Some(false)),
            ("ur", false, Some(true)),
            ("wR", true, Some(true)),
            ("wRW", false, None),
            ("f", false, None),
        ] {
            let failure = answer(letters, is_guess).failure;
            assert_eq!(failure.map(|it| it.is_refusal), is_refusal, "{letters} {is_guess}");
        }
    }

    #[test]
    fn a_login_that_works_ends_a_failure_but_no_refusal_that_may_last() {
        for (letters, ends_silence, ends_refusal) in [
            ("w", true, true),
            ("wRW", true, true),
            ("wr", true, false),
            ("r", false, false),
            ("f", false, false),
            ("wu", false, false),
        ] {
            let ends = |is_refusal| {
                answer(letters, true).disproves(&Failure { why: String::new(), is_refusal })
            };
            assert_eq!((ends(false), ends(true)), (ends_silence, ends_refusal), "{letters}");
        }
    }
}
