//! Compiles `proto/`, nothing else.

use std::{env, path::PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    tonic_prost_build::configure()
        .message_attribute("#[derive(serde::Serialize, serde::Deserialize)]")
        .file_descriptor_set_path(out.join("agent_descriptor.bin"))
        .compile_protos(
            &[
                "proto/pgcm/v1/agent.proto",
                "proto/pgcm/v1/authority.proto",
                "proto/pgcm/v1/upgrade.proto",
            ],
            &["proto"],
        )?;
    Ok(())
}
