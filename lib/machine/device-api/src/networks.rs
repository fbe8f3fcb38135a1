//! The annotation with which a pod asks for network cards and names their interfaces.

/// The maximum number of cards in the annotation.
const MAX_ENTRIES: usize = 32;
/// IFNAMSIZ, without the terminating NUL.
const MAX_INTERFACE_BYTES: usize = 15;
const MAX_CLASS_BYTES: usize = 63;
/// Every pod has `lo` and `eth0`, and the kernel reserves `all` and `default` for sysctls.
const RESERVED: [&str; 4] = ["lo", "eth0", "all", "default"];

/// An entry of [`NETWORKS_ANNOTATION`](crate::NETWORKS_ANNOTATION).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkRequest {
    pub class: String,
    /// The name in the pod. Entries that give none get `net1`, `net2` and so on.
    pub interface: String,
}

/// A mistake in the annotation.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNetworks {
    #[error("must list at most {MAX_ENTRIES} NICs")]
    TooMany,
    #[error("{0:?} is not the name of a device class; write CLASS or CLASS@INTERFACE, separated by commas")]
    Class(String),
    #[error("the interface name {0:?} must have 1 to {MAX_INTERFACE_BYTES} letters, digits, '-' or '_'")]
    Interface(String),
    #[error("the interface name {0:?} is taken")]
    Taken(String),
}

/// Parses `CLASS[@INTERFACE],…`. An empty text asks for nothing.
///
/// # Errors
/// The text has another form, or a name that the pod cannot have.
pub fn parse_networks(text: &str) -> Result<Vec<NetworkRequest>, InvalidNetworks> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let mut entries = Vec::new();
    let mut taken: Vec<String> = RESERVED.map(str::to_owned).into();
    for entry in text.split(',').map(str::trim) {
        let (class, interface) = entry.split_once('@').map_or((entry, None), |(class, name)| (class, Some(name)));
        match interface.map(str::to_owned) {
            _ if entries.len() == MAX_ENTRIES => return Err(InvalidNetworks::TooMany),
            _ if !is_class(class) => return Err(InvalidNetworks::Class(class.to_owned())),
            Some(name) if !is_interface(&name) => return Err(InvalidNetworks::Interface(name)),
            Some(name) if taken.contains(&name) => return Err(InvalidNetworks::Taken(name)),
            name => taken.extend(name),
        }
        entries.push((class, interface));
    }
    let complete = |(class, interface): (&str, Option<&str>)| {
        let interface = interface.map_or_else(|| default_interface(&taken), str::to_owned);
        taken.push(interface.clone());
        NetworkRequest { class: class.to_owned(), interface }
    };
    Ok(entries.into_iter().map(complete).collect())
}

/// Returns the first of `net1`, `net2` and so on that is not taken.
pub fn default_interface(taken: &[String]) -> String {
    (1..=taken.len() + 1).map(|number| format!("net{number}")).find(|name| !taken.contains(name)).unwrap_or_default()
}

fn is_class(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let has_loose_dash = name.starts_with('-') || name.ends_with('-');
    (1..=MAX_CLASS_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) && !has_loose_dash
}

fn is_interface(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=MAX_INTERFACE_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_gets_a_name_of_its_own() {
        for (text, expected) in [
            (" ", ""),
            ("storage", "storage@net1"),
            ("a, a ,b@fast_0", "a@net1 a@net2 b@fast_0"),
            ("a,b@net1,c", "a@net2 b@net1 c@net3"),
        ] {
            let requests = parse_networks(text).unwrap();
            let shown: Vec<_> = requests.iter().map(|entry| format!("{}@{}", entry.class, entry.interface)).collect();
            assert_eq!(shown.join(" "), expected, "{text}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        use InvalidNetworks::{Class, Interface, Taken, TooMany};
        for (text, expected) in [
            ("a,", Class(String::new())),
            ("default/storage", Class("default/storage".into())),
            ("a-@net1", Class("a-".into())),
            ("a@", Interface(String::new())),
            ("a@net%d", Interface("net%d".into())),
            ("a@sixteen-letters-", Interface("sixteen-letters-".into())),
            ("a@eth0", Taken("eth0".into())),
            ("a@x,b@x", Taken("x".into())),
            (&["a"; 33].join(","), TooMany),
        ] {
            assert_eq!(parse_networks(text), Err(expected), "{text}");
        }
    }

    #[test]
    fn fuzz_networks_annotation() {
        fuzzing::check_text(5000, &["sriov, fast@net1,fast@data_0"], |text| {
            let Ok(requests) = parse_networks(text) else { return false };
            let mut names = std::collections::BTreeSet::from(RESERVED);
            assert!(
                requests.iter().all(|request| is_interface(&request.interface) && names.insert(&request.interface))
            );
            true
        });
    }
}
