//! What worked with an earlier release still works, and what it stored is still read. See `CHANGELOG.md`.
//!
//! Each directory here has the frozen samples of one release. No command renews them: if a test fails, correct the
//! program. The resource agent's own tests read the samples `agent*.txt` and the attributes in `stored/cib.xml`.
//!
//! To add a release, copy the newest directory and add what is new. With `PGCM_SAMPLES=DIRECTORY` the tests write
//! today's lists to that directory. They replace no file there.

mod command_line;
mod configuration;
mod events;
mod grpc;
mod json;
mod log_events;
mod machine;
mod release;
mod stored;
mod templates;
mod values;
mod web;
