//! Reads the ConfigMap `kube-system/cluster-dns`, which `docs/dns.md` describes. Pure.

mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};

use crate::records::{self, Records};
use crate::wire::{PORT, name};

const TLS_PORT: u16 = 853;

/// The keys and texts of the ConfigMap.
pub type Data = BTreeMap<String, String>;

/// The facts about this server that the settings must agree with.
#[derive(Debug)]
pub struct Identity {
    pub domain: String,
    pub addresses: Vec<SocketAddr>,
}

#[derive(Debug, Default)]
pub struct Settings {
    pub records: Records,
    pub rules: Vec<Rule>,
}

/// The servers of one zone, in order of preference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub zone: String,
    pub servers: Vec<SocketAddr>,
    pub tls: Option<Tls>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// The name in the servers' certificates; by default their address.
    pub server_name: Option<ServerName<'static>>,
    /// Empty for the public authorities.
    pub authorities: Vec<CertificateDer<'static>>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("key {0}: {1}")]
    Key(String, Problem),
    #[error("key {0}, line {1}: {2}")]
    Line(String, usize, Problem),
}

#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("unknown key; the keys are forward, records, NAME.zone and NAME.crt")]
    UnknownKey,
    #[error("expected {0}")]
    Missing(&'static str),
    #[error("{0:?} is not {1}")]
    Invalid(String, &'static str),
    #[error("{0:?} is in the cluster's domain")]
    InCluster(String),
    #[error("{0:?} is outside the zone")]
    OutsideZone(String),
    #[error("the zone {0:?} is defined twice")]
    Twice(String),
    #[error("{0:?} has a CNAME and another record")]
    BesideAlias(String),
    #[error("{0} is the address of cluster DNS itself")]
    Loop(SocketAddr),
    #[error("with TLS options or any tls:// server, all servers of a line must begin with tls://")]
    PartlyTls,
}

/// Reads all keys, and fails at the first mistake.
pub fn parse(data: &Data, identity: &Identity) -> Result<Settings, Error> {
    let (mut settings, mut files) = (Settings::default(), Vec::new());
    for (key, text) in data {
        let of_key = |problem| Error::Key(key.clone(), problem);
        match (key.as_str(), key.strip_suffix(".zone")) {
            (_, Some(zone)) => {
                let zone = outside_cluster(absolute(zone, "").map_err(of_key)?, identity).map_err(of_key)?;
                settings.records.add_zone(&zone, records::soa(&identity.domain));
                files.push((key, text, zone));
            }
            ("records", _) => files.push((key, text, String::new())),
            ("forward", _) => {}
            _ if key.ends_with(".crt") => drop(authorities(text).map_err(of_key)?),
            _ => return Err(of_key(Problem::UnknownKey)),
        }
    }
    each_line("forward", data.get("forward").map_or("", String::as_str), |words| {
        let rule = rule(words, data, identity)?;
        if !settings.records.delegate(&rule.zone) {
            return Err(Problem::Twice(words[0].clone()));
        }
        settings.rules.push(rule);
        Ok(())
    })?;
    for (key, text, zone) in files {
        each_line(key, text, |words| {
            let (owner, record) = record::parse(words, &zone)?;
            let owner = outside_cluster(owner, identity)?;
            if settings.records.add(&owner, record) { Ok(()) } else { Err(Problem::BesideAlias(owner)) }
        })?;
    }
    Ok(settings)
}

/// Passes on the words of each line that has any.
fn each_line(key: &str, text: &str, mut read: impl FnMut(&[String]) -> Result<(), Problem>) -> Result<(), Error> {
    for (number, line) in (1..).zip(text.lines()) {
        let outcome = words(line).and_then(|words| if words.is_empty() { Ok(()) } else { read(&words) });
        outcome.map_err(|problem| Error::Line(key.to_owned(), number, problem))?;
    }
    Ok(())
}

/// Splits a line up to its comment. Within quotes, a backslash protects the next character.
fn words(line: &str) -> Result<Vec<String>, Problem> {
    let (mut words, mut rest) = (Vec::new(), line.trim_start());
    while !rest.is_empty() && !rest.starts_with(['#', ';']) {
        let mut word = String::new();
        if let Some(quoted) = rest.strip_prefix('"') {
            let mut characters = quoted.chars();
            loop {
                match characters.next().ok_or(Problem::Missing("a closing quote"))? {
                    '"' => break,
                    '\\' => word.extend(characters.next()),
                    other => word.push(other),
                }
            }
            rest = characters.as_str();
        } else {
            let (bare, after) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            word.push_str(bare);
            rest = after;
        }
        words.push(word);
        rest = rest.trim_start();
    }
    Ok(words)
}

/// Converts a name to a text as in [`name`]. As in a zone file, it is below `origin` unless it ends with a dot.
fn absolute(word: &str, origin: &str) -> Result<String, Problem> {
    let text = match word.strip_suffix('.') {
        Some(complete) => complete.to_owned(),
        None if origin.is_empty() => word.to_owned(),
        None if word == "@" => origin.to_owned(),
        None => format!("{word}.{origin}"),
    };
    let is_valid = !word.is_empty() && name::encode(&text).is_some();
    if is_valid { Ok(text.to_lowercase()) } else { Err(Problem::Invalid(word.to_owned(), "a DNS name")) }
}

fn outside_cluster(text: String, identity: &Identity) -> Result<String, Problem> {
    if name::below(&text, &identity.domain).is_some() { Err(Problem::InCluster(text)) } else { Ok(text) }
}

/// Reads `ZONE SERVER… [tls_servername=NAME] [ca=KEY]`.
fn rule(words: &[String], data: &Data, identity: &Identity) -> Result<Rule, Problem> {
    let zone = outside_cluster(absolute(&words[0], "")?, identity)?;
    let (mut servers, mut tls, mut has_plain) = (Vec::new(), None::<Tls>, false);
    for word in &words[1..] {
        let invalid = |expected| Problem::Invalid(word.clone(), expected);
        match (word.split_once('='), word.strip_prefix("tls://")) {
            (Some(("tls_servername", host)), _) => {
                let host = ServerName::try_from(host.to_owned()).map_err(|_| invalid("the name of a server"))?;
                tls.get_or_insert_default().server_name = Some(host);
            }
            (Some(("ca", key)), _) => {
                let text = data.get(key).ok_or_else(|| invalid("a key of this ConfigMap"))?;
                tls.get_or_insert_default().authorities = authorities(text)?;
            }
            (Some(_), _) => return Err(invalid("one of the options tls_servername and ca")),
            (None, Some(server)) => {
                tls.get_or_insert_default();
                servers.push(address(server, TLS_PORT)?);
            }
            (None, None) => {
                has_plain = true;
                servers.push(address(word, PORT)?);
            }
        }
    }
    match servers.iter().find(|server| identity.addresses.contains(server)) {
        Some(own) => Err(Problem::Loop(*own)),
        None if servers.is_empty() => Err(Problem::Missing("a server after the zone")),
        // Falling back to plain DNS would let anybody on the path turn TLS off.
        None if has_plain && tls.is_some() => Err(Problem::PartlyTls),
        None => Ok(Rule { zone, servers, tls }),
    }
}

fn address(word: &str, port: u16) -> Result<SocketAddr, Problem> {
    let address = word.parse().or_else(|_| word.parse().map(|ip| SocketAddr::new(ip, port)));
    address.map_err(|_| Problem::Invalid(word.to_owned(), "an IP address with an optional port"))
}

fn authorities(pem: &str) -> Result<Vec<CertificateDer<'static>>, Problem> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
    match RootCertStore::empty().add_parsable_certificates(certificates.iter().cloned()) {
        (1.., 0) => Ok(certificates),
        _ => Err(Problem::Missing("certificates in PEM format")),
    }
}
