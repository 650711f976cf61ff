//! What a release of PgBouncer can do.

/// The first two numbers of a release, such as 1.24.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32);

impl Version {
    /// Reads the answer to `SHOW VERSION`. A number that is missing there counts as 0.
    pub fn parse(shown: &str) -> Self {
        let numbers = shown.split(|it: char| !it.is_ascii_digit());
        let mut numbers = numbers.filter_map(|it| it.parse().ok());
        Self(numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    /// Whether it has `KILL_CLIENT`, with which pgcm frees the clients of a dead machine.
    pub fn can_kill_clients(self) -> bool {
        self >= Self(1, 24)
    }
}
