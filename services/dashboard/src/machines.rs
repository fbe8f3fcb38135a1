//! Proxies a user's calls to the machine API. The page sends and receives protobuf's JSON form, which this module
//! translates to and from gRPC by reflection, so a new call needs no code here.

use std::sync::LazyLock;

use daemon::web::Body;
use futures_util::StreamExt as _;
use http::StatusCode;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions};
use rustls::ClientConfig;
use serde_json::json;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Status};

use crate::reply::{self, HttpError, Response};

/// The calls that the page may make. None of them issues credentials, so a user cannot obtain credentials that outlast
/// the session.
#[rustfmt::skip]
const CALLS: &[&str] = &[
    "ApplyConfig", "Boots", "ClusterAlerts", "ConfigStatus", "Devices", "Disks", "Drain", "EndTrial", "Fleet",
    "GetConfig", "Health", "Links", "Logs", "Machines", "Mounts", "Reboot", "ServiceRestart", "StoreBackups",
    "StoreMembers", "StoreStatus", "Summary", "Uncordon", "UpgradeStatus", "Version", "VolumeBackUp", "VolumeBackups",
    "VolumeBind", "VolumeRecords", "VolumeRestore", "Volumes",
];

/// Looks up a call, if it is one of [`CALLS`].
fn method(name: &str) -> Option<MethodDescriptor> {
    static POOL: LazyLock<Option<DescriptorPool>> =
        LazyLock::new(|| DescriptorPool::decode(machine_api::DESCRIPTORS).ok());
    if !CALLS.contains(&name) {
        return None;
    }
    let service = POOL.as_ref()?.services().next()?;
    service.methods().find(|method| method.name() == name)
}

/// Makes a call, and responds with a line of JSON for each message. An error in the middle of a stream becomes a last
/// line with a Kubernetes Status.
pub async fn call(tls: ClientConfig, address: &str, name: &str, body: &[u8]) -> Result<Response, HttpError> {
    let method =
        method(name).ok_or_else(|| HttpError::not_found(format!("the dashboard does not pass on {name:?}")))?;
    let message = DynamicMessage::deserialize(method.input(), &mut serde_json::Deserializer::from_slice(body));
    let message = message.map_err(HttpError::invalid)?;
    let path = format!("/{}/{name}", method.parent_service().full_name()).try_into().map_err(HttpError::invalid)?;
    // Connections are not pooled: connecting takes only a millisecond, and an idle browser tab then costs no memory.
    let channel = machine_client::channel(None, address, None, tls).await.map_err(|error| unreachable(&error))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(HttpError::unavailable)?;
    // On the wire, a unary call is a server stream with one message, so this handles both kinds.
    let response = client.server_streaming(tonic::Request::new(message), path, DynamicCodec(method.output())).await;
    let lines = response.map_err(|status| from_status(&status))?.into_inner().map(|message| {
        let options = SerializeOptions::new().skip_default_fields(false);
        let value = match message {
            Ok(message) => message.serialize_with_options(serde_json::value::Serializer, &options).unwrap_or(json!({})),
            Err(status) => from_status(&status).status(),
        };
        Ok(Frame::data(format!("{value}\n").into()))
    });
    Ok(reply::typed("application/x-ndjson", Body::new(StreamBody::new(lines))))
}

pub fn unreachable(error: &machine_client::Error) -> HttpError {
    HttpError::unavailable(daemon::chain(error))
}

/// Maps a gRPC status to an HTTP error.
pub fn from_status(status: &Status) -> HttpError {
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    HttpError::new(code, status.message())
}

/// A gRPC codec that encodes any message, and decodes messages of the given type.
#[derive(Clone)]
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, item: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.0.clone(), buffer).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_call_exists_and_takes_one_message() {
        for name in CALLS {
            assert!(!method(name).expect(name).is_client_streaming(), "{name}");
        }
        assert!(method("Kubeconfig").is_none());
    }
}
