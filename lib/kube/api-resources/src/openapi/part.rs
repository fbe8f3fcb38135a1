//! The parts of the OpenAPI 2.0 document, which describes everything at once and can reach tens of megabytes. Each
//! part is compressed once, and a request only joins them.

use super::document::{Document, Segment};
use super::{binary, swagger_header};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::OnceLock;

const SECTIONS: [&str; 2] = ["definitions", "paths"];

/// The definitions and paths of the built-in resources, of a custom group version or of the aggregated servers.
pub(super) struct Part {
    /// The members of each of [`SECTIONS`], without braces.
    members: [Segment; 2],
    /// The names of the definitions.
    names: BTreeSet<String>,
    binary: OnceLock<Segment>,
}

impl Part {
    /// Takes the sections of a document, except for the definitions that `base` has.
    pub(super) fn new(mut document: Value, base: Option<&Part>) -> Self {
        let mut names = BTreeSet::new();
        if let Some(definitions) = document["definitions"].as_object_mut() {
            definitions.retain(|name, _| base.is_none_or(|base| !base.names.contains(name)));
            names.extend(definitions.keys().cloned());
        }
        let members = SECTIONS.map(|section| Segment::new(members(&document[section]).as_bytes()));
        Self { members, names, binary: OnceLock::new() }
    }

    fn binary(&self) -> &Segment {
        self.binary.get_or_init(|| {
            let text = join(&[self], &json!({})).unpacked().unwrap_or_default();
            Segment::new(&binary::document(&serde_json::from_slice(&text).unwrap_or_default()))
        })
    }
}

/// Serializes an object without its braces.
fn members(object: &Value) -> String {
    let text = object.to_string();
    text.strip_prefix('{').and_then(|text| text.strip_suffix('}')).unwrap_or_default().to_owned()
}

/// Joins parts to a JSON document.
pub(super) fn json(parts: &[&Part]) -> Document {
    join(parts, &swagger_header())
}

fn join(parts: &[&Part], header: &Value) -> Document {
    let header = members(header);
    let start = format!("{{{header}{}\"definitions\":{{", if header.is_empty() { "" } else { "," });
    let [start, middle, end, comma] = [&start, "},\"paths\":{", "}}", ","].map(|text| Segment::new(text.as_bytes()));
    let mut segments = Vec::new();
    for (section, opening) in [&start, &middle].into_iter().enumerate() {
        segments.push(opening);
        let filled = parts.iter().map(|part| &part.members[section]).filter(|members| !members.is_empty());
        segments.extend(filled.flat_map(|members| [&comma, members]).skip(1));
    }
    segments.push(&end);
    Document::join(&segments)
}

/// Joins parts to a protobuf document. Parsers merge concatenated messages.
pub(super) fn protobuf(parts: &[&Part]) -> Document {
    let header = Segment::new(&binary::document(&swagger_header()));
    Document::join(&std::iter::once(&header).chain(parts.iter().map(|part| part.binary())).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_join_and_the_base_keeps_its_definitions() {
        let base = Part::new(json!({"definitions": {"a": 1}, "paths": {"/a": {}}}), None);
        let empty = Part::new(json!({"definitions": {"a": 2}}), Some(&base));
        let more = Part::new(json!({"definitions": {"a": 3, "b": 3}, "paths": {"/b": {}}}), Some(&base));
        let whole: Value = serde_json::from_slice(&json(&[&base, &empty, &more]).unpacked().unwrap()).unwrap();
        assert_eq!(whole["swagger"], "2.0");
        assert_eq!(whole["definitions"], json!({"a": 1, "b": 3}));
        assert_eq!(whole["paths"], json!({"/a": {}, "/b": {}}));
    }
}
