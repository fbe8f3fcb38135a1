//! gRPC probes (grpc.health.v1).

use std::io;
use std::time::Duration;

use apimachinery::duration::to_text;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::error::GrpcError;
use super::recording::{RecordedPrefix, RecordingStream};
use super::{PROBE_AGENT, address, connect};

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// `ServingStatus` names, indexed by enum value.
const STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

/// Delay between connection attempts: the initial back-off of gRPC's connection protocol.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

fn to_result(status: i32) -> Result<(), GrpcError> {
    match usize::try_from(status).ok().and_then(|n| STATUSES.get(n)) {
        Some(&"SERVING") => Ok(()),
        Some(word) => Err(GrpcError::Unhealthy { status: word }),
        None => Err(GrpcError::UnknownStatus { status }),
    }
}

/// Checks the health of `service`. Reconnects until the timeout if the server is not listening or not speaking HTTP/2.
pub async fn check(ip: &str, port: u16, service: &str, limit: Duration) -> Result<(), GrpcError> {
    let address = address(ip, port);
    let endpoint = Endpoint::from_shared(format!("http://{address}")).and_then(|e| e.user_agent(PROBE_AGENT))?;
    let deadline = Instant::now() + limit;
    let limit = to_text(limit);
    loop {
        let received = RecordedPrefix::default();
        let response = timeout_at(deadline, connect_and_check(&endpoint, &received, (ip, port), service)).await;
        match response {
            Ok(response) if received.is_http2() => return response,
            Ok(_) => tokio::time::sleep_until(deadline.min(Instant::now() + RECONNECT_DELAY)).await,
            Err(_) if received.is_http2() => return Err(GrpcError::RpcTimeout { limit }),
            Err(_) => {
                return Err(GrpcError::ConnectTimeout { address, limit });
            }
        }
    }
}

async fn connect_and_check(
    endpoint: &Endpoint,
    received: &RecordedPrefix,
    (ip, port): (&str, u16),
    service: &str,
) -> Result<(), GrpcError> {
    let ip = ip.to_owned();
    let received = received.clone();
    let connector = tower::service_fn(move |_| {
        let ip = ip.clone();
        let received = received.clone();
        async move {
            Ok::<_, io::Error>(TokioIo::new(RecordingStream::new(
                connect(&ip, port).await.map_err(io::Error::other)?,
                &received,
            )))
        }
    });
    let channel = endpoint.connect_with_connector(connector).await?;
    call_check(channel, service).await
}

async fn call_check(channel: Channel, service: &str) -> Result<(), GrpcError> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let codec: ProstCodec<HealthCheckRequest, HealthCheckResponse> = ProstCodec::default();
    let request = tonic::Request::new(HealthCheckRequest { service: service.to_owned() });
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let response = client.unary(request, path, codec).await.map_err(|status| match status.code() {
        tonic::Code::Unimplemented => GrpcError::Unimplemented { message: status.message().to_owned() },
        _ => GrpcError::Rpc(status.into()),
    })?;
    to_result(response.into_inner().status)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn only_serving_status_is_healthy() {
        to_result(1).unwrap();
        assert_eq!(to_result(2).unwrap_err().to_string(), r#"service unhealthy (responded with "NOT_SERVING")"#);
        assert_eq!(to_result(7).unwrap_err().to_string(), r#"service unhealthy (responded with "7")"#);
    }

    #[tokio::test]
    async fn timeouts_use_upstream_messages() {
        let limit = Duration::from_millis(50);
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
            }
        });
        for address in [closed, other] {
            let result = check("127.0.0.1", address.port(), "", limit).await.unwrap_err().to_string();
            let expected =
                format!(r#"timeout: failed to connect service "{address}" within 50ms: context deadline exceeded"#);
            assert_eq!(result, expected);
        }
    }
}
