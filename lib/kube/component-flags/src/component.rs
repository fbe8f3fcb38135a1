//! Looks up and validates the flags and configuration fields of one component, such as the kubelet.
//!
//! Each flag or field has a row ([`Setting`]) in the tables under `table/`. The `judge_*` methods validate a value and
//! return a [`Verdict`], which says whether the component *follows* (acts on) the setting.

use serde_json::{Map, Value};

use crate::error::{Error, SettingError};
use crate::setting::{Group, Setting, Support, Verdict};

/// A Kubernetes component or the store (Corten's replacement for etcd), with the tables of its flags and configuration
/// fields.
#[derive(Debug, Clone, Copy)]
pub struct Component {
    /// The name of Corten's program.
    pub name: &'static str,
    /// The tables that apply to the component. Some are shared with other components.
    pub(crate) tables: &'static [&'static [Group]],
    /// A prefix, such as etcd's `experimental-`, that flags have only in some upstream versions.
    pub(crate) optional_prefix: &'static str,
}

impl Component {
    pub(crate) const fn new(name: &'static str, tables: &'static [&'static [Group]]) -> Self {
        Component { name, tables, optional_prefix: "" }
    }

    /// Lists all rows of the component.
    pub fn settings(self) -> impl Iterator<Item = (Support, &'static Setting)> {
        let groups = self.tables.iter().copied().flatten();
        groups.flat_map(|(support, settings)| settings.iter().map(|setting| (*support, setting)))
    }

    /// Finds a flag by its name without leading dashes. As upstream, `_` may stand for `-`.
    pub fn flag(self, name: &str) -> Option<(Support, &'static Setting)> {
        let name = name.strip_prefix(self.optional_prefix).unwrap_or(name).replace('_', "-");
        self.settings().find(|(_, setting)| setting.flag == Some(&name))
    }

    /// Validates a flag, given the values of all its occurrences.
    ///
    /// # Errors
    /// The flag is unknown or refused, or a value is malformed.
    pub fn judge_flag(self, name: &str, values: &[String]) -> Result<Verdict, Error> {
        let known = self.settings().filter_map(|(_, setting)| setting.flag);
        let (support, setting) = self.flag(name).ok_or_else(|| Error::unknown("flag".into(), name, known))?;
        let value = setting.kind.parse(values)?;
        setting.judge(support, &value)
    }

    /// Validates the field at a path such as `authorization.mode`. Returns `None` if the path names a section, such as
    /// `authorization`. The caller must then validate each field inside that section.
    ///
    /// # Errors
    /// The field is unknown or refused, or has the wrong type.
    pub fn judge_field(self, path: &str, value: &Value) -> Result<Option<Verdict>, Error> {
        // As in Go, a null field is the same as an absent field, so it is dropped without a warning.
        if value.is_null() {
            return Ok(Some(Verdict::Ignored));
        }
        let known = || self.settings().filter_map(|(_, setting)| setting.field);
        // A section is a mapping that contains known fields, such as `authorization`.
        let is_section = || known().any(|field| field.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')));
        match self.settings().find(|(_, setting)| setting.field == Some(path)) {
            Some((support, setting)) => {
                // The type matters only for values that are passed on to the component.
                if matches!(support, Support::Works | Support::Managed(_)) {
                    setting.kind.check(value)?;
                }
                setting.judge(support, value).map(Some)
            }
            None if !is_section() => Err(Error::unknown("field".into(), path, known())),
            None if value.is_object() => Ok(None),
            None => Err(Error::Expected("a mapping")),
        }
    }

    /// Returns those fields of a configuration file that the component acts on, and logs warnings about the others.
    ///
    /// # Errors
    /// The first error of [`Component::judge_field`].
    pub fn followed_fields(self, document: &Value) -> Result<Value, SettingError> {
        self.filter_section("", document)
    }

    /// Filters one mapping of the file recursively. `prefix` is the mapping's path with a trailing dot, or empty at the
    /// top.
    fn filter_section(self, prefix: &str, section: &Value) -> Result<Value, SettingError> {
        let mut followed = Map::new();
        for (name, value) in section.as_object().into_iter().flatten() {
            let path = format!("{prefix}{name}");
            match self.judge_field(&path, value) {
                Ok(Some(verdict)) => {
                    verdict.log_warning(&path);
                    if verdict.is_followed() {
                        followed.insert(name.clone(), value.clone());
                    }
                }
                Ok(None) => {
                    let nested = self.filter_section(&format!("{path}."), value)?;
                    if nested != Value::Object(Map::new()) {
                        followed.insert(name.clone(), nested);
                    }
                }
                Err(source) => return Err(SettingError { name: path, source }),
            }
        }
        Ok(followed.into())
    }
}
