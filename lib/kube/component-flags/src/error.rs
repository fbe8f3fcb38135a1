//! The errors for a command-line flag or a configuration field that a component cannot start with.

/// What is wrong with a flag or field. The message omits the setting's name, which [`SettingError`] puts before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unknown {noun}{}", .similar.map(|name| format!(" (did you mean {name}?)")).unwrap_or_default())]
    Unknown { noun: String, similar: Option<&'static str> },
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("{value} is not supported; use {}", .supported.join(" or "))]
    Choice { value: String, supported: &'static [&'static str] },
    #[error("is not supported: {0}")]
    Refused(&'static str),
    /// The name of an admission plugin, and why it cannot be enabled or disabled.
    #[error("{0} {1}")]
    Plugin(&'static str, &'static str),
    #[error(transparent)]
    Gate(#[from] feature_gates::Error),
}

impl Error {
    /// Reports an unknown name, and suggests the closest known name if the difference looks like a typo.
    pub(crate) fn unknown(noun: String, name: &str, known: impl Iterator<Item = &'static str>) -> Self {
        const MAX_EDITS: usize = 3;
        let nearest = known.map(|known| (strsim::levenshtein(name, known), known)).min();
        // A short name allows fewer edits, because almost any other short name would be close to it.
        let similar = nearest.filter(|(edits, _)| *edits <= MAX_EDITS.min(name.len() / 2)).map(|(_, known)| known);
        Error::Unknown { noun, similar }
    }
}

/// An [`Error`] together with the name of the flag, or the path of the field, that caused it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name}: {source}")]
pub struct SettingError {
    pub name: String,
    pub source: Error,
}
