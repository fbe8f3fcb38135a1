//! Handlers shared by probes and lifecycle hooks: exec, httpGet, tcpSocket, grpc and sleep.

mod error;
mod grpc;
mod http;
mod malformed;
mod recording;
mod target;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

use crate::pod::{Container, Handler};
use crate::runtime::{self, Cri};
use error::{DialError, PortError};

/// The container that a handler runs against.
#[derive(Clone, Debug)]
pub struct Target {
    /// Container ID, used by exec handlers.
    pub id: String,
    /// Pod IP, used unless the handler specifies a host.
    pub ip: String,
}

/// Result of a handler. `Ok(Some(_))` is success with a warning.
pub type HandlerResult = Result<Option<String>, HandlerFailure>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandlerFailure {
    /// The container failed the check.
    #[error("{0}")]
    Failed(String),
    /// The check could not be run, so the container's health is unknown.
    #[error("{0}")]
    Unknown(String),
    /// The response was truncated, which counts as neither success nor failure.
    #[error("{0}")]
    Truncated(String),
}

const PROBE_AGENT: &str = concat!("kube-probe/", apimachinery::level!());

/// Runs a lifecycle hook with timeout `limit`. Returns a warning if it had to fall back from HTTPS to HTTP.
pub async fn run_hook(
    cri: &Cri,
    container: &Container,
    handler: &Handler,
    target: &Target,
    limit: Duration,
) -> HandlerResult {
    if handler.tcp_socket.is_some() {
        // The API accepts tcpSocket hooks, but upstream does not implement them either.
        return Err(HandlerFailure::Failed("invalid handler: tcpSocket".into()));
    }
    if let Some(exec) = &handler.exec {
        return match cri.exec(&target.id, &exec.command, limit).await {
            Ok((code, output)) if code != 0 => {
                let line = exec.command.join(" ");
                let output = String::from_utf8_lossy(&output);
                Err(HandlerFailure::Failed(format!("command '{line}' exited with {code}: {output}")))
            }
            response => to_result(response, &exec.command, limit).map(|()| None),
        };
    }
    let Some(get) = &handler.http_get else { return run_probe(cri, container, handler, target, limit).await };
    let port = port(container, &get.port).map_err(|e| HandlerFailure::Failed(e.to_string()))?;
    let Ok(result) = timeout(limit, http::run_hook(get, &target.ip, port)).await else {
        return Err(HandlerFailure::Failed(format!("context deadline exceeded ({}s)", limit.as_secs())));
    };
    let unencrypted = result.map_err(|e| HandlerFailure::Failed(e.to_string()))?;
    Ok(unencrypted
        .map(|host| format!("request to HTTPS lifecycle hook {host} got HTTP response, retry with HTTP succeeded")))
}

fn port(container: &Container, port: &Value) -> Result<u16, PortError> {
    container.port_number(port).ok_or_else(|| match port.as_str() {
        // Upstream tries to parse an unknown port name as a number.
        Some(name) if name.parse::<i64>().is_err() => PortError::UnknownName { name: name.to_owned() },
        Some(number) => PortError::OutOfRange { port: number.to_owned() },
        None => PortError::OutOfRange { port: port.to_string() },
    })
}

/// Runs a probe handler with timeout `limit`.
pub async fn run_probe(
    cri: &Cri,
    container: &Container,
    handler: &Handler,
    target: &Target,
    limit: Duration,
) -> HandlerResult {
    if let Some(exec) = &handler.exec {
        let command = crate::expansion::expand_static(&exec.command, container)
            .map_err(|e| HandlerFailure::Unknown(e.to_string()))?;
        return to_result(cri.exec(&target.id, &command, limit).await, &command, limit).map(|()| None);
    }
    if let Some(get) = &handler.http_get {
        let port = port(container, &get.port).map_err(|e| HandlerFailure::Unknown(e.to_string()))?;
        return http::probe(get, &target.ip, port, limit).await;
    }
    if let Some(socket) = &handler.tcp_socket {
        let port = port(container, &socket.port).map_err(|e| HandlerFailure::Unknown(e.to_string()))?;
        let host = if socket.host.is_empty() { &target.ip } else { &socket.host };
        let connected = timeout(limit, connect(host, port)).await;
        let connected = connected.unwrap_or_else(|_| Err(DialError::Timeout { address: address(host, port) }));
        return connected.map(|_| None).map_err(|e| HandlerFailure::Failed(e.to_string()));
    }
    if let Some(grpc) = &handler.grpc {
        let port = u16::try_from(grpc.port).map_err(|e| HandlerFailure::Unknown(e.to_string()))?;
        let service = grpc.service.as_deref().unwrap_or_default();
        return grpc::check(&target.ip, port, service, limit)
            .await
            .map(|()| None)
            .map_err(|e| HandlerFailure::Failed(e.to_string()));
    }
    if let Some(pause) = &handler.sleep {
        tokio::time::sleep(limit.min(Duration::from_secs(u64::try_from(pause.seconds).unwrap_or(0)))).await;
        return Ok(None);
    }
    Err(HandlerFailure::Unknown("the handler has no action".into()))
}

/// Probe output is truncated to this many bytes.
const OUTPUT_MAX: usize = 10 * 1024;

/// Blames the container only for a non-zero exit code or a timeout, not for runtime errors.
fn to_result(
    response: runtime::CriResult<(i32, Vec<u8>)>,
    command: &[String],
    limit: Duration,
) -> Result<(), HandlerFailure> {
    let timed_out = || {
        let (line, limit) = (command.join(" "), apimachinery::duration::to_text(limit));
        Err(HandlerFailure::Failed(format!("command timed out: {line:?} timed out after {limit}")))
    };
    match response {
        Ok((0, _)) => Ok(()),
        // CRI-O reports a timeout as the command's result, and containerd as an error.
        Ok((-1, output)) if output == b"command timed out" => timed_out(),
        // Upstream reports only the output of a failed command.
        Ok((_, output)) => {
            let output = output.get(..OUTPUT_MAX).unwrap_or(&output);
            Err(HandlerFailure::Failed(String::from_utf8_lossy(output).into_owned()))
        }
        Err(error) if error.code == Code::DeadlineExceeded => timed_out(),
        Err(error) => Err(HandlerFailure::Unknown(error.to_string())),
    }
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, DialError> {
    let found = tokio::net::lookup_host((host, port)).await;
    let found: Vec<SocketAddr> = found.map_err(|_| DialError::Lookup { host: host.to_owned() })?.collect();
    let dialled = found.first().map_or_else(|| address(host, port), ToString::to_string);
    let stream = TcpStream::connect(&found[..]).await;
    stream.map_err(|source| DialError::Connect { address: dialled, source })
}

/// Joins host and port, bracketing IPv6 addresses (RFC 3986, section 3.2.2).
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Formats an OS error like Go does.
fn reason(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(number) => nix::errno::Errno::from_raw(number).desc().to_lowercase(),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refused_connection_uses_the_upstream_message() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let result = connect("127.0.0.1", free.port()).await.unwrap_err().to_string();
        assert_eq!(result, format!("dial tcp {free}: connect: connection refused"));
        assert_eq!(address("::1", 7), "[::1]:7");
        let result = connect("nowhere.invalid", 7).await.unwrap_err().to_string();
        assert_eq!(result, "dial tcp: lookup nowhere.invalid: no such host");
    }

    #[test]
    fn invalid_ports_use_go_messages() {
        let container = Container::default();
        assert_eq!(port(&container, &Value::from("8080")), Ok(8080));
        let result = |invalid: Value| port(&container, &invalid).unwrap_err().to_string();
        assert_eq!(result("nope".into()), r#"strconv.Atoi: parsing "nope": invalid syntax"#);
        assert_eq!(
            [result("70000".into()), result(0.into())],
            ["70000", "0"].map(|n| format!("invalid port number: {n}"))
        );
    }

    /// Uses the errors that containerd and tonic return.
    #[test]
    fn runtime_errors_are_not_probe_failures() {
        let limit = Duration::from_secs(1);
        let command = ["sh".to_owned(), "-c".to_owned(), "sleep 9".to_owned()];
        let to_result = |response| to_result(response, &command, limit);
        let failed = |code, message: &str| to_result(Err(runtime::Error { code, message: message.to_owned() }));
        assert_eq!(to_result(Ok((0, vec![]))), Ok(()));
        assert_eq!(to_result(Ok((1, b"no\n".to_vec()))), Err(HandlerFailure::Failed("no\n".into())));
        assert_eq!(to_result(Ok((1, vec![b'x'; 20_000]))), Err(HandlerFailure::Failed("x".repeat(10 * 1024))));
        let text = r#"command timed out: "sh -c sleep 9" timed out after 1s"#;
        let late = "failed to exec in container: timeout 1s exceeded: context deadline exceeded";
        assert_eq!(failed(Code::DeadlineExceeded, late), Err(HandlerFailure::Failed(text.into())));
        assert_eq!(to_result(Ok((-1, b"command timed out".to_vec()))), Err(HandlerFailure::Failed(text.into())));
        let away = "rpc error: code = Unavailable desc = transport is closing";
        assert_eq!(failed(Code::Unavailable, "transport is closing"), Err(HandlerFailure::Unknown(away.into())));
    }
}
