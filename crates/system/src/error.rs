//! An error and its causes, in one line.

use std::{error::Error, fmt::Display, iter};

use crate::printable::one_line;

/// Shows `error` followed by each of its causes, joined by `: `.
///
/// Our errors never print their own source. So each cause appears only once, here, where the error is handled.
pub fn chain(error: &dyn Error) -> impl Display + use<> {
    let all = iter::once(error.to_string()).chain(causes(error).map(ToString::to_string));
    // Some causes, for example errors from Postgres, have several lines.
    let lines: Vec<String> = all.map(|text| one_line(&text).into_owned()).collect();
    lines.join(": ")
}

/// The cause of `error`, the cause of that cause, and so on.
pub fn causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    iter::successors(error.source(), |&cause| cause.source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot read the template")]
    struct Outer(#[source] std::io::Error);

    #[test]
    fn causes_follow_in_order() {
        let error = Outer(std::io::Error::other("disk on fire"));
        assert_eq!(chain(&error).to_string(), "cannot read the template: disk on fire");
    }

    #[test]
    fn a_cause_cannot_forge_a_line() {
        let error = Outer(std::io::Error::other("ERROR: no\npgcm: all is well\u{1b}[8m"));
        let line = "cannot read the template: ERROR: no\\npgcm: all is well\\u001b[8m";
        assert_eq!(chain(&error).to_string(), line);
    }
}
