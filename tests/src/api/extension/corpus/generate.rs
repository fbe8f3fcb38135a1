//! Generates values from a structural schema. They heed everything but CEL rules and unusual combinations of schemas.

use apimachinery::tree::{int_at, items, str_at};
use fuzzing::Random;
use regex_syntax::hir::{Class, Hir, HirKind};
use serde_json::{Map, Value, json};

/// Below this depth, objects get their required fields and at most one other.
const BROAD_LEVELS: usize = 4;
const KEYS: [&str; 3] = ["first", "second", "third"];
/// Texts for fields without a pattern. Rules often ask for one of the last four.
const WORDS: [&str; 6] = ["alpha", "beta", "v1.2.3", "10s", "/path", "https://example.com"];
const FORMATS: [(&str, &str); 10] = [
    ("byte", "c2FtcGxl"),
    ("cidr", "192.0.2.0/24"),
    ("date", "2020-02-03"),
    ("date-time", "2020-02-03T04:05:06Z"),
    ("duration", "1h30m"),
    ("hostname", "example.com"),
    ("ipv4", "192.0.2.1"),
    ("ipv6", "2001:db8::1"),
    ("uri", "https://example.com/a"),
    ("uuid", "123e4567-e89b-12d3-a456-426614174000"),
];

/// Generates an object with `spec`, and with about `breadth` optional fields in each of its parts.
pub fn object(schema: &Value, breadth: usize, random: &mut Random) -> Value {
    Generator { breadth, random }.object(schema, 0)
}

struct Generator<'a> {
    breadth: usize,
    random: &'a mut Random,
}

impl Generator<'_> {
    fn pick<'v, T>(&mut self, choices: &'v [T]) -> Option<&'v T> {
        choices.get(self.random.below(choices.len()))
    }

    /// Picks a number within the bounds that these keywords set, close to the lower one.
    fn within(&mut self, schema: &Value, [least, most]: [&str; 2], spread: usize) -> i64 {
        let most = int_at(schema, &[most]).unwrap_or(i64::MAX);
        let least = int_at(schema, &[least]).unwrap_or(0).max(1);
        least.saturating_add(self.random.below(spread) as i64).min(most)
    }

    fn value(&mut self, schema: &Value, depth: usize) -> Value {
        if let Some(allowed) = self.pick(items(schema, &["enum"])) {
            return allowed.clone();
        }
        match str_at(schema, &["type"]) {
            "object" => self.object(schema, depth),
            "array" => {
                let length = self.within(schema, ["minItems", "maxItems"], 2);
                (0..length).map(|_| self.value(&schema["items"], depth)).collect()
            }
            "boolean" => (self.random.below(2) == 0).into(),
            "integer" | "number" => self.within(schema, ["minimum", "maximum"], 20).into(),
            "" if self.random.below(2) == 0 => self.random.below(100).into(),
            _ => self.text(schema).into(),
        }
    }

    fn object(&mut self, schema: &Value, depth: usize) -> Value {
        let mut fields = Map::new();
        let properties = schema["properties"].as_object().into_iter().flatten();
        let count = schema["properties"].as_object().map_or(0, Map::len);
        // Rules may want most fields of one object and few of the next.
        let breadth = if depth < BROAD_LEVELS { self.random.below(2 * self.breadth + 1) } else { self.breadth.min(1) };
        let alternatives = items(schema, &["oneOf"]);
        let chosen = self.pick(alternatives).unwrap_or(&Value::Null);
        for (name, property) in properties {
            let requires = |schema: &Value| items(schema, &["required"]).iter().any(|required| required == name);
            let required = requires(schema) || requires(chosen) || (depth == 0 && name == "spec");
            if required || (!alternatives.iter().any(requires) && self.random.below(count + 1) < breadth) {
                fields.insert(name.clone(), self.value(property, depth + 1));
            }
        }
        if schema["additionalProperties"].is_object() {
            let key = self.pick(&KEYS).copied().unwrap_or_default();
            fields.insert(key.to_owned(), self.value(&schema["additionalProperties"], depth + 1));
        } else if schema["x-kubernetes-embedded-resource"] == true {
            fields.extend([("apiVersion".to_owned(), json!("v1")), ("kind".to_owned(), json!("Thing"))]);
        } else if schema["x-kubernetes-preserve-unknown-fields"] == true {
            fields.insert("free".to_owned(), json!({"form": [1, "two"]}));
        }
        fields.into()
    }

    fn text(&mut self, schema: &Value) -> String {
        if let Some((_, sample)) = FORMATS.iter().find(|(format, _)| schema["format"] == *format) {
            return (*sample).to_owned();
        }
        match schema["pattern"].as_str().map(regex_syntax::parse) {
            Some(Ok(pattern)) => self.matching(&pattern),
            _ => self.pick(&WORDS).copied().unwrap_or_default().to_owned(),
        }
    }

    fn matching(&mut self, pattern: &Hir) -> String {
        match pattern.kind() {
            HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).into_owned(),
            HirKind::Class(Class::Unicode(class)) => {
                let is_member = |c: &char| class.iter().any(|range| (range.start()..=range.end()).contains(c));
                let printable: Vec<char> = ('!'..='~').filter(is_member).collect();
                self.pick(&printable).map(char::to_string).unwrap_or_default()
            }
            HirKind::Repetition(repetition) => {
                let times = (repetition.min + self.random.below(2) as u32).min(repetition.max.unwrap_or(u32::MAX));
                (0..times).map(|_| self.matching(&repetition.sub)).collect()
            }
            HirKind::Capture(capture) => self.matching(&capture.sub),
            HirKind::Concat(parts) => parts.iter().map(|part| self.matching(part)).collect(),
            HirKind::Alternation(parts) => self.pick(parts).map(|part| self.matching(part)).unwrap_or_default(),
            HirKind::Empty | HirKind::Look(_) | HirKind::Class(Class::Bytes(_)) => String::new(),
        }
    }
}
