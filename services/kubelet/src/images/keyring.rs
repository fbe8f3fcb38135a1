//! Matches a pod's pull secrets against an image name. Pure.
//!
//! Secrets hold docker's configuration in one of two forms: `kubernetes.io/dockerconfigjson` with `{"auths": {REGISTRY:
//! {...}}}` and the older `kubernetes.io/dockercfg` without the outer field.

use std::sync::Arc;

use apimachinery::go_json;
use base64::Engine as _;
use cri_api::v1::AuthConfig;
use serde_json::{Map, Value};
use sha2::Digest as _;

use super::access::Secret;
use crate::image_reference::{DEFAULT_REGISTRY, normalize};
use crate::objects::{Kind, data};

/// Registry credentials and the secret they came from.
#[derive(Clone, Debug)]
pub struct Credential {
    pub auth: AuthConfig,
    pub secret: Secret,
}

/// Returns the matching credentials, most specific first.
pub fn credentials(image: &str, secrets: &[Arc<Value>]) -> Vec<Credential> {
    let image = normalize(image);
    let mut found: Vec<(String, Credential)> = Vec::new();
    for (secret, entries) in secrets.iter().filter_map(|s| Some((s, entries(s)?))) {
        for (key, entry) in entries {
            let pattern = pattern(&key);
            if matches(&pattern, &image)
                && let Some(auth) = auth(&entry, &key)
            {
                let secret = source(secret, &auth, entry["email"].as_str().unwrap_or_default());
                found.push((pattern, Credential { auth, secret }));
            }
        }
    }
    // Longer patterns are more specific; equal ones keep the order of the secrets.
    found.sort_by_key(|(pattern, _)| std::cmp::Reverse(pattern.len()));
    found.into_iter().map(|(_, credential)| credential).collect()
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
        credential_hash: format!("{:x}", sha2::Sha256::digest(text)),
    }
}

fn entries(secret: &Value) -> Option<Map<String, Value>> {
    let parse = |key: &str| data(Kind::Secret, secret, key).and_then(|d| serde_json::from_slice::<Value>(&d).ok());
    let config = match parse(".dockerconfigjson") {
        Some(mut config) => config["auths"].take(),
        None => parse(".dockercfg")?,
    };
    match config {
        Value::Object(entries) => Some(entries),
        _ => None,
    }
}

/// Strips the scheme and API version, and normalizes Docker Hub's aliases.
fn pattern(key: &str) -> String {
    let key = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://")).unwrap_or(key);
    let key = key.trim_end_matches('/');
    let key = ["/v1", "/v2"].iter().find_map(|version| key.strip_suffix(version)).unwrap_or(key);
    match key {
        "index.docker.io" | "registry-1.docker.io" => DEFAULT_REGISTRY.to_owned(),
        other => other.to_owned(),
    }
}

/// Matches the host label by label with globs, and the path by prefix.
fn matches(pattern: &str, image: &str) -> bool {
    let split = |text: &str| -> (String, String) {
        let (host, path) = text.split_once('/').unwrap_or((text, ""));
        (host.to_owned(), path.to_owned())
    };
    let ((host, path), (image_host, image_path)) = (split(pattern), split(image));
    let port = |host: &str| host.split_once(':').map(|(_, p)| p.to_owned());
    let parts = |host: &str| -> Vec<String> {
        host.split(':').next().unwrap_or_default().split('.').map(str::to_owned).collect()
    };
    let (pattern_parts, given) = (parts(&host), parts(&image_host));
    let path_fits = path.is_empty() || image_path == path || image_path.starts_with(&format!("{path}/"));
    port(&host) == port(&image_host)
        && pattern_parts.len() == given.len()
        && pattern_parts.iter().zip(&given).all(|(w, g)| glob(w.as_bytes(), g.as_bytes()))
        && path_fits
}

fn glob(pattern: &[u8], text: &[u8]) -> bool {
    match (pattern, text) {
        ([], []) => true,
        ([b'*', rest @ ..], _) => (0..=text.len()).any(|i| glob(rest, &text[i..])),
        ([b'?', rest @ ..], [_, tail @ ..]) => glob(rest, tail),
        ([p, rest @ ..], [t, tail @ ..]) if p == t => glob(rest, tail),
        _ => false,
    }
}

fn auth(entry: &Value, key: &str) -> Option<AuthConfig> {
    let field = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    let mut auth = AuthConfig {
        username: field("username"),
        password: field("password"),
        identity_token: field("identitytoken"),
        registry_token: field("registrytoken"),
        server_address: key.to_owned(),
        ..AuthConfig::default()
    };
    if auth.username.is_empty()
        && let Ok(bytes) = base64::engine::general_purpose::STANDARD.decode(field("auth"))
        && let Some((user, password)) = String::from_utf8_lossy(&bytes).split_once(':')
    {
        (auth.username, auth.password) = (user.to_owned(), password.trim_end_matches('\0').to_owned());
    }
    let useful = !auth.username.is_empty() || !auth.identity_token.is_empty() || !auth.registry_token.is_empty();
    useful.then_some(auth)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
            ("host.io/team", "host.io/teams/a", false),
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
            credentials("host.io/a", &[Arc::new(object)]).remove(0).secret
        };
        let plain = of(json!({"username": "u", "password": "<p&q>", "email": "m"}));
        let text = r#"{"username":"u","password":"\u003cp\u0026q\u003e","email":"m"}"#;
        let hash: String = sha2::Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect();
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
