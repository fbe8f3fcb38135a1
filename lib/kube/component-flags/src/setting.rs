//! The types of the flag table. A [`Setting`] is one row, [`Support`] says how Corten treats the row, and a [`Verdict`]
//! is the result of validating a value.
//!
//! A setting is *followed* if Corten's component acts on it, as opposed to accepting and ignoring it.

use serde_json::Value;

use crate::error::Error;
use crate::kind::Kind;

/// How Corten treats a setting. Each string gives the reason, or names what to use instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    Works,
    /// The setting works, but `machined` (the node's management daemon) sets it, so a machine configuration must not.
    Managed(&'static str),
    /// The setting is ignored without a warning, because it concerns a mechanism that Corten does not have.
    NoMeaning(&'static str),
    /// The setting is ignored with a warning.
    NotFollowed(&'static str),
    /// The setting is an error.
    Refused(&'static str),
}

/// A group of settings that Corten treats in the same way and for the same reason.
pub(crate) type Group = (Support, &'static [Setting]);

/// A flag, a field of the component's configuration file, or a flag that sets such a field.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The name without leading dashes.
    pub flag: Option<&'static str>,
    /// The path with dots, such as `authorization.mode`.
    pub field: Option<&'static str>,
    pub kind: Kind,
    /// Values that ask for what Corten does anyway; see [`Setting::unless`].
    built_in: &'static [&'static str],
}

/// The result of validating an acceptable value. A value that prevents the component from starting is an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Followed,
    /// The component follows the setting, but a machine configuration must not contain it.
    Managed(&'static str),
    /// The setting is dropped without a warning, because it would have no effect.
    Ignored,
    /// The setting is dropped with a warning that gives this reason.
    NotFollowed(&'static str),
}

impl Verdict {
    /// Returns the text of the warning, which is shown after the setting's name. Only `NotFollowed` has a warning.
    pub fn warning(self) -> Option<String> {
        let Verdict::NotFollowed(reason) = self else { return None };
        Some(format!("has no effect yet: {reason}"))
    }

    /// Logs the warning for the setting `name`, if there is one.
    pub(crate) fn log_warning(self, name: &str) {
        if let Some(warning) = self.warning() {
            tracing::warn!("{name} {warning}");
        }
    }

    /// Returns whether the setting is passed on to the component.
    pub(crate) fn is_followed(self) -> bool {
        matches!(self, Verdict::Followed | Verdict::Managed(_))
    }
}

pub(crate) const fn flag(name: &'static str, kind: Kind) -> Setting {
    Setting { flag: Some(name), field: None, kind, built_in: &[] }
}

pub(crate) const fn field(path: &'static str, kind: Kind) -> Setting {
    Setting { flag: None, field: Some(path), kind, built_in: &[] }
}

impl Setting {
    /// Names the field of the configuration file that the flag overrides.
    pub(crate) const fn sets(self, path: &'static str) -> Self {
        Setting { field: Some(path), ..self }
    }

    /// Lists values that ask for what Corten does anyway, and so cause neither a warning nor an error. A value that
    /// ends in `*` is a prefix.
    pub(crate) const fn unless(self, built_in: &'static [&'static str]) -> Self {
        Setting { built_in, ..self }
    }

    /// Decides what happens to a value of this setting.
    pub(crate) fn judge(&self, support: Support, value: &Value) -> Result<Verdict, Error> {
        let text = self.kind.format(value);
        let is_built_in = self.built_in.iter().any(|built_in| match built_in.strip_suffix('*') {
            Some(prefix) => text.starts_with(prefix),
            None => self.kind.is_same(built_in, &text),
        });
        match support {
            Support::Works => Ok(Verdict::Followed),
            // A machine configuration may repeat the value that Corten sets anyway.
            Support::Managed(_) if is_built_in => Ok(Verdict::Followed),
            Support::Managed(advice) => Ok(Verdict::Managed(advice)),
            Support::NoMeaning(_) => Ok(Verdict::Ignored),
            // An unsupported setting is harmless if it is empty, or asks for what Corten does anyway.
            _ if is_built_in || text.is_empty() => Ok(Verdict::Ignored),
            Support::NotFollowed(reason) => Ok(Verdict::NotFollowed(reason)),
            Support::Refused(advice) => Err(Error::Refused(advice)),
        }
    }
}
