//! Turns recorded calls into fields that can be compared between two clusters. A field is named
//! `METHOD PATH SUBJECT`, and the subject is `POD` or `POD/CONTAINER#ATTEMPT`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};
use regex::Regex;

use super::proxy::Call;
use crate::support::wire::Fields;

/// Queries and the removal of garbage, which each kubelet times in its own way.
const UNCOMPARED: &str = "^(List|Get|Remove|Version|RuntimeConfig)|(Status|Stats|Info)$";
/// Values that differ between any two runs, and their replacements.
const GENERATED: [(&str, &str); 4] = [
    ("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    ("kube-api-access-[a-z0-9]{5}", "kube-api-access"),
    ("(/containers/[a-z-]+)/[0-9a-f]{8}", "$1/FILE"),
    (r"10\.244\.0\.[0-9]+", "POD_IP"),
];
/// The fields that identify an item of a list whose order has no meaning.
const KEYS: [&str; 3] = ["key", "container_path", "page_size"];
const GRPC_HEADER_BYTES: usize = 5;

/// Takes the schema of CRI from upstream's kubelet, so that it has the fields that our `.proto` lacks.
pub fn schema(kubelet: &Path) -> Result<DescriptorPool> {
    let program = std::fs::read(kubelet)?;
    // An encoded FileDescriptorProto, from its package to its syntax.
    let pattern = regex::bytes::Regex::new(r"(?s-u)\x12\x0aruntime\.v1.*?\x62\x06proto3")?;
    let encoded = pattern.find(&program).context("the kubelet has no descriptor of CRI")?;
    let file: FileDescriptorProto = prost::Message::decode(encoded.as_bytes())?;
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_proto(FileDescriptorProto { name: Some("api.proto".into()), ..file })?;
    Ok(pool)
}

pub fn of(calls: impl Iterator<Item = Call>, schema: &DescriptorPool) -> Result<Fields> {
    let uncompared = Regex::new(UNCOMPARED)?;
    let generated =
        GENERATED.iter().map(|(pattern, name)| Ok((Regex::new(pattern)?, *name))).collect::<Result<Vec<_>>>()?;
    let mut subjects = BTreeMap::<String, String>::new();
    let mut all = Fields::new();
    for call in calls {
        let name = call.path.rsplit('/').next().unwrap_or_default();
        let method = schema.services().find_map(|service| service.methods().find(|method| method.name() == name));
        let method = method.with_context(|| format!("upstream has no {name}"))?;
        let mut fields = decode(method.input(), &call.request)?;
        if uncompared.is_match(name) {
            continue;
        }
        for (path, value) in &mut fields {
            if let Some(subject) = subjects.get(value) {
                value.clone_from(subject);
            }
            for (pattern, name) in &generated {
                *value = pattern.replace_all(value, *name).into_owned();
            }
            // The time that hooks and other containers have taken is deducted from a grace period.
            if name == "StopContainer" && path == ".timeout" {
                *value = value.parse::<u64>()?.next_multiple_of(100).to_string();
            }
        }
        let subject = subject(name, &fields);
        if let ("RunPodSandbox" | "CreateContainer", Some(response)) = (name, call.response.get()) {
            subjects.extend(decode(method.output(), response)?.into_values().map(|id| (id, subject.clone())));
        }
        for (path, value) in fields {
            // Other calls repeat the sandbox's configuration.
            let case = match path.strip_prefix(".sandbox_config") {
                Some(rest) => format!("RunPodSandbox .config{rest} {}", subject.split('/').next().unwrap_or_default()),
                None => format!("{name} {path} {subject}"),
            };
            all.entry(case).or_default().insert(value);
        }
    }
    Ok(all)
}

fn subject(method: &str, fields: &BTreeMap<String, String>) -> String {
    let get = |path: &str| fields.get(path).map_or("0", String::as_str);
    if method == "CreateContainer" {
        return format!(
            "{}/{}#{}",
            get(".pod_sandbox_id"),
            get(".config.metadata.name"),
            get(".config.metadata.attempt")
        );
    }
    let paths = [".container_id", ".pod_sandbox_id", ".config.metadata.name", ".sandbox_config.metadata.name"];
    paths.iter().find_map(|path| fields.get(*path)).cloned().unwrap_or_default()
}

fn decode(kind: MessageDescriptor, framed: &[u8]) -> Result<BTreeMap<String, String>> {
    let message = DynamicMessage::decode(kind, framed.get(GRPC_HEADER_BYTES..).unwrap_or_default())?;
    let mut fields = BTreeMap::new();
    flatten(String::new(), &Value::Message(message), &mut fields)?;
    Ok(fields)
}

fn flatten(path: String, value: &Value, fields: &mut BTreeMap<String, String>) -> Result<()> {
    let children: Vec<(String, &Value)> = match value {
        Value::Message(message) => {
            ensure!(message.unknown_fields().next().is_none(), "{path} has a field that upstream does not know");
            message.fields().map(|(field, value)| (format!(".{}", field.name()), value)).collect()
        }
        Value::Map(map) => {
            map.iter().map(|(key, value)| (format!("[{}]", key.as_str().unwrap_or_default()), value)).collect()
        }
        Value::List(list) => list.iter().enumerate().map(|(i, item)| (format!("[{}]", key(i, item)), item)).collect(),
        _ => Vec::new(),
    };
    if children.is_empty() {
        fields.insert(path, text(value));
        return Ok(());
    }
    children.into_iter().try_for_each(|(step, child)| flatten(format!("{path}{step}"), child, fields))
}

/// Names an item of a list. Lists of numbers hold groups, in any order.
fn key(index: usize, item: &Value) -> String {
    let named = KEYS.iter().find_map(|key| Some(text(&*item.as_message()?.get_field_by_name(key)?)));
    named.or(item.as_i64().map(|number| number.to_string())).unwrap_or_else(|| index.to_string())
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::I64(number) => number.to_string(),
        Value::U32(number) => number.to_string(),
        // An empty message differs from none: it may be the user 0 or the default profile.
        Value::Message(_) => "{}".to_owned(),
        other => format!("{other:?}"),
    }
}
