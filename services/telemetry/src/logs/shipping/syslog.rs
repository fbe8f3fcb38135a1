//! Encodes log lines as syslog messages (RFC 5424). The pod's name and other labels become structured data.

use std::io::Write as _;

use telemetry_api::settings::LogSource;

use crate::logs::cri::{Entry, INFO};
use crate::logs::store::Origin;
use crate::logs::time::TimestampCodec;

/// The ID of the structured data element. 32473 is the enterprise number for examples (RFC 5612), since Corten has none
/// of its own.
const ELEMENT: &str = "corten@32473";
/// RFC 5424's limits on the lengths of APP-NAME and PARAM-NAME.
const MAX_APP_NAME: usize = 48;
const MAX_PARAMETER_NAME: usize = 32;
const MICROSECOND_DIGITS: usize = 6;
const TIME_LENGTH: usize = "2026-01-02T03:04:05.000006Z".len();

/// The encoded fields that all messages of one container or service share.
#[derive(Debug, Default)]
pub struct SharedFields {
    facility: u8,
    /// Everything between the timestamp and the text, for stdout and for stderr.
    fields: [String; 2],
}

impl SharedFields {
    /// The names of `parameters` must contain no dots, because syslog-ng would split them there.
    pub fn new<'a>(host: &str, origin: &Origin, parameters: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        // These are syslog's facilities kern, user, daemon and log audit.
        let facility = match origin.source() {
            LogSource::Kernel => 0,
            LogSource::Pods => 1,
            LogSource::Services => 3,
            LogSource::Audit => 13,
        };
        // `name` becomes APP-NAME, and `ids` has the MSGID for stdout and for stderr. A dash means no value.
        let (name, ids) = match origin {
            Origin::Container { container, .. } => (container, ["stdout", "stderr"]),
            Origin::Service(service) => (service, ["-"; 2]),
        };
        // RFC 5424 requires escaping `\`, `"` and `]`. A newline or NUL byte could end the message early.
        let parameter = |(name, value): (&str, &str)| {
            let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace(']', "\\]").replace(['\n', '\0'], " ");
            format!(" {name:.MAX_PARAMETER_NAME$}=\"{value}\"")
        };
        let data: String = parameters.map(parameter).collect();
        SharedFields {
            facility,
            // The fields are HOSTNAME, APP-NAME, PROCID (always a dash), MSGID and STRUCTURED-DATA.
            fields: ids.map(|id| format!(" {host} {name:.MAX_APP_NAME$} - {id} [{ELEMENT}{data}] ")),
        }
    }

    /// Appends a message. It is preceded by its length if `uses_octet_counting`, and otherwise followed by a newline
    /// (RFC 6587).
    pub fn write(
        &self,
        entry: &Entry<'_>,
        text: &str,
        uses_octet_counting: bool,
        timestamps: &mut TimestampCodec,
        out: &mut Vec<u8>,
    ) {
        // A message starts with `<PRIORITY>1 `, where 1 is the version. RFC 5424 defines this formula.
        let priority = self.facility * 8 + entry.severity().unwrap_or(INFO);
        // Format the priority by hand, which is faster than `write!`: compute three digits, and skip leading zeros.
        let digits = [100, 10, 1].map(|unit| b'0' + priority / unit % 10);
        let leading_zeros = match priority {
            0..=9 => 2,
            10..=99 => 1,
            _ => 0,
        };
        let digits = &digits[leading_zeros..];
        let fields = &self.fields[usize::from(entry.is_stderr)];
        if uses_octet_counting {
            let _ = write!(out, "{} ", "<>1 ".len() + digits.len() + TIME_LENGTH + fields.len() + text.len());
        }
        out.push(b'<');
        out.extend_from_slice(digits);
        out.extend_from_slice(b">1 ");
        timestamps.write(entry.time, MICROSECOND_DIGITS, out);
        out.extend_from_slice(fields.as_bytes());
        let start = out.len();
        out.extend_from_slice(text.as_bytes());
        // Replace NUL bytes. Some servers end a message at a NUL, which would let a pod forge messages of other pods.
        for nul in memchr::memchr_iter(0, text.as_bytes()) {
            out[start + nul] = b' ';
        }
        if !uses_octet_counting {
            out.push(b'\n');
        }
    }
}
