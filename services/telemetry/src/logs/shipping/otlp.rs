//! Encodes log lines as OpenTelemetry's protobuf message `ExportLogsServiceRequest`, and decodes the response.
//!
//! The fields are written by hand, which needs no allocation per line. These are the field numbers:
//!
//! ```text
//! ExportLogsServiceRequest  1 resource_logs
//! ResourceLogs              1 resource, 2 scope_logs
//! Resource                  1 attributes
//! ScopeLogs                 2 log_records
//! LogRecord                 1 time_unix_nano, 2 severity_number, 5 body, 6 attributes
//! KeyValue                  1 key, 2 value
//! AnyValue                  1 string_value
//! ```

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::logs::cri::Entry;
use crate::logs::store::Origin;

/// OpenTelemetry's severity numbers, indexed by syslog's severity.
const SEVERITIES: [u8; 8] = [21, 19, 18, 17, 13, 10, 9, 5];

/// The encoded fields that all records of a stream share.
#[derive(Debug, Default)]
pub struct SharedFields {
    /// The field `resource` of `ResourceLogs`.
    resource: Vec<u8>,
    /// The field `attributes` of `LogRecord`, for stdout and stderr.
    attributes: [Vec<u8>; 2],
}

impl SharedFields {
    pub fn new<'a>(node: &'a str, origin: &'a Origin, labels: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        // Loki indexes `service.instance.id`, but neither the node nor the UID. Without it, Loki would reject the
        // backlog of one machine or pod as older than the lines of another with the same service name.
        let mut own = match origin {
            Origin::Container { namespace, pod, uid, container } => vec![
                ("service.name", container.as_str()),
                ("service.instance.id", uid),
                ("k8s.namespace.name", namespace),
                ("k8s.pod.name", pod),
                ("k8s.pod.uid", uid),
                ("k8s.container.name", container),
            ],
            Origin::Service(service) => vec![("service.name", service.as_str()), ("service.instance.id", node)],
        };
        own.push(("k8s.node.name", node));
        let resource: Vec<u8> =
            own.into_iter().chain(labels).flat_map(|(key, value)| attribute(1, key, value)).collect();
        let attributes = match origin {
            Origin::Container { .. } => ["stdout", "stderr"].map(|channel| attribute(6, "log.iostream", channel)),
            Origin::Service(_) => Default::default(),
        };
        SharedFields { resource: field(1, &resource), attributes }
    }

    /// Appends an element of `log_records`.
    pub fn write(&self, entry: &Entry<'_>, text: &str, out: &mut Vec<u8>) {
        let severity = entry.severity().map(|severity| SEVERITIES[usize::from(severity)]);
        let attributes = &self.attributes[usize::from(entry.is_stderr)];
        let body = field_length(text.len());
        // Each key takes one byte. The time has eight more, and the severity one.
        let fixed_fields = if severity.is_some() { 9 + 2 } else { 9 };
        open(2, fixed_fields + field_length(body) + attributes.len(), out);
        encode_key(1, WireType::SixtyFourBit, out);
        out.extend_from_slice(&entry.time.to_le_bytes());
        if let Some(severity) = severity {
            encode_key(2, WireType::Varint, out);
            out.push(severity);
        }
        open(5, body, out);
        open(1, text.len(), out);
        out.extend_from_slice(text.as_bytes());
        out.extend_from_slice(attributes);
    }

    /// Returns the bytes that precede a stream's records, whose total size is `records`. They open one element of
    /// `resource_logs`, with one element of `scope_logs`.
    pub fn envelope(&self, records: usize) -> Vec<u8> {
        let mut out = Vec::new();
        open(1, self.resource.len() + field_length(records), &mut out);
        out.extend_from_slice(&self.resource);
        open(2, records, &mut out);
        out
    }
}

/// Appends the key and the length of a length-delimited field. Its content must follow.
fn open(number: u32, length: usize, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn field_length(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    open(number, content.len(), &mut out);
    out.extend_from_slice(content);
    out
}

/// Encodes a `KeyValue` with a string value, as the field `number`.
fn attribute(number: u32, key: &str, value: &str) -> Vec<u8> {
    field(number, &[field(1, key.as_bytes()), field(2, &field(1, value.as_bytes()))].concat())
}

#[derive(Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(uint64, tag = "1")]
    rejected_log_records: u64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// Returns the number of records that a successful response reports as rejected, and the reason.
pub fn rejected(answer: &[u8]) -> Option<(u64, String)> {
    let partial = Response::decode(answer).ok()?.partial_success?;
    (partial.rejected_log_records > 0).then_some((partial.rejected_log_records, partial.error_message))
}
