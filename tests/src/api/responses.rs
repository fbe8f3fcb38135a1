//! Sends the requests in `responses.txt` and expects upstream's responses. Covers malformed requests and responses that
//! clients parse.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::Method;

use super::session::Session;
use crate::support::stack::Stack;

const TABLE: &str = include_str!("responses.txt");

pub async fn run(stack: Stack) -> Result<()> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let mut session = Session::open(stack.api_address(), &tls).await?;
    let mut failures = Vec::new();
    for line in TABLE.lines() {
        let Some((request, expected)) = line.split_once(" => ").filter(|_| !line.starts_with('#')) else { continue };
        if let Err(error) = check_case(&mut session, request, expected).await {
            failures.push(format!("{request}: {error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{} cases failed:\n{}", failures.len(), failures.join("\n"));
    websocket_exec_needs_create(&stack).await
}

/// The handshake is a GET, which a role for reading must not be enough for.
async fn websocket_exec_needs_create(stack: &Stack) -> Result<()> {
    let mut session = Session::open(stack.api_address(), &stack.tls_of("onlooker", &[])?).await?;
    let path = "/api/v1/namespaces/default/pods/placed/exec?command=sh&stdout=true";
    let headers = [("connection", "Upgrade"), ("upgrade", "websocket")];
    let response = session.request_with(Method::GET, path, &headers, Bytes::new()).await?;
    let text = String::from_utf8_lossy(&response.body);
    ensure!(response.status == 403 && text.contains("cannot create resource"), "{} {text}", response.status);
    Ok(())
}

async fn check_case(session: &mut Session, request: &str, expected: &str) -> Result<()> {
    let mut words = request.splitn(4, ' ');
    let method: Method = words.next().unwrap_or_default().parse()?;
    let path = words.next().context("missing path")?;
    let media = words.next().unwrap_or("application/json");
    let body = words.next().unwrap_or_default();
    let (status, text) = expected.split_once(' ').context("missing status or text")?;
    // For a GET, the media type goes into Accept.
    let header = if method == Method::GET { "accept" } else { "content-type" };
    let body = Bytes::copy_from_slice(body.as_bytes());
    let response = session.request_with(method, path, &[(header, media)], body).await?;
    let warnings = response.headers.get_all("warning").iter().filter_map(|warning| warning.to_str().ok());
    let warnings: String = warnings.collect();
    let actual = String::from_utf8_lossy(&response.body) + warnings.as_str();
    let matches = match text.strip_prefix('!') {
        Some(absent) => !actual.contains(absent),
        None => actual.contains(text),
    };
    ensure!(response.status.to_string() == status && matches, "{} {actual} instead of {expected}", response.status);
    Ok(())
}
