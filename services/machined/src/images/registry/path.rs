//! Parses the URLs with which a client of the OCI Distribution Specification reads a manifest or a blob.

use http::Uri;

use crate::images::name::is_word;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Manifest,
    Blob,
}

/// The subject of a request for `/v2/NAME/manifests/REFERENCE` or `/v2/NAME/blobs/DIGEST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) kind: Kind,
    /// The repository, preceded by the registry from the parameter `ns`, which containerd sends to a mirror.
    pub(super) repository: String,
    /// A tag or a digest.
    pub(super) reference: String,
}

impl Target {
    pub(super) fn parse(uri: &Uri) -> Option<Self> {
        let (rest, reference) = uri.path().strip_prefix("/v2/")?.rsplit_once('/')?;
        let (name, kind) = match rest.rsplit_once('/')? {
            (name, "manifests") if is_digest(reference) || is_word(reference) => (name, Kind::Manifest),
            (name, "blobs") if is_digest(reference) => (name, Kind::Blob),
            _ => return None,
        };
        let registry = uri.query().unwrap_or_default().split('&').find_map(|parameter| parameter.strip_prefix("ns="));
        let repository = match registry {
            // The other characters of a host name and a port need no escaping. The brackets surround an IPv6 address.
            Some(host) => format!("{}/{name}", host.replace("%3A", ":").replace("%5B", "[").replace("%5D", "]")),
            None => name.to_owned(),
        };
        Some(Self { kind, repository, reference: reference.to_owned() })
    }
}

/// Returns true if the text is a SHA-256 digest, which is the only kind that this registry serves.
pub(super) fn is_digest(text: &str) -> bool {
    let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.strip_prefix("sha256:").is_some_and(|hex| hex.len() == 64 && hex.bytes().all(is_hex))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_manifests_and_blobs_have_a_target() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        for (url, expected) in [
            ("/v2/a.io/web/manifests/1.0", Some((Kind::Manifest, "a.io/web", "1.0"))),
            ("/v2/team/web/manifests/DIGEST?ns=a.io", Some((Kind::Manifest, "a.io/team/web", &digest))),
            ("/v2/blobs/blobs/DIGEST?x=y&ns=a.io%3A5000", Some((Kind::Blob, "a.io:5000/blobs", &digest))),
            ("/v2/web/blobs/DIGEST?ns=%5Bfd00%3A%3A1%5D%3A80", Some((Kind::Blob, "[fd00::1]:80/web", &digest))),
            ("/v2/web/blobs/latest", None),
            ("/v2/web/blobs/sha256:0f", None),
            ("/v2/blobs/DIGEST", None),
            ("/v2/web/tags/list", None),
            ("/v2/", None),
        ] {
            let target = Target::parse(&url.replace("DIGEST", &digest).parse().unwrap());
            let found = target.as_ref().map(|target| (target.kind, &*target.repository, &*target.reference));
            assert_eq!(found, expected, "{url}");
        }
    }
}
