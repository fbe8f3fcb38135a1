//! Compares the outcome of a step with its expectations.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::parse::word;
use super::templates::yaml;
use crate::api::session::Reply;

/// Characters of an outcome that a failure shows.
const SHOWN: usize = 800;

/// The values for `$name`.
#[derive(Default)]
pub struct Variables(BTreeMap<String, String>);

impl Variables {
    pub fn set(&mut self, name: &str, value: impl Into<String>) {
        self.0.insert(name.to_owned(), value.into());
    }

    /// Replaces the known names and leaves the others, which belong to a shell or a pattern.
    pub fn expand(&self, text: &str) -> String {
        let mut parts = text.split('$');
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let bare = part.split_at(part.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(part.len()));
            let (name, rest) = part.strip_prefix('{').and_then(|part| part.split_once('}')).unwrap_or(bare);
            expanded.extend(self.0.get(name).map_or(["$", part], |value| [value, rest]));
        }
        expanded
    }
}

/// The answer to a request, an event, a list of calls or the output of a command.
#[derive(Default)]
pub struct Outcome {
    /// An HTTP status or an exit code.
    pub status: u16,
    pub json: Value,
    body: String,
    headers: Vec<String>,
}

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Self {
        let line = |(name, value): (_, &http::HeaderValue)| {
            format!("{name}: {}", String::from_utf8_lossy(value.as_bytes()).replace("\\\"", "\""))
        };
        let headers = reply.headers.iter().map(line).collect();
        Self { headers, ..Self::new(reply.status, String::from_utf8_lossy(&reply.body).into_owned()) }
    }
}

impl Outcome {
    pub fn new(status: u16, body: String) -> Self {
        Self { status, json: serde_json::from_str(&body).unwrap_or_default(), body, headers: Vec::new() }
    }

    pub fn succeeded(&self) -> bool {
        matches!(self.status, 0 | 200..300)
    }

    /// Fails at the first expectation that does not hold, and saves the values asked for before it.
    pub fn check(&self, expectations: &[String], variables: &mut Variables) -> Result<()> {
        let has_status = expectations.iter().any(|line| line.starts_with("=>"));
        ensure!(has_status || self.succeeded(), "wanted success\n     got {}", self.summary());
        for line in expectations {
            let line = variables.expand(line);
            let (mark, rest) = word(&line);
            let (holds, actual) = match (mark, word(rest)) {
                ("=>", (status, text)) => (self.status.to_string() == status && self.contains(text), self.summary()),
                (">", _) => (self.contains(rest), self.summary()),
                ("-", _) => (!self.contains(rest), self.summary()),
                ("save", (name, pointer)) => {
                    let value = self.json.pointer(pointer).with_context(|| format!("no {pointer} in {}", self.body))?;
                    variables.set(name, value.as_str().map_or_else(|| value.to_string(), str::to_owned));
                    continue;
                }
                (_, (pointer, wanted)) => {
                    let (pointer, wanted) = if pointer.starts_with('/') { (pointer, wanted) } else { ("", rest) };
                    let actual = self.json.pointer(pointer).unwrap_or(&Value::Null);
                    let wanted = yaml(wanted)?;
                    let shown = if actual.is_null() { self.summary() } else { shorten(&actual.to_string()) };
                    (if mark == "=" { *actual == wanted } else { includes(actual, &wanted) }, shown)
                }
            };
            ensure!(holds, "wanted {line}\n     got {actual}");
        }
        Ok(())
    }

    fn contains(&self, pattern: &str) -> bool {
        let in_order =
            |text: &str| pattern.split('…').try_fold(text, |text, part| Some(text.split_once(part)?.1)).is_some();
        in_order(&self.body) || in_order(&self.headers.join("\n")) || any_string(&self.json, &in_order)
    }

    fn summary(&self) -> String {
        let warnings: String = self.headers.iter().filter(|line| line.starts_with("warning")).cloned().collect();
        let mut json = self.json.clone();
        json.get_mut("metadata").and_then(Value::as_object_mut).map(|metadata| metadata.remove("managedFields"));
        let body = if json.is_null() { self.body.clone() } else { json.to_string() };
        shorten(&format!("{} {warnings}{}", self.status, json["message"].as_str().unwrap_or(&body)))
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(SHOWN).collect()
}

fn any_string(value: &Value, holds: &dyn Fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => holds(text),
        Value::Array(items) => items.iter().any(|item| any_string(item, holds)),
        Value::Object(fields) => fields.values().any(|field| any_string(field, holds)),
        _ => false,
    }
}

fn includes(actual: &Value, wanted: &Value) -> bool {
    match (actual, wanted) {
        (Value::Object(_), Value::Object(wanted)) => wanted.iter().all(|(key, wanted)| includes(&actual[key], wanted)),
        (Value::Array(actual), Value::Array(wanted)) => {
            actual.len() == wanted.len() && actual.iter().zip(wanted).all(|(actual, wanted)| includes(actual, wanted))
        }
        _ => actual == wanted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn judges_an_outcome() {
        let outcome = Outcome::new(200, r#"{"a":{"b":[1,2],"c":"say \"x\" twice"}}"#.to_owned());
        for (line, holds) in [
            ("=> 200 say \"x\"", true),
            ("=> 201", false),
            ("> say…twice", true),
            ("> twice…say", false),
            ("- twice", false),
            ("~ {a: {b: [1, 2], d: null}}", true),
            ("~ /a {b: [1]}", false),
            ("= /a {b: [1, 2]}", false),
            ("= /a/b/1 2", true),
        ] {
            assert_eq!(outcome.check(&[line.to_owned()], &mut Variables::default()).is_ok(), holds, "{line}");
        }
    }
}
