//! Sends each request to our server and to upstream's, if there is one, and notes the differences of their answers.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::{items, str_at};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Duration, timeout};

use crate::api::extension::steps::CRDS;
use crate::api::session::{Reply, Server, Session};
use crate::api::twin::difference;
use crate::support::stack::Stack;

const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Servers {
    connections: Vec<(Server, Option<Session>)>,
    pub requests: usize,
    pub differences: Vec<String>,
}

impl Servers {
    pub fn of(stacks: &[&Stack]) -> Result<Self> {
        let connection = |stack: &&Stack| {
            Ok((Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? }, None))
        };
        Ok(Self {
            connections: stacks.iter().map(connection).collect::<Result<_>>()?,
            requests: 0,
            differences: vec![],
        })
    }

    /// Returns the last server's answer. `media` is the type of the body, or for a GET of the answer.
    pub async fn send(&mut self, what: &str, method: Method, path: &str, media: &str, body: &Value) -> Result<Reply> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let headers = [(if method == Method::GET { "accept" } else { "content-type" }, media), ("user-agent", "tests")];
        let mut requests = Vec::new();
        for (server, session) in &mut self.connections {
            let open = match session.take() {
                Some(open) if !open.is_closed() => open,
                _ => server.open().await?,
            };
            requests.push(session.insert(open).request_with(method.clone(), path, &headers, body.clone()));
        }
        let mut replies = timeout(TIMEOUT, try_join_all(requests)).await??;
        self.requests += 1;
        if let [ours, theirs] = replies.as_slice()
            && let Some(difference) = compare(ours, theirs)
        {
            self.differences
                .push(format!("{method} {} ({what}): {difference}", path.rsplit('/').next().unwrap_or(path)));
        }
        replies.pop().context("there is no server")
    }

    /// Like [`Self::send`], for a request that must succeed.
    pub async fn expect(&mut self, method: Method, path: &str, media: &str, body: &Value) -> Result<()> {
        let reply = self.send("valid", method.clone(), path, media, body).await?;
        ensure!(reply.status < 300, "{method} {path}: {}", String::from_utf8_lossy(&reply.body));
        Ok(())
    }

    /// Creates a definition and waits until every server has established it.
    pub async fn install(&mut self, definition: &Value) -> Result<()> {
        self.expect(Method::POST, CRDS, "application/json", definition).await?;
        let path = format!("{CRDS}?fieldSelector=metadata.name%3D{}", str_at(definition, &["metadata", "name"]));
        for (server, _) in &self.connections {
            let established = timeout(TIMEOUT, established(server, &path)).await.context("not established");
            established.flatten().with_context(|| self.differences.join("\n"))?;
        }
        Ok(())
    }
}

async fn established(server: &Server, path: &str) -> Result<()> {
    let mut session = server.open().await?;
    let list = session.get(path).await?.json();
    let mut definition = list["items"].get(0).context("not created")?.clone();
    let version = str_at(&list, &["metadata", "resourceVersion"]);
    let mut events = session.watch(&format!("{path}&watch=1&resourceVersion={version}")).await?;
    let is_established = |condition: &Value| condition["type"] == "Established" && condition["status"] == "True";
    while !items(&definition, &["status", "conditions"]).iter().any(is_established) {
        definition = events.next().await?["object"].take();
    }
    Ok(())
}

fn compare(ours: &Reply, theirs: &Reply) -> Option<String> {
    let a = remarks(ours);
    let b = remarks(theirs);
    if a != b {
        let only = |a: &BTreeSet<String>, b| a.difference(b).take(3).cloned().collect::<Vec<_>>().join("\n      ");
        return Some(format!("\n    ours\n      {}\n    upstream\n      {}", only(&a, &b), only(&b, &a)));
    }
    let mut a = comparable(ours.json());
    let b = comparable(theirs.json());
    // Upstream tracks no fields of an object with a wrong type, even in a status that it drops.
    if b["metadata"]["managedFields"].is_null() {
        a.get_mut("metadata").and_then(Value::as_object_mut).map(|metadata| metadata.remove("managedFields"));
    }
    let difference = difference(&a, &b, String::new());
    let (path, a, b) = difference.filter(|_| ours.status < 400)?;
    Some(format!("{path} is {a}, upstream has {b}"))
}

/// Collects status, errors and warnings. Upstream's order of errors varies.
fn remarks(reply: &Reply) -> BTreeSet<String> {
    let warnings = reply.headers.get_all("warning").iter().map(|text| String::from_utf8_lossy(text.as_bytes()).into());
    let mut remarks: BTreeSet<String> = warnings.chain([reply.status.to_string()]).collect();
    if reply.status >= 400 {
        let status = reply.json();
        let text = |cause| {
            let [field, reason, message] = ["field", "reason", "message"].map(|key| str_at(cause, &[key]));
            // The error of a patch quotes the whole object, with its UID and times.
            let after_object = message.rsplit_once("}\": ").filter(|_| field == "patch");
            format!("{field} {reason} {}", after_object.map_or(without_value(message), |(_, rest)| rest))
        };
        match items(&status, &["details", "causes"]) {
            [] => remarks.extend([text(&status)]),
            causes => remarks.extend(causes.iter().map(text)),
        }
    }
    remarks
}

/// For a failed rule, the peer shows the type and we show the value. Errors of the schema, "in body", agree.
fn without_value(message: &str) -> &str {
    let Some(rest) = message.strip_prefix("Invalid value: ").filter(|rest| !rest.contains(" in body ")) else {
        return message;
    };
    let after_value = rest.match_indices(": ").find(|(end, _)| serde_json::from_str::<Value>(&rest[..*end]).is_ok());
    after_value.map_or(rest, |(end, colon)| &rest[end + colon.len()..])
}

/// Removes the values that depend on the server or the time.
fn comparable(mut answer: Value) -> Value {
    if answer["kind"] == "CustomResourceDefinition" {
        return answer["spec"].take();
    }
    if answer["kind"] == "Table" {
        let mut columns = answer["columnDefinitions"].take();
        // Our descriptions of the standard columns are shorter.
        let is_standard = |column: &&mut Value| column["name"] == "Name" || column["name"] == "Age";
        let standard = columns.as_array_mut().into_iter().flatten().filter(is_standard);
        standard.for_each(|column| column["description"] = Value::Null);
        let cells = |row: &Value| -> Value {
            let cells = items(row, &["cells"]).iter().zip(items(&columns, &[]));
            cells
                .map(|(cell, column)| if column["type"] == "date" { cell.is_null().into() } else { cell.clone() })
                .collect()
        };
        return json!({"rows": items(&answer, &["rows"]).iter().map(cells).collect::<Value>(), "columns": columns});
    }
    for pointer in ["/details/uid", "/metadata/uid", "/metadata/resourceVersion", "/metadata/creationTimestamp"] {
        answer.pointer_mut(pointer).map(Value::take);
    }
    if let Some(Value::Array(entries)) = answer.pointer_mut("/metadata/managedFields") {
        entries.iter_mut().for_each(|entry| entry["time"] = Value::Null);
        entries.sort_by_key(Value::to_string);
    }
    answer
}
