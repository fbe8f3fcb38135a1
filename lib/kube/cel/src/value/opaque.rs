//! Values of the types that Kubernetes' libraries add.

use std::fmt;
use std::net::IpAddr;

use apimachinery::quantity::Quantity;

use crate::authorizer::{AccessCheck, Authorizer, Decision};
use crate::re2::Regex;
use crate::semver::Semver;
use crate::types::Type;

/// A value that only the functions of its library can look into.
#[derive(Debug, PartialEq)]
pub enum Opaque<'a> {
    Quantity(Quantity),
    Semver(Semver),
    Url(Url),
    Ip(IpAddr),
    /// An address with the length of its prefix.
    Cidr(IpAddr, u8),
    Format(Format),
    Check(Check<'a>),
    Decision(Decision),
    /// A pattern that the interpreter has compiled for a function. Expressions never see it.
    Regex(Regex),
}

/// The parts of a URL.
#[derive(Debug, Default, PartialEq)]
pub struct Url {
    pub scheme: String,
    pub user: String,
    /// The name or address, with the port if there is one.
    pub host: String,
    pub escaped_path: String,
    pub query: String,
    pub fragment: String,
}

/// A named format of strings.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    pub name: &'static str,
    /// The length of a regular expression that is as expensive as the validation.
    pub regex_size: u64,
    /// Returns the reasons why a string is invalid.
    pub validate: fn(&str) -> Vec<String>,
}

/// An authorization check that is being built.
#[derive(Clone)]
pub struct Check<'a> {
    /// The current type of the builder, from `Authorizer` to `ResourceCheck`.
    pub stage: Type,
    pub authorizer: &'a dyn Authorizer,
    pub attributes: AccessCheck,
}

impl Opaque<'_> {
    pub fn type_of(&self) -> Type {
        match self {
            Opaque::Quantity(_) => Type::Quantity,
            Opaque::Semver(_) => Type::Semver,
            Opaque::Url(_) => Type::Url,
            Opaque::Ip(_) => Type::Ip,
            Opaque::Cidr(..) => Type::Cidr,
            Opaque::Format(_) => Type::Format,
            Opaque::Check(check) => check.stage.clone(),
            Opaque::Decision(_) => Type::Decision,
            Opaque::Regex(_) => Type::Dyn,
        }
    }

    /// Returns the number of bytes that a function may have to read.
    pub fn bytes(&self) -> usize {
        match self {
            Opaque::Semver(version) => version.bytes(),
            Opaque::Url(Url { scheme, user, host, escaped_path, query, fragment }) => {
                [scheme, user, host, escaped_path, query, fragment].map(String::len).iter().sum()
            }
            Opaque::Check(Check { attributes: it, .. }) => {
                let texts = [
                    &it.group,
                    &it.resource,
                    &it.subresource,
                    &it.namespace,
                    &it.name,
                    &it.field_selector,
                    &it.label_selector,
                ];
                texts.into_iter().chain([&it.verb]).chain(&it.path).map(String::len).sum()
            }
            _ => 0,
        }
    }
}

impl PartialEq for Format {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl PartialEq for Check<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.stage == other.stage && self.attributes == other.attributes
    }
}

impl fmt::Debug for Check<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.attributes.fmt(f)
    }
}

impl fmt::Display for Opaque<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Opaque::Quantity(quantity) => write!(f, "{quantity}"),
            Opaque::Semver(version) => write!(f, "{version}"),
            Opaque::Ip(address) => write!(f, "{address}"),
            Opaque::Cidr(address, length) => write!(f, "{address}/{length}"),
            other => f.write_str(other.type_of().name()),
        }
    }
}
