//! JSON text exactly as Go's encoder produces it, for hashes and comparisons of text.

use std::io::{Result, Write};

use serde::Serialize;
use serde_json::Serializer;
use serde_json::ser::Formatter;

/// Serializes a value like encoding/json with default options, which escapes `&`, `<` and `>`. Stops at a value that
/// JSON cannot express, such as a map with keys that are not strings.
pub fn write(value: &(impl Serialize + ?Sized), out: &mut Vec<u8>) {
    let _ = value.serialize(&mut Serializer::with_formatter(out, Escapes));
}

/// Returns the output of [`write()`] as a string.
pub fn text(value: &(impl Serialize + ?Sized)) -> String {
    let mut out = Vec::new();
    write(value, &mut out);
    String::from_utf8(out).unwrap_or_default()
}

struct Escapes;

impl Formatter for Escapes {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, writer: &mut W, fragment: &str) -> Result<()> {
        let special = |byte: u8| (byte == b'&') | (byte == b'<') | (byte == b'>');
        // A loop without an early exit compares sixteen bytes at once.
        if !fragment.bytes().fold(false, |found, byte| found | special(byte)) {
            return writer.write_all(fragment.as_bytes());
        }
        for piece in fragment.split_inclusive(['&', '<', '>']) {
            let (plain, last) =
                piece.split_at(piece.len() - usize::from(piece.bytes().next_back().is_some_and(special)));
            writer.write_all(plain.as_bytes())?;
            if let Some(byte) = last.bytes().next() {
                write!(writer, "\\u{byte:04x}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::text;

    #[test]
    fn go_encoding_preserves_value() {
        let value = json!({"a": ["a && b > c", 1, "<", "", "ü>", null, 1.5], "<&": "\"\n<"});
        let want =
            r#"{"\u003c\u0026":"\"\n\u003c","a":["a \u0026\u0026 b \u003e c",1,"\u003c","","ü\u003e",null,1.5]}"#;
        assert_eq!(text(&value), want);
        assert_eq!(serde_json::from_str::<Value>(&text(&value)).unwrap(), value);
        assert_eq!(text("x"), "\"x\"");
    }
}
