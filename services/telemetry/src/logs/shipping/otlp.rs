//! Encodes log lines as OpenTelemetry's protobuf message `ExportLogsServiceRequest`, and decodes the response.
//!
//! The fields are written by hand, which needs no allocation per line. The messages are nested as follows:
//!
//! ```text
//! ExportLogsServiceRequest
//!   resource_logs             one for each stream, which is the log of one container or service
//!     resource.attributes     KeyValues that describe the stream
//!     scope_logs.log_records  one LogRecord for each line
//! ```

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::logs::cri::Entry;
use crate::logs::store::Origin;

/// OpenTelemetry's severity numbers, indexed by syslog's severity: FATAL, ERROR3, ERROR2, ERROR, WARN, INFO2, INFO and
/// DEBUG.
const SEVERITIES: [u8; 8] = [21, 19, 18, 17, 13, 10, 9, 5];

// The protobuf field numbers, each named after its message and field.
const REQUEST_RESOURCE_LOGS: u32 = 1;
const RESOURCE_LOGS_RESOURCE: u32 = 1;
const RESOURCE_LOGS_SCOPE_LOGS: u32 = 2;
const RESOURCE_ATTRIBUTES: u32 = 1;
const SCOPE_LOGS_LOG_RECORDS: u32 = 2;
const RECORD_TIME_UNIX_NANO: u32 = 1;
const RECORD_SEVERITY_NUMBER: u32 = 2;
const RECORD_BODY: u32 = 5;
const RECORD_ATTRIBUTES: u32 = 6;
const KEY_VALUE_KEY: u32 = 1;
const KEY_VALUE_VALUE: u32 = 2;
const ANY_VALUE_STRING: u32 = 1;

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
        // Loki indexes `service.instance.id`, but neither the node nor the UID. Without that attribute, machines or
        // pods with the same service name would share one Loki stream, and Loki could reject the backlog of one of them
        // as too old.
        let mut identity = match origin {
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
        identity.push(("k8s.node.name", node));
        let resource: Vec<u8> = identity
            .into_iter()
            .chain(labels)
            .flat_map(|(key, value)| attribute(RESOURCE_ATTRIBUTES, key, value))
            .collect();
        let attributes = match origin {
            Origin::Container { .. } => {
                ["stdout", "stderr"].map(|channel| attribute(RECORD_ATTRIBUTES, "log.iostream", channel))
            }
            Origin::Service(_) => Default::default(),
        };
        SharedFields { resource: field(RESOURCE_LOGS_RESOURCE, &resource), attributes }
    }

    /// Appends an element of `log_records`.
    pub fn write(&self, entry: &Entry<'_>, text: &str, out: &mut Vec<u8>) {
        let severity = entry.severity().map(|severity| SEVERITIES[usize::from(severity)]);
        let attributes = &self.attributes[usize::from(entry.is_stderr)];
        let body_length = field_length(text.len());
        // The time takes 9 bytes and the severity 2, each including one byte for its key.
        let fixed_fields = if severity.is_some() { 9 + 2 } else { 9 };
        open(SCOPE_LOGS_LOG_RECORDS, fixed_fields + field_length(body_length) + attributes.len(), out);
        encode_key(RECORD_TIME_UNIX_NANO, WireType::SixtyFourBit, out);
        out.extend_from_slice(&entry.time.to_le_bytes());
        if let Some(severity) = severity {
            encode_key(RECORD_SEVERITY_NUMBER, WireType::Varint, out);
            out.push(severity);
        }
        open(RECORD_BODY, body_length, out);
        open(ANY_VALUE_STRING, text.len(), out);
        out.extend_from_slice(text.as_bytes());
        out.extend_from_slice(attributes);
    }

    /// Returns the bytes that precede a stream's records, whose total size is `records`. They open one element of
    /// `resource_logs`, with one element of `scope_logs`.
    pub fn envelope(&self, records: usize) -> Vec<u8> {
        let mut out = Vec::new();
        open(REQUEST_RESOURCE_LOGS, self.resource.len() + field_length(records), &mut out);
        out.extend_from_slice(&self.resource);
        open(RESOURCE_LOGS_SCOPE_LOGS, records, &mut out);
        out
    }
}

/// Appends the key and the length of a length-delimited field. Its content must follow.
fn open(number: u32, length: usize, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

/// Returns the encoded size of a length-delimited field with `length` bytes of content and a one-byte key.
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
    let any_value = field(ANY_VALUE_STRING, value.as_bytes());
    field(number, &[field(KEY_VALUE_KEY, key.as_bytes()), field(KEY_VALUE_VALUE, &any_value)].concat())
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
    if partial.rejected_log_records == 0 {
        return None;
    }
    Some((partial.rejected_log_records, partial.error_message))
}
