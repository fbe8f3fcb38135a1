//! Reads the ConfigMap `kube-system/cluster-dns`, which `docs/networking/dns.md` describes. Pure.

mod dialect;
#[cfg(test)]
mod tests;
mod zone_file;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use pki::Roots;
use rustls_pki_types::ServerName;

use crate::records::{self, Records};
use crate::wire::{PORT, name, rtype};
use zone_file::Line;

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
    /// `None` for the public authorities.
    pub authorities: Option<Roots>,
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
    #[error("{1} in {0:?}")]
    Syntax(String, String),
    #[error("{0} is not supported; {1}")]
    Unsupported(&'static str, &'static str),
    #[error("{0:?} is in the cluster's domain")]
    InCluster(String),
    #[error("{0:?} is outside the zone")]
    OutsideZone(String),
    #[error("the zone {0:?} is defined twice")]
    DuplicateZone(String),
    #[error("{0:?} has a CNAME and another record")]
    CnameConflict(String),
    #[error("{0} is the address of cluster DNS itself")]
    Loop(SocketAddr),
    #[error("with TLS options or any tls:// server, all servers of a line must begin with tls://")]
    MixedTls,
}

/// Reads all keys, and fails at the first mistake.
pub fn parse(data: &Data, identity: &Identity) -> Result<Settings, Error> {
    let mut settings = Settings::default();
    let mut files = Vec::new();
    for (key, text) in data {
        let of_key = |problem| Error::Key(key.clone(), problem);
        match (key.as_str(), key.strip_suffix(".zone")) {
            (_, Some(zone)) => {
                let zone = zone_name(zone, identity).map_err(of_key)?;
                settings.records.add_zone(&zone, records::soa(&identity.domain));
                files.push((key, text, zone));
            }
            ("records", _) => files.push((key, text, String::new())),
            ("forward", _) => {}
            _ if key.ends_with(".crt") => drop(authorities(text).map_err(of_key)?),
            _ => return Err(of_key(Problem::UnknownKey)),
        }
    }
    let in_forward = |(line, problem)| Error::Line("forward".to_owned(), line, problem);
    for entry in dialect::entries(data.get("forward").map_or("", String::as_str)).map_err(in_forward)? {
        let words: Vec<&str> =
            entry.words.iter().filter(|word| !word.is_empty()).map(|word| word.trim_matches('"')).collect();
        let rule = rule(&words, data, identity).map_err(|problem| in_forward((entry.line, problem)))?;
        if !settings.records.delegate(&rule.zone) {
            return Err(in_forward((entry.line, Problem::DuplicateZone(words[0].to_owned()))));
        }
        settings.rules.push(rule);
    }
    for (key, text, zone) in files {
        add_file(&mut settings.records, text, &zone, identity)
            .map_err(|(line, problem)| Error::Line(key.clone(), line, problem))?;
    }
    Ok(settings)
}

/// Adds the records of a zone file. An error comes with its line.
fn add_file(records: &mut Records, text: &str, zone: &str, identity: &Identity) -> Result<(), (usize, Problem)> {
    let is_delegation =
        |line: &Line| matches!(line.record.rtype, rtype::NS | rtype::DS) && !zone.is_empty() && line.owner != zone;
    let (delegations, lines): (Vec<_>, Vec<_>) = zone_file::parse(text, zone)?.into_iter().partition(is_delegation);
    // The resolvers of pods follow no referrals, so these names are forwarded.
    for Line { owner, .. } in delegations {
        records.delegate(&owner);
    }
    for Line { number, owner, record } in lines {
        let owner = outside_cluster(owner, identity).map_err(|problem| (number, problem))?;
        if record.rtype == rtype::SOA {
            records.add_zone(zone, record);
        } else if !records.add(&owner, record) {
            return Err((number, Problem::CnameConflict(owner)));
        }
    }
    Ok(())
}

/// Converts the name of a zone to a text as in [`name`].
fn zone_name(word: &str, identity: &Identity) -> Result<String, Problem> {
    let text = word.strip_suffix('.').unwrap_or(word);
    if word.is_empty() || name::encode(text).is_none() {
        return Err(Problem::Invalid(word.to_owned(), "a DNS name"));
    }
    outside_cluster(text.to_lowercase(), identity)
}

fn outside_cluster(text: String, identity: &Identity) -> Result<String, Problem> {
    if name::below(&text, &identity.domain).is_some() { Err(Problem::InCluster(text)) } else { Ok(text) }
}

/// Reads `ZONE SERVER… [tls_servername=NAME] [ca=KEY]`.
fn rule(words: &[&str], data: &Data, identity: &Identity) -> Result<Rule, Problem> {
    let zone = zone_name(words[0], identity)?;
    let mut servers = Vec::new();
    let mut tls = None::<Tls>;
    let mut has_plain = false;
    for word in &words[1..] {
        let invalid = |expected| Problem::Invalid((*word).to_owned(), expected);
        match (word.split_once('='), word.strip_prefix("tls://")) {
            (Some(("tls_servername", host)), _) => {
                let host = ServerName::try_from(host.to_owned()).map_err(|_| invalid("the name of a server"))?;
                tls.get_or_insert_default().server_name = Some(host);
            }
            (Some(("ca", key)), _) => {
                let text = data.get(key).ok_or_else(|| invalid("a key of this ConfigMap"))?;
                tls.get_or_insert_default().authorities = Some(authorities(text)?);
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
        None if has_plain && tls.is_some() => Err(Problem::MixedTls),
        None => Ok(Rule { zone, servers, tls }),
    }
}

fn address(word: &str, port: u16) -> Result<SocketAddr, Problem> {
    let address = word.parse().or_else(|_| word.parse().map(|ip| SocketAddr::new(ip, port)));
    address.map_err(|_| Problem::Invalid(word.to_owned(), "an IP address with an optional port"))
}

fn authorities(pem: &str) -> Result<Roots, Problem> {
    Roots::from_pem(pem.as_bytes()).map_err(|_| Problem::Missing("certificates in PEM format"))
}
