//! The syntax errors of Go's JSON decoder, whose messages clients know.

use crate::strconv::quote;

/// Finds the first invalid character. Returns `None` if Go would accept the text.
pub(super) fn error(text: &[u8]) -> Option<String> {
    Scanner { rest: text.iter() }.text().err()
}

/// The container of a value.
#[derive(Clone, Copy)]
enum Container {
    Object,
    Array,
}

struct Scanner<'a> {
    rest: std::slice::Iter<'a, u8>,
}

impl Scanner<'_> {
    /// Checks a value and the end of the text. Open containers are kept in a list instead of the stack, so nesting is
    /// not limited.
    fn text(&mut self) -> Result<(), String> {
        let mut open = Vec::new();
        loop {
            if let Some(container) = self.value()? {
                open.push(container);
                continue;
            }
            // A value has ended, and maybe also the containers in which it was last.
            loop {
                let Some(container) = open.last() else {
                    return self.significant().map_or(Ok(()), |byte| Err(unexpected(byte, "after top-level value")));
                };
                match (self.expected()?, container) {
                    (b',', Container::Object) => {
                        let byte = self.expected()?;
                        self.key(byte)?;
                        break;
                    }
                    (b',', Container::Array) => break,
                    (b'}', Container::Object) | (b']', Container::Array) => drop(open.pop()),
                    (byte, Container::Object) => return Err(unexpected(byte, "after object key:value pair")),
                    (byte, Container::Array) => return Err(unexpected(byte, "after array element")),
                }
            }
        }
    }

    /// Checks a scalar, or the beginning of a container up to its first value.
    fn value(&mut self) -> Result<Option<Container>, String> {
        match self.expected()? {
            b'{' => match self.expected()? {
                b'}' => {}
                byte => {
                    self.key(byte)?;
                    return Ok(Some(Container::Object));
                }
            },
            b'[' => {
                let inside = self.rest.clone();
                if self.expected()? != b']' {
                    self.rest = inside;
                    return Ok(Some(Container::Array));
                }
            }
            b'"' => self.string()?,
            first @ (b'-' | b'0'..=b'9') => self.number(first)?,
            b't' => self.literal("true")?,
            b'f' => self.literal("false")?,
            b'n' => self.literal("null")?,
            byte => return Err(unexpected(byte, "looking for beginning of value")),
        }
        Ok(None)
    }

    /// Checks the rest of a key, which begins with `first`, and the colon.
    fn key(&mut self, first: u8) -> Result<(), String> {
        if first != b'"' {
            return Err(unexpected(first, "looking for beginning of object key string"));
        }
        self.string()?;
        match self.expected()? {
            b':' => Ok(()),
            byte => Err(unexpected(byte, "after object key")),
        }
    }

    fn string(&mut self) -> Result<(), String> {
        loop {
            match self.next()? {
                b'"' => return Ok(()),
                b'\\' => match self.next()? {
                    b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => {}
                    b'u' => {
                        for _ in 0..4 {
                            self.one_of(|byte| byte.is_ascii_hexdigit(), "in \\u hexadecimal character escape")?;
                        }
                    }
                    byte => return Err(unexpected(byte, "in string escape code")),
                },
                byte if byte < b' ' => return Err(unexpected(byte, "in string literal")),
                _ => {}
            }
        }
    }

    fn number(&mut self, mut first: u8) -> Result<(), String> {
        if first == b'-' {
            first = self.one_of(|byte| byte.is_ascii_digit(), "in numeric literal")?;
        }
        if first != b'0' {
            self.digits();
        }
        if self.follows(|byte| byte == b'.') {
            self.one_of(|byte| byte.is_ascii_digit(), "after decimal point in numeric literal")?;
            self.digits();
        }
        if self.follows(|byte| matches!(byte, b'e' | b'E')) {
            self.follows(|byte| matches!(byte, b'+' | b'-'));
            self.one_of(|byte| byte.is_ascii_digit(), "in exponent of numeric literal")?;
            self.digits();
        }
        Ok(())
    }

    fn digits(&mut self) {
        while self.follows(|byte| byte.is_ascii_digit()) {}
    }

    /// Checks the rest of a literal after its first letter.
    fn literal(&mut self, word: &str) -> Result<(), String> {
        for letter in word.bytes().skip(1) {
            let context = format!("in literal {word} (expecting '{}')", char::from(letter));
            self.one_of(|byte| byte == letter, &context)?;
        }
        Ok(())
    }

    fn one_of(&mut self, accepts: impl Fn(u8) -> bool, context: &str) -> Result<u8, String> {
        let byte = self.next()?;
        if accepts(byte) { Ok(byte) } else { Err(unexpected(byte, context)) }
    }

    /// Consumes the next character if it matches.
    fn follows(&mut self, accepts: impl Fn(u8) -> bool) -> bool {
        let found = self.rest.as_slice().first().is_some_and(|byte| accepts(*byte));
        if found {
            self.rest.next();
        }
        found
    }

    fn next(&mut self) -> Result<u8, String> {
        self.rest.next().copied().ok_or_else(|| "unexpected end of JSON input".to_owned())
    }

    /// Returns the next character that is not white space. The text must not end before it.
    fn expected(&mut self) -> Result<u8, String> {
        self.significant().ok_or_else(|| "unexpected end of JSON input".to_owned())
    }

    fn significant(&mut self) -> Option<u8> {
        self.rest.find(|byte| !matches!(byte, b' ' | b'\t' | b'\r' | b'\n')).copied()
    }
}

fn unexpected(byte: u8, context: &str) -> String {
    let formatted = match byte {
        b'\'' => "\\'".to_owned(),
        b'"' => "\"".to_owned(),
        _ => quote(&char::from(byte).to_string()).trim_matches('"').to_owned(),
    };
    format!("invalid character '{formatted}' {context}")
}

#[cfg(test)]
mod tests {
    use super::error;

    /// The expected messages are those of Go's decoder.
    #[test]
    fn syntax_errors_match_go() {
        let end = "unexpected end of JSON input";
        for (text, want) in [
            ("", end),
            (" ", end),
            ("{", end),
            ("[", end),
            (r#"{"a":"b"#, end),
            (r#"[{"op":"add""#, end),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("[}", "invalid character '}' looking for beginning of value"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("[1 2]", "invalid character '2' after array element"),
            (r#"{"a"}"#, "invalid character '}' after object key"),
            (r#"{"a":}"#, "invalid character '}' looking for beginning of value"),
            (r#"{"a":1,}"#, "invalid character '}' looking for beginning of object key string"),
            (r#"{'a":1}"#, r"invalid character '\'' looking for beginning of object key string"),
            (r#"{"a":01}"#, "invalid character '1' after object key:value pair"),
            (r#"{"a":tru}"#, "invalid character '}' in literal true (expecting 'e')"),
            (r#"{"a":"\x"}"#, "invalid character 'x' in string escape code"),
            (r#"{"a":"\u12g4"}"#, r"invalid character 'g' in \u hexadecimal character escape"),
            ("{\"a\":\"\n\"}", r"invalid character '\n' in string literal"),
            ("{} x", "invalid character 'x' after top-level value"),
            ("- op: add", "invalid character ' ' in numeric literal"),
            ("1.", end),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("1e+x", "invalid character 'x' in exponent of numeric literal"),
            ("é", "invalid character 'Ã' looking for beginning of value"),
        ] {
            assert_eq!(error(text.as_bytes()).as_deref(), Some(want), "{text}");
        }
    }

    #[test]
    fn valid_json_is_accepted() {
        for text in
            [r#" {"a": [1, -0.5e+10, 0, true, false, null, "\u00e9\n", {}, [ ]], "b": {"c": []}} "#, "5", "\"\""]
        {
            assert_eq!(error(text.as_bytes()), None, "{text}");
        }
        assert_eq!(error(&b"[".repeat(1_000_000)).as_deref(), Some("unexpected end of JSON input"));
    }
}
