//! `machine.layers`: signed images with drivers, firmware and libraries.

use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

/// Each layer takes a loop device and a download.
const MAX_LAYERS: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    pub name: String,
    /// An `http://`, `https://` or `oci://` address, which may have `{kernel}` in it.
    pub source: String,
}

pub(super) fn read(machine: &Map<'_>) -> Vec<Layer> {
    let mut layers: Vec<Layer> = Vec::new();
    for field in machine.items("layers") {
        let Some(layer) = layer(&field) else { continue };
        if layers.iter().any(|other| other.name == layer.name) {
            field.reject(format!("layer {:?} is listed twice", layer.name));
        } else if layers.len() == MAX_LAYERS {
            field.reject(format!("a machine can have at most {MAX_LAYERS} layers"));
        }
        layers.push(layer);
    }
    layers
}

fn layer(field: &Field<'_>) -> Option<Layer> {
    let map = field.map();
    let name = map.required("name").and_then(|f| f.parse(values::host_name));
    // Refused because it holds a password, the address must not appear in the message.
    let source = map.required("source").and_then(|f| f.parse_secret(source));
    map.finish();
    Some(Layer { name: name?, source: source? })
}

fn source(text: &str) -> Result<String, Invalid> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    let rest = rest.replace("{kernel}", "kernel");
    let (host, path) = rest.split_once('/').unwrap_or_default();
    let is_graphic = rest.bytes().all(|byte| byte.is_ascii_graphic());
    if !matches!(scheme, "http" | "https" | "oci") || host.is_empty() || path.is_empty() || !is_graphic {
        Err("is not of the form https://HOST/PATH, http://HOST/PATH or oci://REGISTRY/IMAGE".into())
    } else if rest.contains(['{', '}']) {
        Err("has a placeholder other than {kernel}".into())
    } else if host.contains('@') || rest.contains(['?', '#']) {
        // Every reader sees the source, and the manifest's address is made by appending to it.
        Err("must not have credentials, a query or a fragment".into())
    } else {
        Ok(text.to_owned())
    }
}
