//! `machine.logging`: servers that receive the machine's logs.

use std::fmt;

use super::{HostPort, distinct};
use crate::reader::{Field, Map};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LogDestination {
    pub transport: Transport,
    pub address: HostPort,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Transport {
    Tcp,
    Udp,
}

impl fmt::Display for LogDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.transport {
            Transport::Tcp => write!(f, "tcp://{}", self.address),
            Transport::Udp => write!(f, "udp://{}", self.address),
        }
    }
}

pub(super) fn read(map: Map<'_>) -> Vec<LogDestination> {
    let destinations = distinct(&map.items("destinations"), destination);
    map.finish();
    destinations
}

fn destination(field: &Field<'_>) -> Option<LogDestination> {
    let map = field.map();
    let form = "is not of the form tcp://host:port or udp://host:port";
    let destination = map.required("endpoint").and_then(|f| f.parse(|text| endpoint(text).ok_or(form.into())));
    if let Some(format) = map.optional("format") {
        format.parse(|text| if text == "json_lines" { Ok(()) } else { Err("is not a format (json_lines)".into()) });
    }
    map.finish();
    destination
}

fn endpoint(text: &str) -> Option<LogDestination> {
    let (transport, rest) = match text.split_once("://")? {
        ("tcp", rest) => (Transport::Tcp, rest),
        ("udp", rest) => (Transport::Udp, rest),
        _ => return None,
    };
    Some(LogDestination { transport, address: HostPort::parse(rest.strip_suffix('/').unwrap_or(rest), None)? })
}
