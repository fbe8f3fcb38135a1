//! Encodes a scrape as the bodies of remote write requests: the protobuf message `prometheus.WriteRequest`, compressed
//! with Snappy.

use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::{BuildHasher as _, DefaultHasher, Hash as _, Hasher as _, RandomState};

use bytes::Bytes;
use prost::Message as _;
use telemetry_api::exposition::{self, Sample};
use telemetry_api::series::Labels;

/// The NaN by which Prometheus marks the end of a series.
pub const STALE: u64 = 0x7ff0_0000_0000_0002;
/// The uncompressed size at which a request is full. That is about 1,000 samples; Prometheus sends up to 2,000 at once.
const MAX_BYTES: usize = 192 << 10;
/// [`PreviousSeries`] compresses this many series at a time, so that the text of a large scrape is never held whole.
const SERIES_PER_PART: usize = 500;

// The protobuf field numbers, each named after its message and field.
const WRITE_REQUEST_TIMESERIES: u8 = 1;
const TIME_SERIES_LABELS: u8 = 1;
const TIME_SERIES_SAMPLES: u8 = 2;
const LABEL_NAME: u8 = 1;
const LABEL_VALUE: u8 = 2;
const WIRE_TYPE_LENGTH_DELIMITED: u8 = 2;

/// The series of a target's previous scrape. They are stored compressed, one per line, because they are needed only
/// when the set of series changes.
#[derive(Default)]
pub struct PreviousSeries {
    hash: u64,
    parts: Vec<Box<[u8]>>,
}

impl PreviousSeries {
    /// Stores the series of a new scrape. Returns the compressed previous series, or an empty list if the series have
    /// not changed.
    fn replace(&mut self, samples: &[Sample]) -> Vec<Box<[u8]>> {
        let mut hasher = DefaultHasher::new();
        for sample in samples {
            sample.series.hash(&mut hasher);
        }
        let hash = hasher.finish();
        if hash == self.hash {
            return Vec::new();
        }
        self.hash = hash;
        let lines = |part: &[Sample]| part.iter().flat_map(|sample| [sample.series, "\n"]).collect::<String>();
        let parts = samples.chunks(SERIES_PER_PART).map(|part| compress(lines(part).as_bytes()).into());
        std::mem::replace(&mut self.parts, parts.collect())
    }
}

/// Returns the request bodies, each with its number of samples. A series that occurs twice is sent only once, since
/// Prometheus would reject the whole request. Series that have disappeared since the previous scrape get a staleness
/// marker.
pub fn encode(
    target: &Labels,
    time: i64,
    samples: &[Sample],
    previous_series: &mut PreviousSeries,
) -> Vec<(u32, Bytes)> {
    let mut encoder = Encoder::default();
    for sample in samples {
        encoder.push(target, sample.series, time, sample.value);
    }
    // The encoder skips the series that it has seen above, so only those that have disappeared get the marker.
    for part in previous_series.replace(samples) {
        let lines = snap::raw::Decoder::new().decompress_vec(&part).unwrap_or_default();
        for series in String::from_utf8_lossy(&lines).lines() {
            encoder.push(target, series, time, f64::from_bits(STALE));
        }
    }
    encoder.end_request();
    encoder.bodies
}

#[derive(Default)]
struct Encoder {
    hasher: RandomState,
    /// The hashes of the label sets that have been encoded.
    seen: HashSet<u64>,
    /// A reused buffer for one `TimeSeries` message.
    series: Vec<u8>,
    request: Vec<u8>,
    count: u32,
    bodies: Vec<(u32, Bytes)>,
}

impl Encoder {
    /// Appends one sample. The fields are written by hand, because derived messages would allocate for every label.
    fn push(&mut self, target: &Labels, series: &str, timestamp: i64, value: f64) {
        let out = &mut self.series;
        out.clear();
        for (name, value) in labels(target, series) {
            // An encoded string has a one-byte key, a length and its text.
            let size = |text: &str| 1 + prost::length_delimiter_len(text.len()) + text.len();
            begin(out, TIME_SERIES_LABELS, size(&name) + size(&value));
            field(out, LABEL_NAME, name.as_bytes());
            field(out, LABEL_VALUE, value.as_bytes());
        }
        // So far `out` holds only the labels, so its hash identifies the series. Skip a series that was already sent.
        if !self.seen.insert(self.hasher.hash_one(&out)) {
            return;
        }
        let point = Point { value, timestamp };
        begin(out, TIME_SERIES_SAMPLES, point.encoded_len());
        let _ = point.encode(out);
        field(&mut self.request, WRITE_REQUEST_TIMESERIES, out);
        self.count += 1;
        if self.request.len() >= MAX_BYTES {
            self.end_request();
        }
    }

    fn end_request(&mut self) {
        if self.count > 0 {
            self.bodies.push((self.count, compress(&self.request).into_boxed_slice().into()));
            self.count = 0;
            self.request.clear();
        }
    }
}

/// `prometheus.Sample`.
#[derive(Clone, Copy, prost::Message)]
pub struct Point {
    #[prost(double, tag = "1")]
    pub value: f64,
    #[prost(int64, tag = "2")]
    pub timestamp: i64,
}

/// Begins a length-delimited field.
fn begin(out: &mut Vec<u8>, number: u8, length: usize) {
    // The key has the field number above the three bits of the wire type.
    out.push(number << 3 | WIRE_TYPE_LENGTH_DELIMITED);
    // Writing to a `Vec` cannot fail.
    let _ = prost::encode_length_delimiter(length, out);
}

fn field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    begin(out, number, bytes.len());
    out.extend_from_slice(bytes);
}

/// Compresses with Snappy. The error is ignored, because it occurs only for inputs of gigabytes.
fn compress(bytes: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(bytes).unwrap_or_default()
}

/// Like [`exposition::labels_with_target`], but borrows the strings, adds `__name__`, and sorts the result.
fn labels<'a>(target: &'a Labels, series: &'a str) -> Vec<(Cow<'a, str>, Cow<'a, str>)> {
    let metric = exposition::name(series);
    let mut all = Vec::with_capacity(16);
    all.push((Cow::from("__name__"), Cow::from(metric)));
    all.extend(target.iter().map(|(name, value)| (name.into(), value.into())));
    for (name, mut value) in exposition::labels(series).filter(|(_, value)| !value.is_empty()) {
        if name == "quantile" || (name == "le" && metric.ends_with("_bucket")) {
            value = value.parse().map_or(value, |number| format_float_label(number).into());
        }
        let mut name = Cow::from(name);
        // As in Prometheus, a scraped label whose name is taken gets the prefix `exported_`.
        while all.iter().any(|(taken, _)| *taken == name) {
            name.to_mut().insert_str(0, "exported_");
        }
        all.push((name, value));
    }
    all.sort_unstable();
    all
}

/// Formats the value of `le` or `quantile` as Prometheus 3 does when it scrapes. Prometheus does not normalize what it
/// receives by remote write, so rules that select `le="1.0"` would otherwise not match.
fn format_float_label(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let text = daemon::metrics::format_bound(number);
    if text.contains(['.', 'e']) { text } else { text + ".0" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_those_that_prometheus_3_would_store() {
        let target = Labels::from([("job".into(), "j".into())]);
        // Each row has a scraped series and its expected labels in order. Empty labels are dropped, a name that is
        // taken gets a prefix, and numbers are normalized in `quantile` and in the `le` of a bucket.
        for (series, want) in [
            (r#"a{z="1",B="2",e=""}"#, "B=2 __name__=a job=j z=1"),
            (r#"a{job="x",job="y"}"#, "__name__=a exported_exported_job=y exported_job=x job=j"),
            (r#"a_bucket{le="1"}"#, "__name__=a_bucket job=j le=1.0"),
            (r#"a_bucket{le="0.250"}"#, "__name__=a_bucket job=j le=0.25"),
            (r#"a_bucket{le="1000000"}"#, "__name__=a_bucket job=j le=1e+06"),
            (r#"a_bucket{le="0.00001"}"#, "__name__=a_bucket job=j le=1e-05"),
            (r#"a_bucket{le="+Inf"}"#, "__name__=a_bucket job=j le=+Inf"),
            (r#"a_bucket{le="few"}"#, "__name__=a_bucket job=j le=few"),
            (r#"a{le="1",quantile="0"}"#, "__name__=a job=j le=1 quantile=0.0"),
        ] {
            let got: Vec<_> = labels(&target, series).iter().map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(got.join(" "), want);
        }
    }
}
