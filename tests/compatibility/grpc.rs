//! The gRPC API, as a running agent describes it to a client.

use std::collections::BTreeSet;

use pgcm::{
    rpc::{BUSY, NO_PART, REASON, STALE_TOKEN, TAKEN},
    tls::{CertificateFiles, Certificates},
};
use pgcm_system::log::discard;
use pgcm_testing::ends;
use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorProto};
use tonic::transport::{Channel, Endpoint};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::{machine::Daemon, release::assert_listed};

fn channel(daemon: &Daemon) -> Channel {
    let file = |name| daemon.machine.dir.path().join("own/pg01").join(name);
    let files = CertificateFiles {
        ca: file("ca.pem"),
        certificate: file("host.pem"),
        key: file("host.key"),
    };
    let own = Certificates::new(files, "pg01", discard()).for_calls().expect("certificates");
    let endpoint = Endpoint::from_shared(format!("https://{}", daemon.address("api.serve.begin")));
    endpoint.expect("a URL").tls_config(own.client("pg01")).expect("TLS").connect_lazy()
}

async fn reflect(channel: &Channel, question: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(question) };
    let mut client = ServerReflectionClient::new(channel.clone());
    let answer = async {
        let answers = client.server_reflection_info(tokio_stream::once(request)).await?;
        answers.into_inner().message().await
    };
    let answer = ends("the agent describes its API", answer).await.expect("reflection is served");
    answer.and_then(|answer| answer.message_response).expect("an answer")
}

/// Lists the fields and the enumerations of `message`.
fn describe(package: &str, message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{package}.{}", message.name());
    for field in &message.field {
        let kind = match field.type_name() {
            "" => field.r#type().as_str_name().replace("TYPE_", "").to_lowercase(),
            named => named.trim_start_matches('.').to_owned(),
        };
        let label = match field.label() {
            prost_types::field_descriptor_proto::Label::Repeated => "repeated ",
            _ if field.proto3_optional() => "optional ",
            _ => "",
        };
        lines.insert(format!("{name}.{} = {} {label}{kind}", field.name(), field.number()));
    }
    for words in &message.enum_type {
        for word in &words.value {
            lines.insert(format!("{name}.{}.{} = {}", words.name(), word.name(), word.number()));
        }
    }
    message.nested_type.iter().for_each(|nested| describe(&name, nested, lines));
}

#[tokio::test]
async fn methods_and_fields_keep_their_numbers_and_types() {
    let daemon = Daemon::start("supervise");
    let channel = channel(&daemon);
    let mut today: BTreeSet<_> =
        [STALE_TOKEN, BUSY, TAKEN, NO_PART].map(|why| format!("metadata {REASON}: {why}")).into();
    let listed = reflect(&channel, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(listed) = listed else { panic!("{listed:?}") };
    today.extend(listed.service.iter().map(|service| format!("service {}", service.name)));
    let agent = MessageRequest::FileContainingSymbol("pgcm.v1.Agent".to_owned());
    let files = reflect(&channel, agent).await;
    let MessageResponse::FileDescriptorResponse(files) = files else { panic!("{files:?}") };
    for file in files.file_descriptor_proto {
        let file = FileDescriptorProto::decode(&*file).expect("a descriptor");
        file.message_type.iter().for_each(|message| describe(file.package(), message, &mut today));
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                today.insert(format!(
                    "/{}.{}/{} {}{} {}{}",
                    file.package(),
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type().trim_start_matches('.'),
                    stream(method.server_streaming()),
                    method.output_type().trim_start_matches('.'),
                ));
            }
        }
    }
    assert_listed("grpc.txt", &today);
}
