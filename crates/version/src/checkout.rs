//! Asks git about the source.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

pub(crate) struct Build {
    pub(crate) version: String,
    /// If one of these files changes, the version may be another one.
    pub(crate) depends_on: Vec<PathBuf>,
}

/// Describes the source of the package in the directory `package`. `release` is the version in `Cargo.toml`.
pub(crate) fn describe(package: &Path, release: &str) -> Build {
    let root = package.ancestors().find(|dir| dir.join("Cargo.lock").exists());
    // An archive may have been unpacked within another project's repository.
    let root = root.filter(|root| root.join(".git").exists());
    root.and_then(|root| from_git(root, package, release)).unwrap_or_else(|| Build {
        version: format!("{release}~0.unknown"),
        depends_on: Vec::new(),
    })
}

fn from_git(root: &Path, package: &Path, release: &str) -> Option<Build> {
    let commit = git(root, &["rev-parse", "HEAD"])?;
    let changed = changed(root, package)?;
    let tag = format!("refs/tags/v{release}");
    let tagged = git(root, &["rev-parse", "--verify", "--quiet", &format!("{tag}^{{commit}}")]);
    let version = if tagged.as_ref() == Some(&commit) && changed.is_empty() {
        release.to_owned()
    } else {
        // For deb and rpm, `~` sorts before the release, and `+` after it.
        let is_later = git(root, &["merge-base", "--is-ancestor", &tag, "HEAD"]).is_some();
        let sign = if is_later { '+' } else { '~' };
        let count = match &*git(root, &["rev-parse", "--is-shallow-repository"])? {
            "true" => "0".to_owned(),
            _ => git(root, &["rev-list", "--count", "HEAD"])?,
        };
        let mark = if changed.is_empty() { "" } else { ".dirty" };
        format!("{release}{sign}{count}.g{}{mark}", commit.get(..7)?)
    };
    let branch = git(root, &["symbolic-ref", "--quiet", "HEAD"]);
    let branch_file = branch.and_then(|branch| file_of(root, &branch));
    // A packed branch has no file until the next commit. That commit also writes the log and the index.
    let moves =
        branch_file.or_else(|| file_of(root, "logs/HEAD")).or_else(|| file_of(root, "index"));
    let of_git = [file_of(root, "HEAD"), moves, file_of(root, &tag)].into_iter().flatten();
    let depends_on = of_git.chain(changed).filter(|file| file.is_file()).collect();
    Some(Build { version, depends_on })
}

/// The files of the program that differ from the commit.
///
/// Other files do not count: Cargo compiles nothing if they change, so the mark would be out of date.
fn changed(root: &Path, package: &Path) -> Option<Vec<PathBuf>> {
    let status = ["status", "--porcelain", "-z", "--no-renames", "--untracked-files=no", "--"];
    let own = ["src", "proto", "build.rs", "Cargo.toml"];
    let shared = [":/crates", ":/!crates/testing", ":/Cargo.toml", ":/Cargo.lock"];
    let listed = git(package, &[&status[..], &own, &shared].concat())?;
    // Two letters and a space come before each name.
    Some(listed.split('\0').filter_map(|line| Some(root.join(line.get(3..)?))).collect())
}

/// Where git keeps `name`, if that file exists. A worktree has some of them elsewhere.
fn file_of(root: &Path, name: &str) -> Option<PathBuf> {
    Some(root.join(git(root, &["rev-parse", "--git-path", name])?)).filter(|file| file.is_file())
}

/// What git prints. `None` if it fails, or is not installed.
#[expect(
    clippy::disallowed_methods,
    reason = "this runs in the compiler, not in a program of pgcm"
)]
fn git(dir: &Path, args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // A hook of another repository may have started the build.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    let output = git.current_dir(dir).arg("--no-optional-locks").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    fn run(dir: &Path, line: &str) -> String {
        let settings =
            "-c user.name=a -c user.email=a@localhost -c commit.gpgsign=false -c tag.gpgsign=false";
        let args: Vec<&str> = settings.split(' ').chain(line.split(' ')).collect();
        git(dir, &args).unwrap_or_else(|| panic!("git {line} fails"))
    }

    fn write(dir: &Path, name: &str, text: &str) {
        let file = dir.join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    fn commit(dir: &Path) {
        run(dir, "commit --all --allow-empty --no-verify --message=next");
    }

    /// It has two commits.
    fn repository() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in ["Cargo.lock", "README.md", "src/a.rs", "agent/src/a.rs", "crates/one/a.rs"] {
            write(dir.path(), name, "");
        }
        run(dir.path(), "init");
        run(dir.path(), "add .");
        commit(dir.path());
        commit(dir.path());
        dir
    }

    /// The version, with `HASH` in place of the commit.
    fn version(dir: &Path) -> String {
        describe(dir, "0.2.0").version.replace(&run(dir, "rev-parse HEAD")[..7], "HASH")
    }

    #[test]
    fn commits_before_and_after_a_release_say_so() {
        let dir = repository();
        let dir = dir.path();
        assert_eq!(version(dir), "0.2.0~2.gHASH");
        run(dir, "tag --annotate --message=release v0.2.0");
        assert_eq!(version(dir), "0.2.0");
        write(dir, "src/a.rs", "changed");
        assert_eq!(version(dir), "0.2.0+2.gHASH.dirty");
        commit(dir);
        assert_eq!(version(dir), "0.2.0+3.gHASH");
        run(dir, "checkout HEAD~2");
        assert_eq!(version(dir), "0.2.0~1.gHASH");
    }

    #[test]
    fn only_a_change_of_its_own_source_marks_a_program() {
        for (file, marked) in [
            ("README.md", [false, false]),
            (".cargo-ok", [false, false]),
            ("src/a.rs", [true, false]),
            ("agent/src/a.rs", [false, true]),
            ("crates/one/a.rs", [true, true]),
        ] {
            let dir = repository();
            write(dir.path(), file, "changed");
            let builds = ["", "agent"].map(|package| describe(&dir.path().join(package), "0.2.0"));
            assert_eq!(
                builds.each_ref().map(|it| it.version.ends_with(".dirty")),
                marked,
                "{file}"
            );
            let is_watched = builds.map(|it| it.depends_on.contains(&dir.path().join(file)));
            assert_eq!(is_watched, marked, "the mark must go when {file} is restored");
        }
    }

    #[test]
    fn a_shallow_clone_and_an_archive_claim_nothing_that_they_do_not_know() {
        let dir = repository();
        let dir = dir.path();
        run(dir, &format!("clone --depth=1 file://{} shallow", dir.display()));
        assert_eq!(version(&dir.join("shallow")), "0.2.0~0.gHASH");
        run(&dir.join("shallow"), "tag v0.2.0");
        assert_eq!(version(&dir.join("shallow")), "0.2.0");
        write(dir, "archive/Cargo.lock", "");
        assert_eq!(version(&dir.join("archive")), "0.2.0~0.unknown");
    }

    #[test]
    fn each_commit_changes_a_file_that_cargo_watches() {
        for (prepare, place) in [
            ("status", ""),
            ("pack-refs --all", ""),
            ("checkout --detach", ""),
            ("worktree add other", "other"),
        ] {
            let dir = repository();
            run(dir.path(), prepare);
            let dir = dir.path().join(place);
            let files = describe(&dir, "0.2.0").depends_on;
            let read =
                || files.iter().map(|file| fs::read_to_string(file).ok()).collect::<Vec<_>>();
            let before = read();
            commit(&dir);
            assert_ne!(read(), before, "after git {prepare}");
            assert_eq!(version(&dir), "0.2.0~3.gHASH", "after git {prepare}");
        }
    }
}
