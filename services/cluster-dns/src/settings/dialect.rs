//! Rewrites zone files as people write them for BIND and CoreDNS to the plain RFC 1035 that the crate `domain` reads.
//!
//! That parser knows no units of time and no texts above 255 bytes, and takes an `@` in the data for a label.

use super::Problem;

const STRING_BYTES_MAX: usize = 255;

/// One record or directive, which parentheses can spread over several lines.
#[derive(Debug)]
pub struct Entry<'a> {
    /// The number of its first line.
    pub line: usize,
    /// The words with their quotes and escapes. The first is empty if the line begins with a blank.
    pub words: Vec<&'a str>,
}

/// Splits a file into entries, without the comments. An error comes with its line.
pub fn entries(text: &str) -> Result<Vec<Entry<'_>>, (usize, Problem)> {
    let mut entries = Vec::new();
    let mut words = Vec::new();
    let mut depth = 0;
    let mut first_line = 0;
    for (number, line) in (1..).zip(text.lines()) {
        if depth == 0 {
            first_line = number;
            words = Vec::from_iter(line.starts_with([' ', '\t']).then_some(""));
        }
        let mut rest = line.trim_ascii_start();
        while !rest.is_empty() && !rest.starts_with([';', '#']) {
            let (word, after) = split_word(rest).ok_or((number, Problem::Missing("a closing quote")))?;
            match word {
                "(" => depth += 1,
                ")" if depth == 0 => return Err((number, Problem::Missing("an opening parenthesis"))),
                ")" => depth -= 1,
                _ => words.push(word),
            }
            rest = after.trim_ascii_start();
        }
        if depth == 0 && words.iter().any(|word| !word.is_empty()) {
            entries.push(Entry { line: first_line, words: std::mem::take(&mut words) });
        }
    }
    if depth == 0 { Ok(entries) } else { Err((first_line, Problem::Missing("a closing parenthesis"))) }
}

/// Splits off a word or a parenthesis. `None` if a quote stays open.
fn split_word(text: &str) -> Option<(&str, &str)> {
    let mut bytes = text.bytes().enumerate();
    let mut is_quoted = false;
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' if is_quoted => return Some(text.split_at(at + 1)),
            b'"' => is_quoted = true,
            b' ' | b'\t' | b';' | b'(' | b')' if !is_quoted => return Some(text.split_at(at.max(1))),
            _ => {}
        }
    }
    (!is_quoted).then_some((text, ""))
}

impl Entry<'_> {
    /// Writes the entry on one line. A record without a TTL gets `ttl`, if that is given.
    pub fn to_rfc1035(&self, origin: &str, ttl: Option<u32>) -> Result<String, Problem> {
        let mut words: Vec<String> = self.words.iter().map(|word| (*word).to_owned()).collect();
        let is_ttl = |word: &str| word.starts_with(|first: char| first.is_ascii_digit());
        let is_directive = words[0].starts_with('$');
        let before_type = words[1..].iter().take_while(|word| is_ttl(word) || word.eq_ignore_ascii_case("IN"));
        let type_at = if is_directive { 0 } else { 1 + before_type.count() };
        let rtype = words.get(type_at).ok_or(Problem::Missing("a type after the name"))?.to_uppercase();
        let lacks_ttl = !is_directive && !words[1..type_at].iter().any(|word| is_ttl(word));
        for (at, word) in words.iter_mut().enumerate() {
            *word = match (rtype.as_str(), at.checked_sub(type_at + 1)) {
                (_, None) if at > 0 && is_ttl(word) => seconds(word)?,
                ("$TTL", Some(0)) | ("SOA", Some(3..)) => seconds(word)?,
                ("TXT", Some(_)) => strings(word),
                (_, Some(_)) if word == "@" => origin.to_owned(),
                _ if word.contains("..") && !word.contains('"') => {
                    return Err(Problem::Invalid(word.clone(), "a DNS name"));
                }
                _ => continue,
            };
        }
        words.splice(1..1, ttl.filter(|_| lacks_ttl).map(|ttl| ttl.to_string()));
        Ok(words.join(" ") + "\n")
    }
}

/// Converts a time such as `1h30m` to seconds.
fn seconds(word: &str) -> Result<String, Problem> {
    const UNITS: [(char, i32); 5] = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400), ('w', 604_800)];
    let total = word.to_lowercase().split_inclusive(|c: char| !c.is_ascii_digit()).try_fold(0i32, |total, part| {
        let with_unit = UNITS.iter().find_map(|(unit, factor)| Some((part.strip_suffix(*unit)?, *factor)));
        let (count, factor) = with_unit.unwrap_or((part, 1));
        total.checked_add(count.parse::<i32>().ok()?.checked_mul(factor)?)
    });
    total.map(|total| total.to_string()).ok_or_else(|| Problem::Invalid(word.to_owned(), "a time such as 300 or 1h"))
}

/// Writes a text as quoted ASCII strings of at most 255 bytes, which its readers join again.
fn strings(word: &str) -> String {
    let mut rest = word.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(word).as_bytes();
    let mut escaped = Vec::new();
    loop {
        let (symbol, length) = match rest {
            [] => break,
            [b'\\', b'0'..=b'9', _, _, ..] => (String::from_utf8_lossy(&rest[..4]).into_owned(), 4),
            [b'\\', byte, ..] => (format!("\\{byte:03}"), 2),
            [byte, ..] => (format!("\\{byte:03}"), 1),
        };
        escaped.push(symbol);
        rest = &rest[length..];
    }
    format!("\"{}\"", escaped.chunks(STRING_BYTES_MAX).map(<[String]>::concat).collect::<Vec<_>>().join("\" \""))
}
