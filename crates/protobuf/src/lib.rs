//! Generates gRPC code from `.proto` files without the program `protoc`.
//!
//! The build script of `etcd-client` calls `tonic-prost-build`, which runs `protoc`, and nothing can
//! tell it otherwise during `cargo install`. So this crate takes that name. It offers the calls that
//! `etcd-client` and pgcm make, and parses with `protox`. Delete it when `etcd-client` needs no
//! `protoc`.

use std::{
    error::Error,
    fs,
    path::{Path, PathBuf},
};

use protox::prost::Message;
use tonic_build::{CodeGenBuilder, manual};

/// What to generate besides messages and clients.
pub struct Builder {
    server: bool,
    descriptor: Option<PathBuf>,
    messages: prost_build::Config,
}

/// Returns a builder of messages, clients and servers.
pub fn configure() -> Builder {
    Builder { server: true, descriptor: None, messages: prost_build::Config::new() }
}

impl Builder {
    pub fn build_server(self, server: bool) -> Self {
        Self { server, ..self }
    }

    /// Puts `attribute` before each message.
    pub fn message_attribute(mut self, attribute: &str) -> Self {
        self.messages.message_attribute(".", attribute);
        self
    }

    /// Also writes the encoded `FileDescriptorSet` to `path`.
    pub fn file_descriptor_set_path(self, path: PathBuf) -> Self {
        Self { descriptor: Some(path), ..self }
    }

    /// Writes one Rust file for each package into `OUT_DIR`.
    ///
    /// # Errors
    /// A mistake in a `.proto` file, or a file that cannot be read or written.
    pub fn compile_protos<P: AsRef<Path>>(
        mut self,
        protos: &[P],
        includes: &[P],
    ) -> Result<(), Box<dyn Error>> {
        let files = protox::compile(protos, includes)?;
        if let Some(path) = &self.descriptor {
            fs::write(path, files.encode_to_vec())?;
        }
        Ok(std::mem::take(&mut self.messages)
            .service_generator(Box::new(self))
            .compile_fds(files)?)
    }
}

impl prost_build::ServiceGenerator for Builder {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        let named = manual::Service::builder().name(&service.name).package(&service.package);
        let described = service.methods.iter().map(method).fold(named, |it, one| it.method(one));
        let routed = Routed(described.build(), service.proto_name);
        code.push_str(&CodeGenBuilder::new().generate_client(&routed, "").to_string());
        if self.server {
            code.push_str(&CodeGenBuilder::new().generate_server(&routed, "").to_string());
        }
    }
}

fn method(method: &prost_build::Method) -> manual::Method {
    // Clients and servers are in modules below that of the messages.
    let mut described = manual::Method::builder()
        .name(&method.name)
        .route_name(&method.proto_name)
        .input_type(format!("super::{}", method.input_type))
        .output_type(format!("super::{}", method.output_type))
        .codec_path("tonic_prost::ProstCodec");
    if method.client_streaming {
        described = described.client_streaming();
    }
    if method.server_streaming {
        described = described.server_streaming();
    }
    described.build()
}

/// A service with its name on the wire, which may differ from that in Rust: etcd's `KV` is `Kv`.
struct Routed(manual::Service, String);

impl tonic_build::Service for Routed {
    type Comment = String;
    type Method = manual::Method;

    fn name(&self) -> &str {
        self.0.name()
    }

    fn package(&self) -> &str {
        self.0.package()
    }

    fn identifier(&self) -> &str {
        &self.1
    }

    fn methods(&self) -> &[manual::Method] {
        self.0.methods()
    }

    fn comment(&self) -> &[String] {
        self.0.comment()
    }
}
