//! Parsing of versioned configuration files. Errors name every invalid field and its line.

use apimachinery::config_file::{self, Lines};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use api_resources::errors::FieldError;

/// The `apiVersion` of most configuration files.
pub const V1: &str = "apiserver.config.k8s.io/v1";

/// Parses a YAML file of the given kind. The first of `versions` is the preferred one. Fails on another version or
/// kind, and on unknown or mistyped fields.
pub fn parse<T: DeserializeOwned>(text: &str, versions: &[&str], kind: &str) -> Result<(T, Lines), String> {
    let (tree, lines) = config_file::parse(text)?;
    let content = parse_embedded(tree, versions, kind, &lines, "")?;
    Ok((content, lines))
}

/// Like [`parse`], for an object with its own version and kind that is embedded at the path `at`.
pub fn parse_embedded<T: DeserializeOwned>(
    mut tree: Map<String, Value>,
    versions: &[&str],
    kind: &str,
    lines: &Lines,
    at: &str,
) -> Result<T, String> {
    let mut take = |key: &str| tree.remove(key).as_ref().and_then(Value::as_str).unwrap_or_default().to_owned();
    let actual_version = take("apiVersion");
    let actual_kind = take("kind");
    if !versions.contains(&actual_version.as_str()) || actual_kind != kind {
        let reason = format!("expected {} {kind}, got {actual_version} {actual_kind}", versions.first().unwrap_or(&""));
        return Err(if at.is_empty() { reason } else { lines.place(&format!("{at}: {reason}")) });
    }
    lines.typed(Value::Object(tree), at)
}

/// Joins validation errors, if there are any, into one message with line numbers.
pub fn ensure_valid(errors: &[FieldError], lines: &Lines) -> Result<(), String> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(errors.iter().map(|error| lines.place(&error.to_string())).collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct One {
        name: String,
    }

    #[test]
    fn files() {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: One\n";
        for (text, expected) in [
            (format!("{head}name: x\n"), Ok("x")),
            (format!("{head}nme: x\n"), Err("line 3: nme: unknown field `nme`, expected `name`")),
            (format!("{head}name: [x]\n"), Err("line 3: name: invalid type: sequence, expected a string")),
            (format!("{head}name: x\nname: y\n"), Err("line 4: key \"name\" already set in map")),
            ("apiVersion: v1\nkind: Pod\n".to_owned(), Err("expected apiserver.config.k8s.io/v1 One, got v1 Pod")),
            ("name: x\n".to_owned(), Err("expected apiserver.config.k8s.io/v1 One, got  ")),
            ("- name\n".to_owned(), Err("invalid type: sequence")),
        ] {
            let read = parse::<One>(&text, &[V1], "One").map(|(one, _)| one);
            match expected {
                Ok(name) => assert_eq!(read, Ok(One { name: name.to_owned() })),
                Err(part) => assert!(read.as_ref().is_err_and(|e| e.starts_with(part)), "{text}: {read:?}"),
            }
        }
    }

    #[test]
    fn field_errors_include_line_number() {
        let (_, lines) = parse::<One>("apiVersion: v1\nkind: One\n\nname: x\n", &["v1"], "One").expect("valid");
        let errors = [FieldError::required("name", "twice"), FieldError::required("other", "never there")];
        assert_eq!(
            ensure_valid(&errors, &lines),
            Err("line 4: name: Required value: twice; other: Required value: never there".into())
        );
    }
}
