//! The cluster property that switches fencing on and off.

const OLD: &str = "stonith-enabled";
const NEW: &str = "fencing-enabled";

/// The first version that knows the new name.
const RENAMED: [u32; 3] = [3, 0, 2];

/// The names that Pacemaker of this `version`, such as `3.0.2-1a2b3c`, reads. The first one that is set counts.
pub fn properties(version: &str) -> &'static [&'static str] {
    let numbers =
        version.split(|c: char| !c.is_ascii_digit()).map_while(|it| it.parse::<u32>().ok());
    if numbers.take(3).ge(RENAMED) { &[NEW, OLD] } else { &[OLD] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_name_comes_first_where_it_is_known() {
        for version in ["", "2.1.10-5693eaeee", "3.0.0-3.0.0", "3.0.1"] {
            assert_eq!(properties(version), [OLD], "{version}");
        }
        for version in ["3.0.2", "3.0.10-1.el10-abc", "3.1.0", "4.0.0"] {
            assert_eq!(properties(version), [NEW, OLD], "{version}");
        }
    }
}
