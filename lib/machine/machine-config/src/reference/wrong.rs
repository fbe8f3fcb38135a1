//! Spoils each documented field in several ways, and expects an error with the field's line and path.

use serde_json::{Value, json};

use super::{SECTIONS, example};
use crate::{Document, parse};

/// Lists the paths below `value` that have a row or lead to one. `pattern` is `path` without its indexes.
fn documented(value: &Value, path: &str, pattern: &str) -> Vec<String> {
    let fields = value.as_object().into_iter().flatten();
    let fields = fields.map(|(name, field)| (field, format!("{path}.{name}"), format!("{pattern}.{name}")));
    let items = value.as_array().into_iter().flatten().enumerate();
    let items = items.map(|(index, item)| (item, format!("{path}[{index}]"), format!("{pattern}[]")));
    let mut paths = Vec::new();
    for (value, path, pattern) in fields.chain(items) {
        let mut rows = SECTIONS.iter().flat_map(|(_, _, rows)| *rows);
        if rows.any(|row| row.path.starts_with(&pattern[1..])) {
            paths.push(path[1..].to_owned());
            paths.extend(documented(value, &path, &pattern));
        }
    }
    paths
}

fn pointer(path: &str) -> String {
    format!("/{}", path.replace(['.', '['], "/").replace(']', ""))
}

fn wrong_values(valid: &Value) -> Vec<Value> {
    match valid {
        Value::Object(_) => vec![json!(""), json!(true), json!(7), json!(["x"])],
        Value::Array(_) => vec![json!(""), json!(true), json!(7), json!({"x": "y"})],
        Value::Bool(_) => vec![json!(""), json!("true"), json!(1), json!([true])],
        Value::Number(_) => vec![json!(""), json!(true), json!(-1.5), json!([1])],
        _ => vec![json!(""), json!(true), json!(["x"]), json!({"x": "y"})],
    }
}

fn assert_reported(text: &str, line: usize, path: &str) {
    let problems = parse("c", text).expect_err(path);
    let is_reported = problems.list.iter().any(|problem| problem.line as usize == line && problem.path == path);
    assert!(is_reported, "expected line {line} and {path} for {:?}, found:\n{problems}", text.lines().nth(line - 1));
}

#[test]
fn every_wrong_field_is_reported_with_line_and_path() {
    const MARK: &str = "\"the wrong value\"";
    let examples = example(SECTIONS.iter().flat_map(|(_, _, rows)| *rows));
    let valid = Document::read("examples", &examples).unwrap().tree().clone();
    let line_of = |text: &str, part: &str| text.lines().position(|line| line.contains(part)).unwrap() + 1;
    let mut count = 0;
    for path in documented(&valid, "", "") {
        let mut tree = valid.clone();
        let value = std::mem::replace(tree.pointer_mut(&pointer(&path)).expect(&path), MARK.trim_matches('"').into());
        let marked = format!("{tree:#}");
        for wrong in wrong_values(&value) {
            assert_reported(&marked.replace(MARK, &wrong.to_string()), line_of(&marked, MARK), &path);
            count += 1;
        }
        if !path.ends_with(']') {
            let misspelt = marked.replace(&format!("\": {MARK}"), &format!("x\": {value}"));
            assert_reported(&misspelt, line_of(&marked, MARK), &format!("{path}x"));
            count += 1;
        }
    }
    println!("{count} wrong configurations");
    assert!(count >= 200, "only {count} wrong configurations");
}
