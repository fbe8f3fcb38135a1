//! Configuration files that people write: YAML with a version and a kind. Errors name the line and the field.

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::yaml;
pub use crate::yaml::Lines;

/// Parses a file. Duplicate keys are errors.
///
/// # Errors
/// The file is not YAML, or a field is unknown, missing or of the wrong type.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<(T, Lines), String> {
    let document = document(text)?;
    match document.duplicates.first() {
        Some(duplicate) => Err(duplicate.to_string()),
        None => Ok((document.lines.typed(without_nulls(document.tree), "")?, document.lines)),
    }
}

/// Parses a file like [`parse`], but accepts duplicate keys and uses the last value, as upstream does for kubeconfigs
/// and manifests.
///
/// # Errors
/// The file is not YAML, or a field is missing or of the wrong type.
pub fn parse_lenient<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let document = document(text)?;
    document.lines.typed(without_nulls(document.tree), "")
}

fn document(text: &str) -> Result<yaml::Document, String> {
    yaml::document(text).map_err(|error| match error.line {
        Some(line) => format!("line {line}: {}", error.message),
        None => error.message,
    })
}

/// Removes fields that are null, which Go treats as missing.
pub fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            fields.into_iter().filter(|(_, v)| !v.is_null()).map(|(k, v)| (k, without_nulls(v))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        other => other,
    }
}

impl Lines {
    /// Deserializes the part of the file at the path `at`.
    ///
    /// # Errors
    /// A field is unknown, missing or of the wrong type.
    pub fn typed<T: DeserializeOwned>(&self, tree: Value, at: &str) -> Result<T, String> {
        serde_path_to_error::deserialize(tree).map_err(|error| {
            let path = error.path().to_string();
            let reason = error.into_inner().to_string();
            // serde reports unknown fields of a struct with flattened members only after it has read all fields.
            let unknown = reason.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
            let path = if path == "." { unknown.unwrap_or_default() } else { &path };
            let path = match (at, path) {
                (at, "") => at.to_owned(),
                ("", path) => path.to_owned(),
                (at, path) => format!("{at}.{path}"),
            };
            if path.is_empty() { reason } else { self.place(&format!("{path}: {reason}")) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use serde_json::json;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Outer {
        #[serde(default)]
        parts: Vec<Inner>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Inner {
        name: String,
        #[serde(default)]
        size: u8,
    }

    #[test]
    fn errors_include_line_and_field() {
        for (text, expected) in [
            ("parts:\n- name: a\n  size: 1\n", Ok("a")),
            ("parts:\n- name: a\n  siz: 1\n", Err("line 3: parts[0].siz: unknown field `siz`")),
            ("\nparts: []\nparst: []\n", Err("line 3: parst: unknown field `parst`")),
            ("parts:\n- size: 1\n", Err("line 2: parts[0]: missing field `name`")),
            ("parts:\n- name: a\n- {name: b,\n   size: 300}\n", Err("line 4: parts[1].size: ")),
            ("parts:\n- name: [a]\n", Err("line 2: parts[0].name: ")),
            ("parts:\n- name: a\n  name: b\n", Err("line 3: key \"name\" already set in map")),
            ("parts:\n- [\n", Err("line ")),
            ("- name\n", Err("line 1: ")),
        ] {
            let read = parse::<Outer>(text).map(|(outer, _)| outer.parts[0].name.clone());
            match expected {
                Ok(name) => assert_eq!(read.as_deref(), Ok(name)),
                Err(part) => {
                    assert!(read.as_ref().is_err_and(|e| e.starts_with(part) && !e.contains('\n')), "{text}: {read:?}")
                }
            }
        }
    }

    #[test]
    fn validation_errors_include_position() {
        let (tree, lines) = parse::<Value>("a:\n  b:\n  - c: 1\n  - d: {e: 2}\n").expect("valid");
        for (message, expected) in [
            ("a.b[1].d.e: too small", "line 4: a.b[1].d.e: too small"),
            ("a.b[1].f: Required value", "line 4: a.b[1].f: Required value"),
            ("a.x.y[3]: Required value", "line 1: a.x.y[3]: Required value"),
            ("nothing of that kind", "nothing of that kind"),
        ] {
            assert_eq!(lines.place(message), expected);
        }
        let part = lines.typed::<Inner>(tree["a"]["b"][0].clone(), "a.b[0]");
        assert_eq!(part.map_err(|e| e.starts_with("line 3: a.b[0].c: unknown field `c`")), Err(true));
        assert_eq!(lines.typed::<Inner>(json!({"name": "n"}), "a"), Ok(Inner { name: "n".into(), size: 0 }));
    }
}
