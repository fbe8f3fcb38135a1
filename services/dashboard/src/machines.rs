//! Passes a person's calls on to the machine API, whose messages the page reads and writes in protobuf's JSON form.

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

/// The calls that the page makes. Nothing that issues credentials is among them, so none outlasts a session.
#[rustfmt::skip]
const CALLS: &[&str] = &[
    "ApplyConfig", "ClusterAlerts", "ConfigStatus", "Devices", "Disks", "Drain", "EndTrial", "Fleet", "GetConfig",
    "Health", "Links", "Logs", "Machines", "Mounts", "Reboot", "ServiceRestart", "StoreBackups", "StoreMembers",
    "StoreStatus", "Summary", "Uncordon", "UpgradeStatus", "Version", "Volumes",
];

fn method(name: &str) -> Option<MethodDescriptor> {
    static POOL: LazyLock<Option<DescriptorPool>> =
        LazyLock::new(|| DescriptorPool::decode(machine_api::DESCRIPTORS).ok());
    CALLS.contains(&name).then(|| POOL.as_ref()?.services().next()?.methods().find(|method| method.name() == name))?
}

/// Answers with a line for each message. A failure after the first is a last line with a Status.
pub async fn call(tls: ClientConfig, address: &str, name: &str, body: &[u8]) -> Result<Response, HttpError> {
    let method =
        method(name).ok_or_else(|| HttpError::not_found(format!("the dashboard does not pass on {name:?}")))?;
    let message = DynamicMessage::deserialize(method.input(), &mut serde_json::Deserializer::from_slice(body));
    let message = message.map_err(HttpError::invalid)?;
    let path = format!("/{}/{name}", method.parent_service().full_name()).try_into().map_err(HttpError::invalid)?;
    // A connection for each call costs a millisecond, and an idle tab nothing.
    let channel = machine_client::channel(None, address, None, tls).await.map_err(|error| unreachable(&error))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(HttpError::unavailable)?;
    let answer = client.server_streaming(tonic::Request::new(message), path, Dynamic(method.output())).await;
    let lines = answer.map_err(|status| from_status(&status))?.into_inner().map(|message| {
        let options = SerializeOptions::new().skip_default_fields(false);
        let value = message.map(|message| message.serialize_with_options(serde_json::value::Serializer, &options));
        let value = value.map_or_else(|status| from_status(&status).status(), |value| value.unwrap_or(json!({})));
        Ok(Frame::data(format!("{value}\n").into()))
    });
    Ok(reply::typed("application/x-ndjson", Body::new(StreamBody::new(lines))))
}

pub fn unreachable(error: &machine_client::Error) -> HttpError {
    HttpError::unavailable(daemon::chain(error))
}

pub fn from_status(status: &Status) -> HttpError {
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    HttpError(code, status.message().to_owned())
}

/// Writes any message, and reads those of one type.
#[derive(Clone)]
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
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

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, item: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Dynamic {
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
