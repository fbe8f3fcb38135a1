//! The section `machine.devices`: classes and MIG here, their interfaces in `network`, virtual functions in `sriov`.

mod network;
mod sriov;
#[cfg(test)]
mod tests;

use apimachinery::names;
use device_api::{Class, MAX_CLASS_NAME_BYTES, Mig, Selector, Settings};

pub(super) use self::network::check_subnets;
use super::{MANAGED, components};
use crate::config::Devices;
use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

/// Flags that carry the service's identity, repeat other fields or tell machined where to ask.
const MANAGED_FLAGS: &[&str] = &["cluster-cidr", "config", "kubeconfig", "node-name", "run-dir"];
const MAX_REPLICAS: u8 = 64;
/// No GPU has more compute slices for MIG instances.
const MAX_MIG_SLICES: u32 = 7;

pub(super) fn read(map: Map<'_>) -> Devices {
    let flag = |name| map.optional(name).and_then(|f| f.boolean());
    let devices = Devices {
        enabled: flag("disabled") != Some(true),
        settings: Settings {
            default_classes: flag("defaultClasses") != Some(false),
            node_labels: flag("nodeLabels") != Some(false),
            classes: classes(&map.items("classes")),
            mig: migs(&map.items("mig")),
        },
        extra_args: components::read_args(&map, |name, _, field| {
            if MANAGED_FLAGS.contains(&name.replace('_', "-").as_str()) {
                field.reject(MANAGED);
            }
        }),
        sriov: sriov::read(&map.items("sriov")),
    };
    map.finish();
    devices
}

fn classes(fields: &[Field<'_>]) -> Vec<Class> {
    let mut classes: Vec<Class> = Vec::new();
    for field in fields {
        let Some(class) = class(field, &classes) else { continue };
        if classes.iter().any(|other| other.name == class.name) {
            field.reject(format!("device class {:?} is listed twice", class.name));
        } else if let Some(other) = classes.iter().find(|other| other.resource_name == class.resource_name) {
            field
                .reject(format!("device class {:?} already has the resource name {}", other.name, other.resource_name));
        }
        classes.push(class);
    }
    classes
}

fn class(field: &Field<'_>, earlier: &[Class]) -> Option<Class> {
    let map = field.map();
    let name = map.required("name").and_then(|f| f.parse(class_name));
    let selector = map.required("selector").and_then(|f| f.parse(selector));
    let resource_field = map.optional("resourceName");
    let replicas_field = map.optional("replicas");
    let resource_name = resource_field.as_ref().and_then(|f| f.parse(extended_resource));
    let replicas = replicas_field.as_ref().and_then(|f| small(f, 1, MAX_REPLICAS)).unwrap_or(1);
    let network = map.optional("network").map(|f| network::read(f.map(), earlier));
    map.finish();
    if network.is_some() {
        if let Some(field) = resource_field {
            field.reject("cannot be combined with network: the annotation of a pod asks for corten.dev/NAME");
        }
        if let Some(field) = replicas_field.filter(|_| replicas > 1) {
            field.reject("cannot be combined with network: an interface is in only one pod");
        }
    }
    let name = name?;
    let resource_name = resource_name.unwrap_or_else(|| device_api::resource_name(&name));
    Some(Class { name, selector: selector?, resource_name, replicas, network: network.unwrap_or_default() })
}

/// Reads a whole number of a type that is narrower than `u32`.
fn small<T: Into<u32> + TryFrom<u32>>(field: &Field<'_>, smallest: T, largest: T) -> Option<T> {
    T::try_from(field.number(smallest.into(), largest.into())?).ok()
}

fn class_name(text: &str) -> Result<String, Invalid> {
    let name = values::host_name(text).ok().filter(|name| name.len() <= MAX_CLASS_NAME_BYTES);
    name.ok_or_else(|| {
        format!("is not a class name (lower-case letters, digits and dashes, at most {MAX_CLASS_NAME_BYTES})").into()
    })
}

/// Applies upstream's rule, by which the name must also be valid in a quota.
fn extended_resource(text: &str) -> Result<String, Invalid> {
    if text.contains("kubernetes.io/") || text.starts_with("requests.") {
        return Err("is a name that Kubernetes reserves".into());
    }
    if !text.contains('/') || !names::qualified_name(&format!("requests.{text}")).is_empty() {
        return Err("is not the name of an extended resource, such as example.com/fpga".into());
    }
    Ok(text.to_owned())
}

fn selector(text: &str) -> Result<Selector, Invalid> {
    Selector::try_from(text.to_owned()).map_err(|error| {
        // CEL quotes the source below each error, but a problem is one line.
        let error = error.to_string();
        let lines = error.lines().filter(|line| !line.starts_with(" | "));
        let errors: Vec<&str> = lines.map(|line| line.trim_start_matches("ERROR: <input>:")).collect();
        format!("is not a valid selector: {}", errors.join("; ")).into()
    })
}

/// Reads the selector of an item that configures hardware, where a second item could only contradict the first.
fn unique_selector<'a>(map: &Map<'_>, mut earlier: impl Iterator<Item = &'a Selector>) -> Option<Selector> {
    let field = map.required("selector")?;
    let selector = field.parse(selector)?;
    if earlier.any(|other| *other == selector) {
        field.reject("is the selector of an earlier item");
    }
    Some(selector)
}

fn migs(fields: &[Field<'_>]) -> Vec<Mig> {
    let mut migs: Vec<Mig> = Vec::new();
    for field in fields {
        let map = field.map();
        let selector = unique_selector(&map, migs.iter().map(|mig| &mig.selector));
        let profiles = map.required("profiles").map(|f| profiles(&f));
        map.finish();
        migs.extend(selector.zip(profiles).map(|(selector, profiles)| Mig { selector, profiles }));
    }
    migs
}

fn profiles(field: &Field<'_>) -> Vec<String> {
    let (profiles, slices): (Vec<String>, Vec<u32>) = field.list().iter().filter_map(|f| f.parse(profile)).unzip();
    let total: u32 = slices.iter().sum();
    if total > MAX_MIG_SLICES {
        field.reject(format!("these instances need {total} slices, but a GPU has at most {MAX_MIG_SLICES}"));
    }
    profiles
}

/// Parses `3g.40gb` or a variant such as `1g.10gb+me`. Also returns the number of compute slices.
fn profile(text: &str) -> Result<(String, u32), Invalid> {
    let (size, variant) = text.split_once(['+', '-']).unwrap_or((text, "plain"));
    let is_variant = !variant.is_empty() && variant.bytes().all(|b| b.is_ascii_lowercase() || b == b'.');
    let sizes = size.strip_suffix("gb").and_then(|size| size.split_once("g."));
    match sizes.map(|(slices, memory)| (slices.parse(), memory.parse::<u16>())) {
        Some((Ok(slices @ 1..=MAX_MIG_SLICES), Ok(1..))) if is_variant => Ok((text.to_owned(), slices)),
        _ => Err("is not a MIG profile, such as 3g.40gb or 1g.10gb+me".into()),
    }
}
