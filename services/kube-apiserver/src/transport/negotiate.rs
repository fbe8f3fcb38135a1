//! Content negotiation: the object, a Table or only its metadata, as JSON, YAML or protobuf.

use super::query::Query;
use api_resources::errors::ApiError;
use api_resources::protobuf::MEDIA_TYPE;
use http::HeaderMap;
use http::header::USER_AGENT;

/// Representation selected by the `as` parameter of the Accept header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Object,
    Table(Version),
    /// PartialObjectMetadata or its list.
    Metadata(Version),
}

/// Versions of meta.k8s.io, which differ only in name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V1,
    /// v1beta1, for older clients.
    V1Beta1,
}

impl Version {
    pub fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "meta.k8s.io/v1",
            Self::V1Beta1 => "meta.k8s.io/v1beta1",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Yaml,
    Protobuf,
}

/// Result of negotiating an Accept header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accepted {
    pub form: Form,
    pub encoding: Encoding,
    /// The client also accepts JSON, the fallback for kinds without a protobuf encoding.
    pub or_json: bool,
}

/// The media types this server writes.
pub const RESPONSE_MEDIA_TYPES: &[&str] = &["application/json", "application/yaml", MEDIA_TYPE];

/// Picks the clause that the client prefers and this server can write; a missing header accepts JSON.
pub fn accept(header: Option<&str>) -> Result<Accepted, ApiError> {
    let header = header.unwrap_or_default().trim();
    if header.is_empty() {
        return Ok(Accepted { form: Form::Object, encoding: Encoding::Json, or_json: true });
    }
    let mut clauses: Vec<Clause> = header.split(',').filter_map(clause).collect();
    // The sort is stable, so clauses of equal weight keep the client's order.
    clauses.sort_by_key(|c| std::cmp::Reverse(c.weight));
    let Some(first) = clauses.first().copied() else { return Err(ApiError::not_acceptable(RESPONSE_MEDIA_TYPES)) };
    let or_json = clauses.iter().any(|c| c.encoding == Encoding::Json && c.form == first.form);
    Ok(Accepted { form: first.form, encoding: first.encoding, or_json })
}

#[derive(Clone, Copy)]
struct Clause {
    form: Form,
    encoding: Encoding,
    /// The `q` parameter in thousandths.
    weight: u16,
}

fn clause(text: &str) -> Option<Clause> {
    let mut parts = text.split(';').map(str::trim);
    let encoding = match parts.next()? {
        "application/json" | "*/*" | "application/*" => Encoding::Json,
        "application/yaml" => Encoding::Yaml,
        MEDIA_TYPE => Encoding::Protobuf,
        _ => return None,
    };
    let mut kind = "";
    let mut version = "v1";
    let mut group = "meta.k8s.io";
    let mut weight = 1000;
    for parameter in parts {
        match parameter.split_once('=') {
            Some(("as", value)) => kind = value,
            Some(("v", value)) => version = value,
            Some(("g", value)) => group = value,
            Some(("q", value)) => weight = (value.parse::<f32>().unwrap_or(1.0).clamp(0.0, 1.0) * 1000.0) as u16,
            _ => {}
        }
    }
    let form = match kind {
        "" => Form::Object,
        // Table cells are untyped, so Table has no protobuf encoding.
        "Table" if encoding != Encoding::Protobuf => Form::Table(meta_version(group, version)?),
        "PartialObjectMetadata" | "PartialObjectMetadataList" => Form::Metadata(meta_version(group, version)?),
        _ => return None,
    };
    (weight > 0).then_some(Clause { form, encoding, weight })
}

/// Returns `None` for an unsupported group or version.
fn meta_version(group: &str, version: &str) -> Option<Version> {
    match (group, version) {
        ("meta.k8s.io", "v1") => Some(Version::V1),
        ("meta.k8s.io", "v1beta1") => Some(Version::V1Beta1),
        _ => None,
    }
}

/// Returns true for `?pretty`, which is the default for browsers, curl and wget.
pub fn is_pretty(query: &Query, headers: &HeaderMap) -> bool {
    if !query.get("pretty").is_empty() {
        return query.flag("pretty");
    }
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    ["curl", "Wget", "Mozilla/5.0"].iter().any(|program| agent.starts_with(program))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The default if there is no Content-Type.
    Json,
    Yaml,
    Protobuf,
}

/// The media types of objects this server reads.
pub const REQUEST_MEDIA_TYPES: &[&str] = &["application/json", "application/yaml", MEDIA_TYPE];

/// Parses a Content-Type header; 415 if it is unsupported.
pub fn content(header: Option<&str>) -> Result<Content, ApiError> {
    match header.unwrap_or_default().split(';').next().unwrap_or_default().trim() {
        "" | "application/json" => Ok(Content::Json),
        "application/yaml" => Ok(Content::Yaml),
        MEDIA_TYPE => Ok(Content::Protobuf),
        _ => Err(ApiError::unsupported_media_type(REQUEST_MEDIA_TYPES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_negotiation() {
        use Encoding::{Json, Protobuf, Yaml};
        let tables = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        let metadata = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
        let table = [
            (None, Some((Form::Object, Json))),
            (Some("*/*"), Some((Form::Object, Json))),
            (Some(tables), Some((Form::Table(Version::V1), Json))),
            (Some("application/vnd.kubernetes.protobuf, application/json"), Some((Form::Object, Protobuf))),
            (Some("application/vnd.kubernetes.protobuf;stream=watch"), Some((Form::Object, Protobuf))),
            (Some("application/vnd.kubernetes.protobuf;q=0.5, application/json"), Some((Form::Object, Json))),
            (Some("application/json;as=Table;g=meta.k8s.io;v=v1alpha1"), None),
            (Some("application/json;as=Table;g=meta.k8s.io;v=v1beta1"), Some((Form::Table(Version::V1Beta1), Json))),
            (Some("application/vnd.kubernetes.protobuf;as=Table;g=meta.k8s.io;v=v1"), None),
            (
                Some("application/json; as=PartialObjectMetadataList; g=meta.k8s.io; v=v1"),
                Some((Form::Metadata(Version::V1), Json)),
            ),
            (Some(metadata), Some((Form::Metadata(Version::V1), Protobuf))),
            (Some("application/yaml"), Some((Form::Object, Yaml))),
            (Some("application/cbor"), None),
            (Some("application/json;q=0"), None),
        ];
        for (header, want) in table {
            let got = accept(header).ok().map(|a| (a.form, a.encoding));
            assert_eq!(got, want, "{header:?}");
        }
        assert!(accept(Some(metadata)).is_ok_and(|a| a.or_json));
        assert!(accept(Some("application/vnd.kubernetes.protobuf")).is_ok_and(|a| !a.or_json));
    }

    #[test]
    fn content_type_negotiation() {
        assert_eq!(content(Some("application/json; charset=utf-8")), Ok(Content::Json));
        assert_eq!(content(Some("application/yaml")), Ok(Content::Yaml));
        assert_eq!(content(Some("application/vnd.kubernetes.protobuf")), Ok(Content::Protobuf));
        assert_eq!(content(Some("application/cbor")).map_err(|e| e.code()), Err(415));
    }

    #[test]
    fn fuzz_media_types() {
        let seeds = ["application/json;as=Table;v=v1;g=meta.k8s.io,*/*;q=0.8", "application/json; charset=utf-8"];
        fuzzing::check_text(5000, &seeds, |header| accept(Some(header)).is_ok() | content(Some(header)).is_ok());
    }
}
