//! Encodes a batch of log lines in the format of a destination: JSON lines, syslog, Loki's push API or OTLP.
//!
//! A *stream* is the log of one container or service. *External labels* are configured labels that every line gets.
//!
//! Lines are added stream by stream, with [`Batch::begin`], [`Batch::push`] and [`Batch::end`]. The fields that all
//! lines of a stream share, such as the pod's name, are encoded only once.

use std::borrow::Cow;
use std::io::Write as _;
use std::sync::Arc;

use serde_json::Value;
use telemetry_api::series::Labels;
use telemetry_api::settings::{LogDestination, LogFormat};

use super::{otlp, syslog};
use crate::logs::cri::Entry;
use crate::logs::store::Origin;
use crate::logs::time::TimestampCodec;

/// The size limit of a message over TCP or UDP. By default, rsyslog splits a message of more than 8096 bytes into
/// pieces that have no header.
const MAX_MESSAGE: usize = 8000;
/// The size limit of an entry over HTTP. Loki rejects lines of more than 256 kB.
const MAX_ENTRY: usize = 250_000;
/// Loki accepts 15 labels. A pod's stream has five, and Loki adds `service_name`.
const LOKI_EXTERNAL_LABELS: usize = 9;
const NANOSECOND_DIGITS: usize = 9;
/// The names of a line's own fields. External labels with these names are left out.
const RESERVED: [&str; 10] =
    ["container", "host", "msg", "namespace", "node", "pod", "pod_uid", "service", "stream", "time"];

/// The settings for encoding the batches of one destination.
#[derive(Debug)]
pub struct Encoding {
    format: LogFormat,
    /// True if syslog messages are framed by octet counting instead of newlines.
    uses_octet_counting: bool,
    node: String,
    labels: Vec<(String, String)>,
}

impl Encoding {
    pub fn new(destination: &LogDestination, node: &str, external: &Labels) -> Self {
        let format = destination.format;
        let url = &destination.endpoint.url;
        let max_labels = if format == LogFormat::Loki { LOKI_EXTERNAL_LABELS } else { usize::MAX };
        let mut labels = Vec::new();
        for (name, value) in external {
            if labels.len() < max_labels && !RESERVED.contains(&name.as_str()) {
                labels.push((name.clone(), value.clone()));
            } else {
                tracing::warn!(
                    "logs: the external label {name} is not sent to {url}: reserved name or too many labels"
                );
            }
        }
        let uses_octet_counting = destination.octet_counting && !url.starts_with("udp:");
        Encoding { format, uses_octet_counting, node: node.to_owned(), labels }
    }

    /// Encodes the fields that the lines of a stream share.
    fn shared_fields(&self, origin: &Origin) -> SharedFields {
        let external = self.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let (own, uid) = match origin {
            Origin::Container { namespace, pod, uid, container } => {
                (vec![("namespace", namespace.as_str()), ("pod", pod), ("container", container)], Some(uid.as_str()))
            }
            Origin::Service(service) => (vec![("service", service.as_str())], None),
        };
        let labels = own.into_iter().chain(external.clone());
        match self.format {
            LogFormat::JsonLines => SharedFields::Json(["stdout", "stderr"].map(|channel| {
                let mut object = Value::from_iter(labels.clone());
                object["host"] = self.node.as_str().into();
                if matches!(origin, Origin::Container { .. }) {
                    object["stream"] = channel.into();
                }
                let mut fields = object.to_string();
                // Remove the closing brace, since each line appends its time and text.
                fields.pop();
                fields + r#","time":""#
            })),
            LogFormat::Syslog => SharedFields::Syslog(syslog::SharedFields::new(&self.node, origin, labels)),
            // The UID gives pods of the same name separate Loki streams. If they shared a stream, Loki could reject the
            // older pod's backlog as too old.
            LogFormat::Loki => {
                let mut object = Value::from_iter(labels);
                object["node"] = self.node.as_str().into();
                if let Some(uid) = uid {
                    object["pod_uid"] = uid.into();
                }
                SharedFields::Loki(object.to_string())
            }
            LogFormat::Otlp => SharedFields::Otlp(otlp::SharedFields::new(&self.node, origin, external)),
        }
    }
}

/// The encoded fields that all lines of a stream share.
enum SharedFields {
    /// The start of a record, for stdout and stderr.
    Json([String; 2]),
    Syslog(syslog::SharedFields),
    /// The stream's labels.
    Loki(String),
    Otlp(otlp::SharedFields),
}

pub struct Batch {
    encoding: Arc<Encoding>,
    bytes: Vec<u8>,
    pub lines: u64,
    pub truncated: u64,
    timestamps: TimestampCodec,
    shared: SharedFields,
    /// The offset in `bytes` at which the lines of the current stream begin.
    start: usize,
    /// The time of the current stream's last line.
    last_time: Option<i64>,
    /// The number of earlier lines with that same time. Loki would merge equal lines that have equal times, so this
    /// many nanoseconds are added to the line's time.
    repeats: i64,
}

impl Batch {
    pub fn new(encoding: Arc<Encoding>) -> Self {
        let bytes = if encoding.format == LogFormat::Loki { br#"{"streams":["#.to_vec() } else { Vec::new() };
        Batch {
            encoding,
            bytes,
            lines: 0,
            truncated: 0,
            timestamps: TimestampCodec::default(),
            // A placeholder until `begin` is called.
            shared: SharedFields::Loki(String::new()),
            start: 0,
            last_time: None,
            repeats: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn begin(&mut self, origin: &Origin) {
        self.shared = self.encoding.shared_fields(origin);
        self.start = self.bytes.len();
        self.last_time = None;
    }

    /// Adds a line of the current stream. Its text is truncated if the encoded line exceeds the format's limit.
    pub fn push(&mut self, entry: &Entry<'_>) {
        let whole = str::from_utf8(entry.text).map_or_else(|_| String::from_utf8_lossy(entry.text), Cow::Borrowed);
        let limit = if matches!(self.shared, SharedFields::Json(_) | SharedFields::Syslog(_)) {
            MAX_MESSAGE
        } else {
            MAX_ENTRY
        };
        self.repeats = if self.last_time == Some(entry.time) { self.repeats + 1 } else { 0 };
        self.last_time = Some(entry.time);
        let start = self.bytes.len();
        let mut text = &*whole;
        loop {
            self.write(entry, text);
            let length = self.bytes.len() - start;
            if length <= limit || text.is_empty() {
                break;
            }
            self.bytes.truncate(start);
            // Escaping makes the encoded size unpredictable, so shorten the text proportionally and try again.
            text = &text[..text.floor_char_boundary(text.len() * limit / length)];
        }
        self.lines += 1;
        self.truncated += u64::from(text.len() < whole.len());
    }

    fn write(&mut self, entry: &Entry<'_>, text: &str) {
        let out = &mut self.bytes;
        // Writing to a `Vec` cannot fail.
        match &self.shared {
            SharedFields::Json(starts) => {
                out.extend_from_slice(starts[usize::from(entry.is_stderr)].as_bytes());
                self.timestamps.write(entry.time, NANOSECOND_DIGITS, out);
                out.extend_from_slice(br#"","msg":"#);
                let _ = serde_json::to_writer(&mut *out, text);
                out.extend_from_slice(b"}\n");
            }
            SharedFields::Syslog(shared) => {
                shared.write(entry, text, self.encoding.uses_octet_counting, &mut self.timestamps, out)
            }
            SharedFields::Loki(_) => {
                let _ = write!(out, r#"["{}","#, entry.time.saturating_add(self.repeats));
                let _ = serde_json::to_writer(&mut *out, text);
                out.extend_from_slice(b"],");
            }
            SharedFields::Otlp(shared) => {
                shared.write(&Entry { time: entry.time.saturating_add(self.repeats), ..*entry }, text, out);
            }
        }
    }

    /// Ends the current stream. For Loki and OTLP, this wraps its lines in the structure that holds their shared
    /// fields.
    pub fn end(&mut self) {
        if self.bytes.len() == self.start {
            return;
        }
        let envelope = match &self.shared {
            SharedFields::Json(_) | SharedFields::Syslog(_) => return,
            SharedFields::Loki(labels) => {
                // Remove the comma after the last line.
                self.bytes.pop();
                self.bytes.extend_from_slice(b"]},");
                format!(r#"{{"stream":{labels},"values":["#).into_bytes()
            }
            SharedFields::Otlp(shared) => shared.envelope(self.bytes.len() - self.start),
        };
        self.bytes.splice(self.start..self.start, envelope);
    }

    /// Returns the bytes to send. The batch must have at least one line.
    pub fn finish(mut self) -> Vec<u8> {
        if self.encoding.format == LogFormat::Loki {
            // Remove the comma after the last stream.
            self.bytes.pop();
            self.bytes.extend_from_slice(b"]}");
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use telemetry_api::settings::Endpoint;

    use super::*;

    /// 1970-01-01T00:16:40.123456789Z, in nanoseconds.
    const TIME: i64 = 1_000_123_456_789;

    #[derive(PartialEq)]
    enum Framing {
        Newline,
        OctetCounting,
    }

    /// The container `app` of the pod `shop/web-0`, whose UID is `u1`.
    fn pod() -> Origin {
        Origin::container("shop_web-0_u1", "app").unwrap()
    }

    /// Encodes streams on the node `n1`. Containers write to stderr, and services log with severity 4 (warning).
    fn encode(format: LogFormat, framing: Framing, labels: Labels, streams: &[(Origin, &[&[u8]])]) -> Vec<u8> {
        let octet_counting = framing == Framing::OctetCounting;
        let destination = LogDestination { endpoint: Endpoint::default(), format, sources: Vec::new(), octet_counting };
        let mut batch = Batch::new(Arc::new(Encoding::new(&destination, "n1", &labels)));
        for (origin, texts) in streams {
            let is_stderr = matches!(origin, Origin::Container { .. });
            // In the CRI log format, `F` marks a full line. A service's line also has its severity and source position.
            let tags: &[u8] = if is_stderr { b"F" } else { b"F:4:1:1" };
            batch.begin(origin);
            for text in *texts {
                batch.push(&Entry { time: TIME, is_stderr, tags, text });
            }
            batch.end();
        }
        batch.finish()
    }

    /// Encodes a line that needs escaping, an empty stream, and two equal lines. The external label `pod` is reserved.
    fn sample(format: LogFormat, framing: Framing) -> Vec<u8> {
        let labels = Labels::from([("site".into(), "a\"]".into()), ("pod".into(), "not this".into())]);
        let streams: [(_, &[&[u8]]); 3] =
            [(pod(), &[b"a\0\"\xff"]), (pod(), &[]), (Origin::Service("kubelet".into()), &[b"b", b"b"])];
        encode(format, framing, labels, &streams)
    }

    #[test]
    fn json_lines_have_the_time_origin_labels_and_text() {
        let text = String::from_utf8(sample(LogFormat::JsonLines, Framing::Newline)).unwrap();
        let records: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let time = "1970-01-01T00:16:40.123456789Z";
        let service = json!({"time": time, "host": "n1", "service": "kubelet", "site": "a\"]", "msg": "b"});
        let pod = json!({"time": time, "host": "n1", "namespace": "shop", "pod": "web-0", "container": "app",
            "stream": "stderr", "site": "a\"]", "msg": "a\0\"\u{fffd}"});
        assert_eq!(records, [pod, service.clone(), service]);
    }

    #[test]
    fn syslog_has_six_digits_of_a_second_and_either_framing() {
        // The priority 14 is user.info, and 28 is daemon.warning. The NUL byte in the pod's line becomes a space.
        let pod = "<14>1 1970-01-01T00:16:40.123456Z n1 app - stderr [corten@32473 namespace=\"shop\" pod=\"web-0\" \
            container=\"app\" site=\"a\\\"\\]\"] a \"\u{fffd}";
        let service =
            r#"<28>1 1970-01-01T00:16:40.123456Z n1 kubelet - - [corten@32473 service="kubelet" site="a\"\]"] b"#;
        let text = |framing| String::from_utf8(sample(LogFormat::Syslog, framing)).unwrap();
        assert_eq!(text(Framing::Newline), format!("{pod}\n{service}\n{service}\n"));
        assert_eq!(
            text(Framing::OctetCounting),
            [pod, service, service].map(|message| format!("{} {message}", message.len())).concat()
        );
        // The fourth field, APP-NAME, is limited to 48 characters.
        let long = Origin::container("a_b_c", &"x".repeat(63)).unwrap();
        let message =
            String::from_utf8(encode(LogFormat::Syslog, Framing::Newline, Labels::new(), &[(long, &[b""])])).unwrap();
        assert_eq!(message.split(' ').nth(3).unwrap().len(), 48);
    }

    #[test]
    fn loki_gets_distinct_timestamps_and_a_limited_number_of_labels() {
        let body: Value = serde_json::from_slice(&sample(LogFormat::Loki, Framing::Newline)).unwrap();
        let pod_labels = json!({"node": "n1", "namespace": "shop", "pod": "web-0", "pod_uid": "u1", "container": "app",
            "site": "a\"]"});
        let want = json!({"streams": [
            {"stream": pod_labels, "values": [["1000123456789", "a\0\"\u{fffd}"]]},
            {"stream": {"node": "n1", "service": "kubelet", "site": "a\"]"},
                "values": [["1000123456789", "b"], ["1000123456790", "b"]]},
        ]});
        assert_eq!(body, want);
        let many = (0..20).map(|index| (format!("l{index}"), "v".into())).collect();
        let body: Value =
            serde_json::from_slice(&encode(LogFormat::Loki, Framing::Newline, many, &[(pod(), &[b""])])).unwrap();
        // The pod's five labels and nine external labels remain.
        assert_eq!(body["streams"][0]["stream"].as_object().unwrap().len(), 14);
    }

    /// Lists the numbers and contents of a protobuf message's fields.
    fn fields(mut message: &[u8]) -> Vec<(u32, &[u8])> {
        use prost::encoding::{WireType, decode_key, decode_varint};
        let mut fields = Vec::new();
        while !message.is_empty() {
            let (number, kind) = decode_key(&mut message).unwrap();
            let length = match kind {
                WireType::LengthDelimited => decode_varint(&mut message).unwrap() as usize,
                WireType::SixtyFourBit => 8,
                // The varints in these tests fit into one byte.
                _ => 1,
            };
            fields.push((number, message.split_off(..length).unwrap()));
        }
        fields
    }

    /// Returns the contents at a path of field numbers.
    fn at<'a>(message: &'a [u8], path: &[u32]) -> Vec<&'a [u8]> {
        let Some((number, rest)) = path.split_first() else { return vec![message] };
        let mut found = Vec::new();
        for (field_number, content) in fields(message) {
            if field_number == *number {
                found.extend(at(content, rest));
            }
        }
        found
    }

    #[test]
    fn otlp_has_the_attributes_that_loki_indexes() {
        let request = sample(LogFormat::Otlp, Framing::Newline);
        let texts = |path: &[u32]| String::from_utf8(at(&request, path).join(&b' ')).unwrap();
        let pod = "service.name service.instance.id k8s.namespace.name k8s.pod.name k8s.pod.uid k8s.container.name";
        let service = "service.name service.instance.id";
        // The paths are resource_logs.resource.attributes.key, and then value.string_value of the same attributes.
        assert_eq!(texts(&[1, 1, 1, 1]), format!("{pod} k8s.node.name site {service} k8s.node.name site"));
        assert_eq!(texts(&[1, 1, 1, 2, 1]), "app u1 shop web-0 u1 app n1 a\"] kubelet n1 n1 a\"]");
        // [1, 2, 2] is resource_logs.scope_logs.log_records. A record has the fields 5 (body), 6 (attributes),
        // 1 (time_unix_nano) and 2 (severity_number, where 13 is WARN).
        assert_eq!(texts(&[1, 2, 2, 5, 1]), "a\0\"\u{fffd} b b");
        assert_eq!(texts(&[1, 2, 2, 6, 2, 1]), "stderr");
        assert_eq!(at(&request, &[1, 2, 2, 1]), [TIME, TIME, TIME + 1].map(i64::to_le_bytes));
        assert_eq!(at(&request, &[1, 2, 2, 2]), [[13], [13]]);
        // This response has a partial_success with 2 rejected records and the message "x".
        assert_eq!(otlp::rejected(b"\x0a\x05\x08\x02\x12\x01x"), Some((2, "x".into())));
        assert_eq!([&b""[..], b"\x0a\x00"].map(otlp::rejected), [None, None]);
    }

    #[test]
    fn a_long_line_is_truncated_so_that_the_encoded_message_fits_the_limit() {
        // Loki's limit here includes 200 bytes for the labels and the JSON around the entry.
        for (format, limit) in [(LogFormat::JsonLines, 8000), (LogFormat::Syslog, 8000), (LogFormat::Loki, 250_200)] {
            // The first text has multi-byte characters, and the second grows when it is escaped.
            for text in ["é".repeat(130_000), "\x01".repeat(260_000)] {
                let length =
                    encode(format, Framing::OctetCounting, Labels::new(), &[(pod(), &[text.as_bytes()])]).len();
                assert!((limit - 300..=limit).contains(&length), "{format:?}: {length}");
            }
        }
    }
}
