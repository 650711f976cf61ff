//! Finds out which build of pgcm is being compiled. `CONTRIBUTING.md` lists the forms of the version.
//!
//! This is a macro, and not a build script, because Cargo compiles a whole package again after its build script has
//! run. With a macro, a commit costs only the program that calls it, and not the library.

mod checkout;

use std::{env, fmt::Write as _, path::Path};

use proc_macro::TokenStream;

use crate::checkout::{Build, describe};

/// Expands to the version of this build as a `&'static str`: one word that deb and rpm accept.
///
/// `PGCM_BUILD` in the environment replaces it.
#[proc_macro]
pub fn of_this_build(_: TokenStream) -> TokenStream {
    let variable = |name| env::var(name).unwrap_or_default();
    let build = match variable("PGCM_BUILD") {
        given if given.is_empty() => {
            describe(Path::new(&variable("CARGO_MANIFEST_DIR")), env!("CARGO_PKG_VERSION"))
        }
        given => Build { version: given, depends_on: Vec::new() },
    };
    code(&build).parse().expect("the code is an expression")
}

fn code(Build { version, depends_on }: &Build) -> String {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ".+~".contains(letter);
    if !version.starts_with(|first: char| first.is_ascii_digit())
        || !version.chars().all(is_allowed)
    {
        let words = format!(
            "`{version}` cannot be the version of a package; set PGCM_BUILD to a word that begins with a digit and \
             has only letters, digits and . + ~"
        );
        return format!("compile_error!({words:?})");
    }
    // The compiler tells Cargo which variables and files it has read. Nothing of them gets into the program.
    let mut read = "const _: Option<&str> = option_env!(\"PGCM_BUILD\");".to_owned();
    for file in depends_on.iter().filter_map(|file| file.to_str()) {
        let _ = write!(read, "const _: &[u8] = include_bytes!({file:?});");
    }
    format!("{{ {read} {version:?} }}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_that_no_package_can_have_does_not_compile() {
        for (version, compiles) in [
            ("0.2.0", true),
            ("0.2.0+acme.1", true),
            ("v0.2.0", false),
            ("0.2 beta", false),
            ("0.2-1", false),
        ] {
            let code = code(&Build { version: version.to_owned(), depends_on: Vec::new() });
            assert_eq!(!code.starts_with("compile_error!"), compiles, "{code}");
        }
    }
}
