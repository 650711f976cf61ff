//! Compiles `proto/`, nothing else.

use std::{env, fs, path::PathBuf};

use protox::prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let descriptor = protox::compile(["pgcm/v1/agent.proto"], ["proto"])?;
    fs::write(out.join("agent_descriptor.bin"), descriptor.encode_to_vec())?;
    tonic_prost_build::configure().compile_fds(descriptor)?;
    Ok(())
}
