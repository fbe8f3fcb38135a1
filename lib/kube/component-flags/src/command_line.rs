//! Parses a component's command line with the syntax of Go programs, and checks each flag against the flag table.
//!
//! A flag is *followed* if Corten's component acts on it. Followed flags are normalized to `--name=value` and passed on
//! to the component's own argument parser. Any other flag in the table is ignored, ignored with a warning, or rejected,
//! as the table specifies.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::component::Component;
use crate::error::{Error, SettingError};
use crate::kind::Kind;
use crate::setting::{Setting, Support};

/// A command line from which the flags that the component ignores have been removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommandLine {
    /// The input of the component's own argument parser: the program's name, the followed flags as `--name=value`, and
    /// finally the arguments that are not in the flag table, such as `--help`.
    pub args: Vec<String>,
    /// All flags that the component follows, by name without dashes.
    pub flags: BTreeMap<&'static str, String>,
    /// The flags that override a field of the configuration file, each as the field's path and its new value.
    fields: Vec<(&'static str, Value)>,
}

/// All occurrences of one flag on a command line.
struct Occurrences {
    support: Support,
    setting: &'static Setting,
    values: Vec<String>,
}

impl CommandLine {
    /// Parses `args`, which start with the program's name, and logs a warning for each flag that the table marks
    /// `NotFollowed` (ignored with a warning).
    ///
    /// # Errors
    /// A flag is refused, or its value is missing or malformed.
    pub fn new(component: Component, args: impl IntoIterator<Item: Into<String>>) -> Result<Self, SettingError> {
        let mut args = args.into_iter().map(Into::<String>::into);
        let mut line = CommandLine { args: args.next().into_iter().collect(), ..CommandLine::default() };
        let mut flags = BTreeMap::new();
        let mut unknown_args = Vec::new();
        while let Some(arg) = args.next() {
            let (word, inline_value) = match arg.split_once('=') {
                Some((word, value)) => (word, Some(value)),
                None => (arg.as_str(), None),
            };
            let name = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
            let Some((support, setting)) = name.and_then(|name| component.flag(name)) else {
                unknown_args.push(arg);
                continue;
            };
            // As in Go, a Boolean flag without `=` means true, and any other flag takes the next argument as its value.
            let value = match inline_value {
                Some(value) => Some(value.to_owned()),
                None if setting.kind == Kind::Bool => Some("true".to_owned()),
                None => args.next(),
            };
            let Some(value) = value else {
                return Err(SettingError { name: word.to_owned(), source: Error::Expected("a value") });
            };
            let entry = flags.entry(setting.flag.unwrap_or_default());
            entry.or_insert(Occurrences { support, setting, values: Vec::new() }).values.push(value);
        }
        for (name, Occurrences { support, setting, values }) in flags {
            let name = format!("--{name}");
            line.add(&name, support, setting, &values).map_err(|source| SettingError { name, source })?;
        }
        line.args.extend(unknown_args);
        Ok(line)
    }

    /// Validates one flag, given the values of all its occurrences, and keeps it if the component follows it.
    fn add(&mut self, name: &str, support: Support, setting: &Setting, texts: &[String]) -> Result<(), Error> {
        let value = setting.kind.parse(texts)?;
        // The verdict says whether the flag is followed or ignored. A rejected flag is an error.
        let verdict = setting.judge(support, &value)?;
        verdict.log_warning(name);
        if !verdict.is_followed() {
            return Ok(());
        }
        let text = setting.kind.format(&value);
        if let Some(flag) = setting.flag {
            self.flags.insert(flag, text.clone());
        }
        // A flag that has a field in the configuration file overrides that field. Other flags stay arguments.
        match (setting.field, setting.kind) {
            (Some(path), _) => self.fields.push((path, value)),
            (None, Kind::Repeated) => self.args.extend(texts.iter().map(|text| format!("{name}={text}"))),
            // An empty list or choice is not passed on, so that the component uses its default.
            (None, kind) if text.is_empty() && kind != Kind::Text => {}
            (None, _) => self.args.push(format!("{name}={text}")),
        }
        Ok(())
    }

    /// Overwrites the fields of `document` that were also given as flags. `document` is the configuration file as
    /// returned by [`Component::followed_fields`].
    pub fn override_fields(&self, document: &mut Value) {
        for (path, value) in &self.fields {
            let mut field = &mut *document;
            for name in path.split('.') {
                field = &mut field[name];
            }
            *field = value.clone();
        }
    }
}
