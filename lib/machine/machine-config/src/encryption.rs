//! The section `machine.systemDiskEncryption`: the keys of an encrypted STATE and DATA.

use crate::reader::{Field, Map};
use crate::values::Invalid;

/// Path of the section in a document.
pub const ENCRYPTION_PATH: &str = "machine.systemDiskEncryption";

/// A thief can try passphrases on a disk as fast as his hardware allows.
const MIN_PASSPHRASE_CHARACTERS: usize = 20;

/// The keys of the disk, of which each one opens it. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encryption {
    pub tpm: bool,
    pub key_server: Option<KeyServer>,
    pub recovery_passphrase: Option<String>,
}

/// A server of the Tang protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyServer {
    /// Has no closing slash.
    pub url: String,
    /// SHA-256 thumbprint (RFC 7638) of the key that signs the server's advertisement.
    pub thumbprint: String,
}

pub(crate) fn read(field: &Field<'_>) -> Encryption {
    let map = field.map();
    let [tpm, server, passphrase] = ["tpm", "keyServer", "recoveryPassphrase"].map(|name| map.optional(name));
    map.finish();
    let tpm = tpm.map_or(Some(false), |f| f.boolean());
    if tpm == Some(false) && server.is_none() && passphrase.is_none() {
        field.reject("needs a key: tpm, keyServer or recoveryPassphrase");
    }
    Encryption {
        tpm: tpm == Some(true),
        key_server: server.and_then(|f| key_server(f.map())),
        recovery_passphrase: passphrase.and_then(|f| f.parse_secret(recovery_passphrase)),
    }
}

fn key_server(map: Map<'_>) -> Option<KeyServer> {
    let url = map.required("url").and_then(|f| f.parse(url));
    let thumbprint = map.required("thumbprint").and_then(|f| f.parse(thumbprint));
    map.finish();
    Some(KeyServer { url: url?, thumbprint: thumbprint? })
}

fn url(text: &str) -> Result<String, Invalid> {
    let is_plain = |rest: &str| rest.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._~:/[]".contains(&b));
    let url = text.trim_end_matches('/');
    match url.strip_prefix("http://") {
        Some(rest) if is_plain(rest) && !rest.starts_with(['/', ':']) => Ok(url.to_owned()),
        _ => Err("is not of the form http://host:port".into()),
    }
}

fn thumbprint(text: &str) -> Result<String, Invalid> {
    let is_valid = text.len() == 43 && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    is_valid.then(|| text.to_owned()).ok_or_else(|| "is not a thumbprint as tang-show-keys prints it".into())
}

fn recovery_passphrase(text: &str) -> Result<String, Invalid> {
    let is_valid = text.chars().count() >= MIN_PASSPHRASE_CHARACTERS && !text.contains(char::is_control);
    let fault = || format!("must be one line of at least {MIN_PASSPHRASE_CHARACTERS} characters").into();
    is_valid.then(|| text.to_owned()).ok_or_else(fault)
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::tests::documents;

    #[test]
    fn keys_are_checked() {
        let server = |url: &str, length| format!("{{keyServer: {{url: '{url}', thumbprint: {}}}}}", "a".repeat(length));
        for (section, fault) in [
            ("{tpm: true}".to_owned(), None),
            ("{tpm: false}".to_owned(), Some("needs a key")),
            ("{}".to_owned(), Some("needs a key")),
            ("{recoveryPassphrase: hunter2}".to_owned(), Some("at least 20 characters")),
            (server("http://[::1]:7500/tang/", 43), None),
            (server("https://tang", 43), Some("http://host:port")),
            (server("http://", 43), Some("http://host:port")),
            (server("http://tang", 27), Some("tang-show-keys")),
        ] {
            let patch = format!("machine: {{systemDiskEncryption: {section}}}");
            let document = Document::read("c", &documents().worker).unwrap().patch("p", &patch).unwrap();
            match (document.check().map_err(|problems| problems.to_string()), fault) {
                (Ok(config), None) => assert!(config.machine.encryption.is_some()),
                (Err(text), Some(fault)) => assert!(text.contains(fault) && !text.contains("hunter2"), "{text}"),
                (outcome, _) => panic!("{section}: {:?}", outcome.map(drop)),
            }
        }
    }
}
