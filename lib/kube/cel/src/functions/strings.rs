//! String functions: the standard ones, version 2 of cel-go's extension, and Kubernetes' regular expressions.
//! Positions are in characters, not bytes.
//!
//! Mirrors cel-go's `ext.Strings`, and `Regex` in `k8s.io/apiserver/pkg/cel/library`.

use super::CostClass::{
    Affix, Contains, Find, Format, Join, Matches, Quote, Replace, Split, Transform, Traverse, Unit,
};
use super::{EvalResult, Row, fail, no_such_overload, owned, position, printf};
use crate::error::RunError;
use crate::re2::Regex;
use crate::value::{Opaque, Value};

pub const ROWS: &[Row] = &[
    ("string.contains(string): bool", Contains, |v| Ok(v[0].text()?.contains(v[1].text()?).into())),
    ("string.startsWith(string): bool", Affix, |v| Ok(v[0].text()?.starts_with(v[1].text()?).into())),
    ("string.endsWith(string): bool", Affix, |v| Ok(v[0].text()?.ends_with(v[1].text()?).into())),
    ("matches(string, string): bool", Matches, |v| Ok(regex(v)?.is_match(v[0].text()?).into())),
    ("string.matches(string): bool", Matches, |v| Ok(regex(v)?.is_match(v[0].text()?).into())),
    ("string.find(string): string", Find, |v| Ok(owned(regex(v)?.find_all(v[0].text()?).next().unwrap_or_default()))),
    ("string.findAll(string): list<string>", Find, find_all),
    ("string.findAll(string, int): list<string>", Find, find_all),
    ("string.charAt(int): string", Unit, |v| {
        let rest = &v[0].text()?[offset(v[0].text()?, v[1].int()?)?..];
        Ok(rest.chars().take(1).collect::<String>().into())
    }),
    ("string.indexOf(string): int", Traverse, index_of),
    ("string.indexOf(string, int): int", Traverse, index_of),
    ("string.lastIndexOf(string): int", Traverse, last_index_of),
    ("string.lastIndexOf(string, int): int", Traverse, last_index_of),
    ("string.lowerAscii(): string", Transform, |v| Ok(v[0].text()?.to_ascii_lowercase().into())),
    ("string.upperAscii(): string", Transform, |v| Ok(v[0].text()?.to_ascii_uppercase().into())),
    ("string.trim(): string", Transform, |v| Ok(owned(v[0].text()?.trim()))),
    ("string.substring(int): string", Transform, substring),
    ("string.substring(int, int): string", Transform, substring),
    ("string.replace(string, string): string", Replace, replace),
    ("string.replace(string, string, int): string", Replace, replace),
    ("string.split(string): list<string>", Split, split),
    ("string.split(string, int): list<string>", Split, split),
    ("list<string>.join(): string", Join, join),
    ("list<string>.join(string): string", Join, join),
    ("string.format(list<dyn>): string", Format, |v| Ok(printf::format(v[0].text()?, v[1].list()?)?.into())),
    ("strings.quote(string): string", Quote, quote),
    ("jsonpatch.escapeKey(string): string", Transform, |v| {
        Ok(v[0].text()?.replace('~', "~0").replace('/', "~1").into())
    }),
];

fn regex<'v>(v: &'v [Value<'_>]) -> Result<&'v Regex, RunError> {
    if let Some(Opaque::Regex(regex)) = v[1].opaque() { Ok(regex) } else { no_such_overload() }
}

/// Reads an optional limit on the number of results. A negative value means unlimited.
fn limit(arg: Option<&Value<'_>>) -> usize {
    arg.and_then(|arg| usize::try_from(arg.int().ok()?).ok()).unwrap_or(usize::MAX)
}

/// Converts a position in characters, which may be the end, to one in bytes.
fn offset(text: &str, at: i64) -> Result<usize, RunError> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    usize::try_from(at)
        .ok()
        .and_then(|at| offsets.nth(at))
        .map_or_else(|| fail(format!("index out of range: {at}")), Ok)
}

fn find_all<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    Ok(regex(v)?.find_all(v[0].text()?).take(limit(v.get(2))).map(owned).collect())
}

/// Reads the optional position at which a search starts. Returns none if it is beyond the end.
fn start(v: &[Value<'_>], default: usize) -> Result<Option<usize>, RunError> {
    match v.get(2).map(Value::int).transpose()? {
        None => Ok(Some(default)),
        Some(at) if at < 0 => fail(format!("index out of range: {at}")),
        Some(at) => Ok(offset(v[0].text()?, at).ok()),
    }
}

fn index_of<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let text = v[0].text()?;
    let part = v[1].text()?;
    let found = start(v, 0)?.and_then(|start| Some(start + text[start..].find(part)?));
    Ok(position(found.map(|found| text[..found].chars().count())))
}

fn last_index_of<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let text = v[0].text()?;
    let part = v[1].text()?;
    let found =
        start(v, text.len())?.and_then(|start| text[..text.floor_char_boundary(start + part.len())].rfind(part));
    Ok(position(found.map(|found| text[..found].chars().count())))
}

fn substring<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let text = v[0].text()?;
    let start = v[1].int()?;
    match v.get(2).map(Value::int).transpose()? {
        Some(end) if start > end => fail(format!("invalid substring range. start: {start}, end: {end}")),
        Some(end) => Ok(owned(&text[offset(text, start)?..offset(text, end)?])),
        None => Ok(owned(&text[offset(text, start)?..])),
    }
}

fn replace<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    Ok(v[0].text()?.replacen(v[1].text()?, v[2].text()?, limit(v.get(3))).into())
}

fn split<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let text = v[0].text()?;
    let separator = v[1].text()?;
    let limit = limit(v.get(2));
    if !separator.is_empty() {
        return Ok(text.splitn(limit, separator).map(owned).collect());
    }
    let end = |i: usize, start: usize, c: char| if i + 1 == limit { text.len() } else { start + c.len_utf8() };
    Ok(text.char_indices().take(limit).enumerate().map(|(i, (at, c))| owned(&text[at..end(i, at, c)])).collect())
}

fn join<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let mut out = String::new();
    let separator = v.get(1).map_or(Ok(""), Value::text)?;
    for (i, item) in v[0].list()?.iter().enumerate() {
        out.extend([if i == 0 { "" } else { separator }, item.text()?]);
    }
    Ok(out.into())
}

fn quote<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let mut out = String::from('"');
    for c in v[0].text()?.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(c) {
            Some(place) => out.extend(["\\", &"abfnrtv\\\""[place..=place]]),
            None => out.push(c),
        }
    }
    Ok((out + "\"").into())
}
