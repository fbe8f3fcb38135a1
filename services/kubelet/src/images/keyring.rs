//! Finds the credentials for an image in a pod's pull secrets and in the node's Docker configuration, like upstream's
//! `BasicDockerKeyring`.

use std::path::Path;
use std::sync::Arc;

use apimachinery::go_json;
use cri_api::v1::AuthConfig;
use serde_json::Value;
use sha2::Digest as _;

use super::access::Secret;
use super::docker_config::{self, DockerConfigError, Format};
use crate::image_reference::{DEFAULT_REGISTRY, normalize};
use crate::objects::{Kind, data};

/// Each format with its key in a Secret and its file in the kubelet's root directory. The first that exists counts.
const FORMATS: [(Format, &str, &str); 2] =
    [(Format::ConfigJson, ".dockerconfigjson", "config.json"), (Format::Dockercfg, ".dockercfg", ".dockercfg")];
const DOCKER_HUB: [&str; 3] = [DEFAULT_REGISTRY, "index.docker.io", "registry-1.docker.io"];

/// Registry credentials and their origin.
#[derive(Clone, Debug)]
pub struct Credential {
    pub auth: AuthConfig,
    /// `None` for those of the node.
    pub secret: Option<Secret>,
    pattern: String,
}

/// The outcome of a search for one image.
#[derive(Debug, Default)]
pub struct Lookup {
    /// The pod's before the node's, each with the most specific first.
    pub credentials: Vec<Credential>,
    /// The name of each Secret or file with something unusable, and the first reason.
    pub problems: Vec<(String, DockerConfigError)>,
}

/// Searches the Secrets, then the file in `root`, the kubelet's root directory.
pub fn lookup(image: &str, secrets: &[Arc<Value>], root: &Path) -> Lookup {
    let image = normalize(image);
    let mut found = Lookup::default();
    for secret in secrets {
        let config = FORMATS.iter().find_map(|(format, key, _)| Some((*format, data(Kind::Secret, secret, key)?)));
        let config = config.ok_or(DockerConfigError::NoKey);
        if let Err(error) = config.and_then(|(format, text)| found.add(&image, format, &text, Some(secret))) {
            found.problems.push((format!("Secret {}", secret["metadata"]["name"]), error));
        }
    }
    let own = FORMATS.iter().find_map(|(format, _, file)| Some((*format, file, std::fs::read(root.join(file)).ok()?)));
    if let Some((format, file, text)) = own
        && let Err(error) = found.add(&image, format, &text, None)
    {
        found.problems.push((root.join(file).display().to_string(), error));
    }
    // In reverse order, a path precedes its prefixes and a name a wildcard. Equal ones keep the order of the Secrets.
    found.credentials.sort_by(|a, b| (b.secret.is_some(), &b.pattern).cmp(&(a.secret.is_some(), &a.pattern)));
    found
}

impl Lookup {
    /// Adds the entries that match. A broken one does not hide the others.
    fn add(
        &mut self,
        image: &str,
        format: Format,
        text: &[u8],
        secret: Option<&Value>,
    ) -> Result<(), DockerConfigError> {
        let mut outcome = Ok(());
        for (key, entry) in docker_config::entries(format, text)? {
            let pattern = pattern(&key);
            if !matches(&pattern, image) {
                continue;
            }
            match docker_config::auth(&entry) {
                Ok(auth) => {
                    let email = docker_config::field(&entry, "email").as_str().unwrap_or_default();
                    let secret = secret.map(|secret| source(secret, &auth, email));
                    self.credentials.push(Credential { auth, secret, pattern });
                }
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }
}

/// Hashes the credentials like upstream: over their Go JSON encoding.
fn source(secret: &Value, auth: &AuthConfig, email: &str) -> Secret {
    let fields = [
        ("username", auth.username.as_str()),
        ("password", &auth.password),
        ("email", email),
        ("identitytoken", &auth.identity_token),
        ("registrytoken", &auth.registry_token),
    ];
    let set = fields.iter().filter(|(_, value)| !value.is_empty());
    let text: Vec<String> = set.map(|(name, value)| format!("\"{name}\":{}", go_json::text(value))).collect();
    let text = format!("{{{}}}", text.join(","));
    let of = |field: &str| secret["metadata"][field].as_str().unwrap_or_default().to_owned();
    Secret {
        uid: of("uid"),
        namespace: of("namespace"),
        name: of("name"),
        credential_hash: hex::encode(sha2::Sha256::digest(text)),
    }
}

/// Reduces a key, which may be any URL, to `HOST[:PORT]/[PATH]` without the version of the registry's API.
fn pattern(key: &str) -> String {
    let key = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://")).unwrap_or(key);
    let (authority, path) = split(key.split(['?', '#']).next().unwrap_or_default(), '/');
    let host = authority.rsplit('@').next().unwrap_or_default();
    match split(path, '/') {
        ("v1" | "v2", rest) => format!("{host}/{rest}"),
        _ => format!("{host}/{path}"),
    }
}

fn split(text: &str, separator: char) -> (&str, &str) {
    text.split_once(separator).unwrap_or((text, ""))
}

/// Matches the host label by label with wildcards, the port exactly, and the path by prefix.
fn matches(pattern: &str, image: &str) -> bool {
    let (host, path) = split(pattern, '/');
    let (image_host, image_path) = split(image, '/');
    let (name, port) = split(host, ':');
    let (image_name, image_port) = split(image_host, ':');
    let is_same_host = port == image_port
        && name.split('.').count() == image_name.split('.').count()
        && name.split('.').zip(image_name.split('.')).all(|(pattern, label)| glob(pattern, label));
    let is_docker_hub = DOCKER_HUB.contains(&host) && DOCKER_HUB.contains(&image_host);
    (is_same_host || is_docker_hub) && image_path.starts_with(path)
}

/// Lets `*` stand for any text. It never backtracks, because tenants write both arguments.
fn glob(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let (Some(first), Some(last)) = (parts.next(), parts.next_back()) else { return pattern == text };
    let middle = text.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    middle.and_then(|middle| parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;
    use serde_json::json;

    fn credentials(image: &str, secrets: &[Arc<Value>]) -> Vec<Credential> {
        lookup(image, secrets, Path::new("/nonexistent")).credentials
    }

    fn encode(text: &str) -> String {
        base64::engine::general_purpose::STANDARD.encode(text)
    }

    fn secret(config: &Value) -> Arc<Value> {
        Arc::new(json!({"data": {".dockerconfigjson": encode(&config.to_string())}}))
    }

    #[test]
    fn registries_match_by_host_port_and_path() {
        for (key, image, expected) in [
            ("https://index.docker.io/v1/", "nginx", true),
            ("registry.k8s.io", "registry.k8s.io/pause:3", true),
            ("*.k8s.io", "registry.k8s.io/pause", true),
            ("*.k8s.io", "a.b.k8s.io/pause", false),
            ("host:5000", "host:5000/a", true),
            ("host.io", "host.io:5000/a", false),
            ("host.io/team", "host.io/team/a", true),
            ("host.io/team", "host.io/teams/a", true),
            ("host.io/team/", "host.io/teams/a", false),
            ("https://host.io/v2/team", "host.io/team/a", true),
            ("https://host.io/v2/team", "host.io/other/a", false),
            ("http://user@host.io/?query", "host.io/a", true),
            ("host.io", "host.io.example/a", false),
            ("*.io", "host.io:5000/a", false),
            ("eu-*-r*y.*.io", "eu-west-registry.host.io/a", true),
            ("ab*ba.io", "aba.io/a", false),
            ("[fd00::1]:5000", "[fd00::1]:5000/a", true),
            ("[fd00::1]:5000", "[fd00::2]:5000/a", false),
            ("docker.io/team", "team/a", true),
            ("https://index.docker.io/v1/", "index.docker.io/team/a", true),
            ("https://index.docker.io/v1/", "localhost/a", false),
            ("registry-1.docker.io", "registry-1.docker.io/team/a", true),
            ("", "nginx", false),
        ] {
            assert_eq!(matches(&pattern(key), &normalize(image)), expected, "{key} {image}");
        }
    }

    #[test]
    fn the_most_specific_credentials_come_first() {
        let broad = secret(&json!({"auths": {"host.io": {"username": "u", "password": "p"}}}));
        let narrow =
            secret(&json!({"auths": {"host.io/team": {"auth": encode("v:q:r")}, "other.io": {"username": "x"}}}));
        let found = credentials("host.io/team/a:1", &[broad, narrow]);
        let pairs: Vec<(&str, &str)> =
            found.iter().map(|c| (c.auth.username.as_str(), c.auth.password.as_str())).collect();
        assert_eq!(pairs, [("v", "q:r"), ("u", "p")]);
    }

    #[test]
    fn the_hash_covers_the_credentials() {
        let of = |entry: Value| {
            let mut object = Value::clone(&secret(&json!({"auths": {"host.io": entry}})));
            object["metadata"] = json!({"uid": "u", "namespace": "n", "name": "s"});
            credentials("host.io/a", &[Arc::new(object)]).remove(0).secret.unwrap()
        };
        let plain = of(json!({"username": "u", "password": "<p&q>", "email": "m"}));
        let text = r#"{"username":"u","password":"\u003cp\u0026q\u003e","email":"m"}"#;
        let hash = hex::encode(sha2::Sha256::digest(text));
        assert_eq!(plain, Secret { uid: "u".into(), namespace: "n".into(), name: "s".into(), credential_hash: hash });
        assert_eq!(of(json!({"auth": encode("u:<p&q>"), "email": "m"})), plain);
        assert_ne!(of(json!({"username": "u", "password": "x"})).credential_hash, plain.credential_hash);
    }

    #[test]
    fn parses_legacy_dockercfg() {
        let old = json!({"data": {".dockercfg": encode(&json!({"host.io": {"username": "u"}}).to_string())}});
        assert_eq!(credentials("host.io/a", &[Arc::new(old)])[0].auth.username, "u");
        assert!(credentials("host.io/a", &[Arc::new(json!({"data": {}}))]).is_empty());
    }
}
