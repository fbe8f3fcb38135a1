//! The file in which machined leaves the credentials of `machine.registries` for those who ask the runtime to pull.
//!
//! A pull takes one set of credentials, which the runtime withholds from every host but its `server_address`. So the
//! file has a list for each registry, with those of its mirrors and its own, and a caller tries them in turn.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde_json::{Value, json};

use crate::v1::AuthConfig;

pub const FILE: &str = "/run/corten/registry-logins.json";
/// The key for registries that have no list of their own.
pub const ANY: &str = "*";

pub fn encode(logins: &BTreeMap<&str, Vec<AuthConfig>>) -> String {
    let entry = |auth: &AuthConfig| json!([auth.server_address, auth.username, auth.password, auth.identity_token]);
    logins.iter().map(|(name, list)| (*name, list.iter().map(entry).collect::<Value>())).collect::<Value>().to_string()
}

/// Returns what to send in each attempt to pull an image; at least one, if only without credentials.
///
/// # Errors
/// The file exists, but cannot be read.
pub fn attempts(file: &Path, image: &str) -> io::Result<Vec<Option<AuthConfig>>> {
    let all: Value = match std::fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Value::Null,
        text => serde_json::from_slice(&text?)?,
    };
    let list = all.get(registry(image)).unwrap_or(&all[ANY]).as_array().into_iter().flatten();
    let login = |entry: &Value| {
        let [server_address, username, password, identity_token] = serde_json::from_value(entry.clone()).ok()?;
        Some(AuthConfig { server_address, username, password, identity_token, ..AuthConfig::default() })
    };
    let found: Vec<_> = list.map(login).collect();
    Ok(if found.is_empty() { vec![None] } else { found })
}

fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host != "index.docker.io" && (host.contains(['.', ':']) || host == "localhost") => host,
        _ => "docker.io",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_gets_the_logins_of_its_registry() {
        let login = |host: &str| AuthConfig { server_address: host.into(), password: "p".into(), ..Default::default() };
        let lists = [("docker.io", vec![login("m"), login("hub")]), ("a.io:1", vec![]), (ANY, vec![login("any")])];
        let file = std::env::temp_dir().join(format!("logins-{}", std::process::id()));
        std::fs::write(&file, encode(&lists.into())).unwrap();
        for image in ["web:1.2", "team/web", "index.docker.io/web"] {
            assert_eq!(attempts(&file, image).unwrap(), [Some(login("m")), Some(login("hub"))], "{image}");
        }
        assert_eq!(attempts(&file, "a.io:1/web").unwrap(), [None]);
        assert_eq!(attempts(&file, "localhost/web").unwrap(), [Some(login("any"))]);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(attempts(&file, "web").unwrap(), [None]);
    }
}
