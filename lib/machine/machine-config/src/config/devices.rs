//! The types of `machine.devices`.

use std::collections::BTreeMap;

use device_api::{Selector, Settings};

use super::ExtraArgs;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Devices {
    /// Runs `device-manager`. Virtual functions are made either way.
    pub enabled: bool,
    /// The content of its configuration file.
    pub settings: Settings,
    /// Its flags by name, without the leading dashes.
    pub extra_args: ExtraArgs,
    pub sriov: Vec<SriovCard>,
}

impl Default for Devices {
    fn default() -> Self {
        Self { enabled: true, settings: Settings::default(), extra_args: ExtraArgs::new(), sriov: Vec::new() }
    }
}

/// The virtual functions of each card that a selector matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SriovCard {
    pub selector: Selector,
    pub count: u16,
    /// The settings of all functions. They have no `mac`.
    pub defaults: Function,
    /// Overrides of single settings, by the function's number, which is below `count`.
    pub functions: BTreeMap<u16, Function>,
}

/// The settings of a virtual function, as far as the configuration names them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Function {
    pub mac: Option<[u8; 6]>,
    /// The tag that the card adds and strips; 0 for none.
    pub vlan: Option<u16>,
    pub trust: Option<bool>,
    pub spoof_check: Option<bool>,
    pub driver: Option<String>,
}
