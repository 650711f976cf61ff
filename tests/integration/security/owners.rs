//! `init`, `join` and `leave` run as root, and the user `postgres` cannot lead them to a file of root.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink},
    path::{Path, PathBuf},
};

use pgcm::setup::{error::SetupError, owners::loans};
use pgcm_system::{
    command::{Call, Processes, Run},
    files::{self, FileError, Owner},
    ownership::{change_at, give_back},
    user::Identity,
};
use pgcm_testing::hang_limit;

/// Like `/etc`, with a directory of root, and one of `postgres` that has root's `bouncer/pools.ini`.
struct Etc {
    dir: tempfile::TempDir,
    postgres: Identity,
}

impl Etc {
    fn new() -> Self {
        // Everybody can write to `/tmp`.
        let etc = Self {
            dir: tempfile::tempdir_in("/opt").unwrap(),
            postgres: Identity::of("postgres").unwrap(),
        };
        for dir in ["roots", "own/bouncer"] {
            fs::create_dir_all(etc.path(dir)).unwrap();
            fs::write(etc.path(dir).join("pools.ini"), "").unwrap();
        }
        chown(etc.path("own"), Some(etc.postgres.uid), None).unwrap();
        etc
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// What `postgres` can do at any moment.
    fn replace_by_link(&self) {
        fs::rename(self.path("own/bouncer"), self.path("own/moved")).unwrap();
        symlink(self.path("roots"), self.path("own/bouncer")).unwrap();
    }

    fn owners(&self, dir: &str) -> [u32; 2] {
        [self.path(dir), self.path(dir).join("pools.ini")].map(|it| fs::metadata(it).unwrap().uid())
    }
}

#[tokio::test]
async fn a_link_that_appears_after_the_plan_gains_no_file_of_root() {
    let etc = Etc::new();
    let planned = loans(&[&etc.path("own/bouncer/pools.ini")], &etc.postgres).await.unwrap();
    etc.replace_by_link();
    planned.iter().for_each(|loan| loan.give_to(&etc.postgres).unwrap());
    assert_eq!([etc.owners("roots"), etc.owners("own/moved")], [[0; 2], [etc.postgres.uid; 2]]);
}

#[tokio::test]
async fn a_link_that_is_there_before_the_plan_gains_no_file_of_root() {
    let etc = Etc::new();
    let target = etc.path("own/bouncer/pools.ini");
    fs::remove_file(&target).unwrap();
    fs::hard_link(etc.path("roots/pools.ini"), &target).unwrap();
    let planned = loans(&[&target], &etc.postgres).await.unwrap();
    assert_eq!(Vec::from_iter(planned.iter().map(|it| &*it.owner.0)), [etc.path("own/bouncer")]);
    etc.replace_by_link();
    let refusal = loans(&[&target], &etc.postgres).await.unwrap_err();
    assert!(
        matches!(&refusal, SetupError::SharedDirectory(it) if *it == etc.path("roots")),
        "{refusal}"
    );
}

#[tokio::test]
async fn a_file_that_the_user_cannot_read_is_not_given_to_it() {
    let etc = Etc::new();
    let target = etc.path("own/bouncer/pools.ini");
    fs::set_permissions(&target, fs::Permissions::from_mode(0o600)).unwrap();
    assert!(matches!(
        loans(&[&target], &etc.postgres).await,
        Err(SetupError::Machine(pgcm::machine::MachineError::Change { .. }))
    ));
}

#[tokio::test]
async fn nothing_of_root_is_written_removed_or_given_away_through_a_link() {
    let etc = Etc::new();
    let write = async |path: &Path| {
        change_at(path, &etc.postgres, |_| files::replace(path, "new", Owner::Writer))
            .await
            .unwrap()
    };
    etc.replace_by_link();
    let (target, template) = (etc.path("own/bouncer/pools.ini"), etc.path("own/bouncer/template"));
    assert!(write(&template).await.is_err());
    assert!(change_at(&target, &etc.postgres, |_| files::remove(&target)).await.unwrap().is_err());
    give_back(&target, &etc.postgres, 1, 1).unwrap();
    assert_eq!(etc.owners("roots"), [0; 2]);
    assert_eq!(fs::read_dir(etc.path("roots")).unwrap().count(), 1);

    // A link that root has made in its own directory is followed.
    symlink("roots", etc.path("alias")).unwrap();
    write(&etc.path("alias/template")).await.unwrap();
    // So is a directory that only somebody else can change.
    chown(etc.path("roots"), Some(1), None).unwrap();
    write(&etc.path("roots/template")).await.unwrap();
    give_back(&etc.path("own"), &etc.postgres, 1, 1).unwrap();
    assert_eq!(fs::metadata(etc.path("own")).unwrap().uid(), 1);
}

/// `init` and `join` start a PgBouncer with files of `postgres`.
#[tokio::test]
async fn a_program_that_is_started_for_the_user_has_no_rights_of_root() {
    let postgres = Identity::of("postgres").unwrap();
    let call = Call::new("grep", &["^Uid:", "/proc/self/status"], hang_limit());
    let shown = postgres.during(Processes.run(call)).await.unwrap().unwrap().stdout;
    assert_eq!(Vec::from_iter(shown.split_whitespace().skip(1)), [&postgres.uid.to_string(); 4]);
}

#[test]
fn root_reads_no_secret_of_its_own_through_a_link_of_postgres() {
    let etc = Etc::new();
    let (secret, named) = (etc.path("roots/pools.ini"), etc.path("own/bouncer/pools.ini"));
    fs::write(&secret, "secret").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    etc.replace_by_link();
    assert_eq!(files::read_secret(&named).unwrap(), "secret", "root has made this link");
    lchown(etc.path("own/bouncer"), Some(etc.postgres.uid), None).unwrap();
    let read = files::read_secret(&named);
    assert!(matches!(read, Err(FileError::ForeignLink { .. })), "{read:?}");
    chown(&secret, Some(etc.postgres.uid), None).unwrap();
    assert_eq!(files::read_secret(&named).unwrap(), "secret", "both belong to postgres");
}
