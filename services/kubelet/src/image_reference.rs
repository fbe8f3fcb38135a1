//! Validates and normalizes image references, `[HOST[:PORT]/]PATH[:TAG][@ALGORITHM:HEX]`, following the OCI
//! distribution specification and the extra restrictions of runtimes. Pure.

/// Registry for image names that do not specify one.
pub const DEFAULT_REGISTRY: &str = "docker.io";
const LONGEST_NAME: usize = 255;
const LONGEST_TAG: usize = 128;

/// An invalid image reference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    #[error("invalid reference format")]
    InvalidFormat,
    #[error("invalid repository name ({image}), cannot specify 64-byte hexadecimal strings")]
    LooksLikeId { image: String },
    #[error("invalid reference format: repository name ({path}) must be lowercase")]
    Uppercase { path: String },
    #[error("repository name must not be more than {limit} characters")]
    TooLong { limit: usize },
}

/// An invalid entry of `preloadedImagesVerificationAllowlist`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("needs a registry's name")]
    NoRegistry,
    #[error("must be an image's full name without tag or digest")]
    NotFullName,
    #[error("only /* at the end may stand for more")]
    MisplacedWildcard,
}

/// Validates a reference, failing with upstream's messages.
pub fn check(image: &str) -> Result<(), ReferenceError> {
    let refused = || Err(ReferenceError::InvalidFormat);
    let is_id = image.len() == 64 && image.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if is_id {
        return Err(ReferenceError::LooksLikeId { image: image.to_owned() });
    }
    let (host, rest) = split(image);
    let (rest, digest) = rest.split_once('@').map_or((rest, None), |(rest, digest)| (rest, Some(digest)));
    let (path, tag) = rest.split_once(':').map_or((rest, None), |(path, tag)| (path, Some(tag)));
    if path.chars().any(char::is_uppercase) {
        return Err(ReferenceError::Uppercase { path: path.to_owned() });
    }
    if !host.is_none_or(is_host) || !path.split('/').all(is_component) {
        return refused();
    }
    if !tag.is_none_or(is_tag) || !digest.is_none_or(is_digest) {
        return refused();
    }
    if host.map_or(0, str::len) + path.len() > LONGEST_NAME {
        return Err(ReferenceError::TooLong { limit: LONGEST_NAME });
    }
    Ok(())
}

/// Splits off the first component as the host if it cannot be a path component.
fn split(image: &str) -> (Option<&str>, &str) {
    match image.split_once('/') {
        Some((first, rest))
            if first.contains(['.', ':']) || first == "localhost" || first.chars().any(char::is_uppercase) =>
        {
            (Some(first), rest)
        }
        _ => (None, image),
    }
}

fn is_host(host: &str) -> bool {
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    };
    let label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    let address = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    let known = match address {
        Some(address) => address.bytes().all(|b| b.is_ascii_hexdigit() || b == b':') && !address.is_empty(),
        None => name.split('.').all(label),
    };
    known && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()))
}

/// Accepts alphanumerics separated by one dot, one or two underscores, or any number of dashes.
fn is_component(part: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if !part.starts_with(plain) || !part.ends_with(plain) {
        return false;
    }
    let separators = part.split(plain).filter(|between| !between.is_empty());
    separators.into_iter().all(|between| matches!(between, "." | "_" | "__") || between.bytes().all(|b| b == b'-'))
}

fn is_tag(tag: &str) -> bool {
    let word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let mut bytes = tag.bytes();
    bytes.next().is_some_and(word) && tag.len() <= LONGEST_TAG && bytes.all(|b| word(b) || matches!(b, b'.' | b'-'))
}

fn is_digest(digest: &str) -> bool {
    let Some((algorithm, hex)) = digest.split_once(':') else { return false };
    let named = algorithm.split(['+', '.', '-', '_']).all(|part| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.bytes().all(|b| b.is_ascii_alphanumeric())
    });
    named && hex.len() >= 32 && hex.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Returns `registry/path` with defaults applied and without tag or digest.
pub fn normalize(image: &str) -> String {
    let name = image.split('@').next().unwrap_or_default();
    // A colon after the last slash starts the tag; an earlier one starts a port.
    let name = match name.rsplit_once('/') {
        Some((path, last)) => format!("{path}/{}", last.split(':').next().unwrap_or_default()),
        None => name.split(':').next().unwrap_or_default().to_owned(),
    };
    match split(&name) {
        (None | Some(DEFAULT_REGISTRY | "index.docker.io"), path) => {
            let library = if path.contains('/') { "" } else { "library/" };
            format!("{DEFAULT_REGISTRY}/{library}{path}")
        }
        _ => name,
    }
}

/// Appends `:latest` to a name that has neither tag nor digest.
pub fn with_default_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or_default();
    if last.contains(':') { image.to_owned() } else { format!("{image}:latest") }
}

/// Validates an entry of `preloadedImagesVerificationAllowlist`.
pub fn check_pattern(pattern: &str) -> Result<(), PatternError> {
    match pattern.strip_suffix("/*") {
        Some("") => Err(PatternError::NoRegistry),
        Some(rest) if !rest.contains('*') => Ok(()),
        None if !pattern.contains('*') && !pattern.is_empty() && normalize(pattern) == pattern => Ok(()),
        None if !pattern.contains('*') => Err(PatternError::NotFullName),
        _ => Err(PatternError::MisplacedWildcard),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_references_are_accepted() {
        let digest = format!("nginx@sha256:{}", "a".repeat(64));
        let both = format!("host:5000/a/b:v1@sha256:{}", "0".repeat(64));
        for image in [
            "nginx",
            "nginx:1.27",
            "library/nginx",
            "corten.local/test-web:v1",
            "localhost/x",
            "[fd00::1]:5000/x",
            "registry.k8s.io/e2e-test-images/agnhost:2.53",
            "a.b/c__d/e--f/g.h:T_1.2-3",
            "sha256:abc",
            "MyHost/x",
            &digest,
            &both,
        ] {
            assert_eq!(check(image), Ok(()), "{image}");
        }
    }

    #[test]
    fn invalid_references_are_rejected() {
        let plain = "invalid reference format";
        let id = "0".repeat(64);
        let long = format!("host.example/{}", "a".repeat(250));
        for (image, text) in [
            ("", plain),
            ("nginx:", plain),
            ("nginx@sha256:00", plain),
            ("a//b", plain),
            ("-a", plain),
            ("a..b", plain),
            ("a___b", plain),
            ("host:port/x", plain),
            ("nginx:a b", plain),
            (":v1", plain),
            ("Nginx", "invalid reference format: repository name (Nginx) must be lowercase"),
            ("UPPER/Bad::x", "invalid reference format: repository name (Bad) must be lowercase"),
            (&long, "repository name must not be more than 255 characters"),
            (&id, &format!("invalid repository name ({id}), cannot specify 64-byte hexadecimal strings")),
        ] {
            assert_eq!(check(image).unwrap_err().to_string(), text, "{image}");
        }
    }

    #[test]
    fn patterns_are_full_names_or_end_with_a_star() {
        for good in ["host.io/a", "host.io/*", "docker.io/library/nginx"] {
            assert_eq!(check_pattern(good), Ok(()), "{good}");
        }
        for invalid in ["", "/*", "*", "host.io/a*", "host.*/a/*", "nginx", "host.io/a:v1", "host.io/a@sha256:00"] {
            assert!(check_pattern(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn image_names_are_normalized() {
        for (image, full) in [
            ("nginx", "docker.io/library/nginx"),
            ("docker.io/nginx", "docker.io/library/nginx"),
            ("index.docker.io/me/app", "docker.io/me/app"),
            ("nginx:1.27", "docker.io/library/nginx"),
            ("me/app@sha256:00", "docker.io/me/app"),
            ("localhost:5000/a/b:c", "localhost:5000/a/b"),
            ("registry.k8s.io/pause:3.10", "registry.k8s.io/pause"),
        ] {
            assert_eq!(normalize(image), full);
        }
    }
}
