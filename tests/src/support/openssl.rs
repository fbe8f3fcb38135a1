//! Certificates made by openssl, as people make them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Runs openssl in a folder and returns its output. The arguments are separated by blanks.
pub fn run(folder: &Path, arguments: &str) -> Result<String> {
    static INSTALLED: std::sync::OnceLock<Result<()>> = std::sync::OnceLock::new();
    let installed = INSTALLED.get_or_init(|| image::ensure_tools(&[image::Tool::new("openssl", "openssl")]));
    ensure!(installed.is_ok(), "openssl: {installed:?}");
    let output = Command::new("openssl").args(arguments.split_whitespace()).current_dir(folder).output();
    let output = output.context("openssl")?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "openssl {arguments}: {text}");
    Ok(text)
}

/// Writes `NAME.key` and `NAME.crt`, signed by the files of `issuer` or else by itself, and returns the certificate.
///
/// Each of the `words` is a subject (`/CN=a`), a type of key (`key=rsa:2048`, `key=P-384`), a `string_mask=`, a flag
/// of `openssl x509` (`-sha1`) or an extension. Without extensions, the certificate has version 1.
pub fn issue(folder: &Path, name: &str, issuer: Option<&str>, words: &str) -> Result<String> {
    let mut subject = format!("/CN={name}");
    let mut key = "P-256";
    let mut mask = "utf8only";
    let mut flags = Vec::new();
    let mut extensions = Vec::new();
    for word in words.split_whitespace() {
        match word.split_once('=') {
            Some(("key", value)) => key = value,
            Some(("string_mask", value)) => mask = value,
            _ if word.starts_with('/') => subject = word.to_owned(),
            _ if word.starts_with('-') => flags.push(word),
            _ => extensions.push(word),
        }
    }
    let settings = format!("[req]\ndistinguished_name=dn\nstring_mask={mask}\n[dn]\n[v3]\n{}\n", extensions.join("\n"));
    fs::write(folder.join("openssl.cnf"), settings)?;
    let curve = if key.starts_with("P-") { "ec -pkeyopt ec_paramgen_curve:" } else { "" };
    let request = format!("req -config openssl.cnf -utf8 -subj {subject} -nodes -newkey {curve}{key}");
    run(folder, &format!("{request} -keyout {name}.key -out {name}.csr"))?;
    let command = match () {
        () if !extensions.is_empty() => "x509 -req -extfile openssl.cnf -extensions v3",
        // Since OpenSSL 3.2, only this makes version 1.
        () if run(folder, "req -help")?.contains("-x509v1") => "req -x509v1 -config openssl.cnf",
        () => "x509 -req",
    };
    let signer = issuer.map_or(format!("-key {name}.key"), |issuer| format!("-CA {issuer}.crt -CAkey {issuer}.key"));
    run(folder, &format!("{command} -in {name}.csr {signer} {} -out {name}.crt", flags.join(" ")))?;
    Ok(fs::read_to_string(folder.join(format!("{name}.crt")))?)
}
