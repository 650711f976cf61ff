//! A failover whose report cannot be printed.

use std::{fs::OpenOptions, process::Stdio};

use pgcm_testing::{Says, ends};

use crate::stage::Stage;

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_told_is_done_all_the_same() {
    let stage = Stage::start().await;
    stage.becomes_whole("before the failover").await;
    let before = stage.director.primary();
    let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let failover = stage.failover().stdout(full).stderr(Stdio::piped()).spawn().unwrap();
    let output = ends("the failover ends", failover.wait_with_output()).await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    // With any other exit code, a caller would try again, and so move the primary back.
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert!(stderr.says("cannot write to stdout"), "{stderr}");
    assert_ne!(stage.director.primary(), before);
}
