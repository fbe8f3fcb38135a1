//! The function `format` of cel-go's strings extension, in version 2, which formats numbers for the locale en-US.

use apimachinery::strconv::quote;

use super::fail;
use crate::error::RunError;
use crate::types::Type;
use crate::value::{List, Value};

/// The maximum number of digits after the decimal point.
const PRECISION_MAX: usize = 100;
const SUPERSCRIPTS: &str = "⁰¹²³⁴⁵⁶⁷⁸⁹⁻";

/// A clause such as `%.2f`.
#[derive(Clone, Copy)]
struct Clause {
    verb: char,
    precision: usize,
}

/// Consumes the text up to the next clause, which it appends to `out`, and that clause.
fn next_clause(rest: &mut &str, out: &mut String) -> Result<Option<Clause>, RunError> {
    let spec = loop {
        let Some((text, spec)) = rest.split_once('%') else {
            out.push_str(rest);
            return Ok(None);
        };
        out.push_str(text);
        let Some(after) = spec.strip_prefix('%') else { break spec };
        out.push('%');
        *rest = after;
    };
    let invalid = |problem: &str| fail(format!("could not parse formatting clause: {problem}"));
    let (precision, spec) = match spec.strip_prefix('.') {
        Some(spec) => spec.split_at(spec.bytes().take_while(u8::is_ascii_digit).count()),
        None => ("6", spec),
    };
    let Some(verb) = spec.chars().next() else { return fail("unexpected end of string") };
    *rest = &spec[verb.len_utf8()..];
    match precision.parse::<usize>() {
        Ok(precision) if "sdfebxXo".contains(verb) => {
            Ok(Some(Clause { verb, precision: precision.min(PRECISION_MAX) }))
        }
        Ok(_) => invalid(&format!("unrecognized formatting clause \"{verb}\"")),
        Err(_) => invalid("error while parsing precision: error while converting precision to integer"),
    }
}

/// Refuses a type that a clause cannot format.
fn check(verb: char, of: &Type, name: &str) -> Result<(), RunError> {
    use Type::{Bool, Bytes, Double, Duration, Dyn, Free, Int, List, Map, Null, String, Timestamp, Uint};
    let rule = match (verb, of) {
        (_, Dyn | Free)
        | ('s', String | Bool | Bytes | Double | List(_) | Map(..) | Type::Type | Duration | Timestamp | Null)
        | ('s' | 'd' | 'b' | 'x' | 'X' | 'o', Int | Uint)
        | ('f' | 'e', Double | String)
        | ('b', Bool)
        | ('x' | 'X', String | Bytes) => return Ok(()),
        _ => rule(verb),
    };
    fail(format!("error during formatting: {rule}, was given {name}"))
}

fn rule(verb: char) -> &'static str {
    match verb {
        's' => {
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, \
             and timestamps"
        }
        'd' => "decimal clause can only be used on integers",
        'f' => "fixed-point clause can only be used on doubles",
        'e' => "scientific clause can only be used on doubles",
        'b' => "only integers and bools can be formatted as binary",
        'o' => "octal clause can only be used on integers",
        _ => "only integers, byte buffers, and strings can be formatted as hex",
    }
}

/// Finds an error in a constant format by the types of its arguments, and the argument that it is about.
pub fn check_format(mut format: &str, args: &[&Type]) -> Option<(Option<usize>, RunError)> {
    for index in 0.. {
        let error = match (next_clause(&mut format, &mut String::new()), args.get(index)) {
            (Ok(Some(clause)), Some(of)) => match check(clause.verb, of, &of.to_string()) {
                Ok(()) => continue,
                Err(error) => return Some((Some(index), error)),
            },
            (Ok(None), None) => break,
            (Ok(Some(_)), None) => RunError::failed(format!("index {index} out of range")),
            (Ok(None), Some(_)) => RunError::failed(format!(
                "too many arguments supplied to string.format (expected {index}, got {})",
                args.len()
            )),
            (Err(error), _) => error,
        };
        return Some((None, error));
    }
    None
}

pub fn format(mut format: &str, args: &List<'_>) -> Result<String, RunError> {
    let mut out = String::new();
    let mut index = 0;
    while let Some(clause) = next_clause(&mut format, &mut out)? {
        let Some(arg) = args.get(index) else { return fail(format!("index {index} out of range")) };
        check(clause.verb, &arg.plain_type(), arg.type_name())?;
        match apply(clause, &arg) {
            Some(text) => out.push_str(&text),
            None => {
                return fail(format!("error during formatting: {}, was given {}", rule(clause.verb), arg.type_name()));
            }
        }
        index += 1;
    }
    Ok(out)
}

fn apply(Clause { verb, precision }: Clause, arg: &Value<'_>) -> Option<String> {
    let hex =
        |bytes: &[u8]| bytes.iter().flat_map(|b| [b >> 4, b & 15]).map(|n| char::from_digit(n.into(), 16)).collect();
    let text = match (verb, arg) {
        ('s', Value::List(_) | Value::Map(_)) => literal(arg),
        ('s', Value::Bytes(bytes)) => String::from_utf8(bytes.to_vec()).ok(),
        (_, Value::Optional(_) | Value::List(_) | Value::Map(_)) => None,
        ('s' | 'd', _) => Some(arg.to_string()),
        ('f' | 'e', Value::Double(n)) => Some(localized(*n, verb, precision)),
        ('f' | 'e', Value::String(text)) if ["NaN", "Infinity", "-Infinity"].contains(&&**text) => {
            Some(localized(text.parse().ok()?, verb, precision))
        }
        ('x' | 'X', Value::String(text)) => hex(text.as_bytes()),
        ('x' | 'X', Value::Bytes(bytes)) => hex(bytes),
        (_, Value::Bool(b)) => Some(u8::from(*b).to_string()),
        (_, Value::Int(n)) => Some(radix(verb, *n < 0, n.unsigned_abs())),
        (_, Value::Uint(n)) => Some(radix(verb, false, *n)),
        _ => None,
    }?;
    Some(if verb == 'X' { text.to_ascii_uppercase() } else { text })
}

fn radix(verb: char, negative: bool, n: u64) -> String {
    let sign = if negative { "-" } else { "" };
    match verb {
        'b' => format!("{sign}{n:b}"),
        'o' => format!("{sign}{n:o}"),
        _ => format!("{sign}{n:x}"),
    }
}

fn localized(n: f64, verb: char, precision: usize) -> String {
    if !n.is_finite() {
        return n.to_string().replace("inf", "∞");
    }
    if verb == 'e' {
        // Upstream ignores the precision here.
        let text = format!("{n:.6e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let raise = |c: char| SUPERSCRIPTS.chars().nth(c.to_digit(10).unwrap_or(10) as usize);
        let padded = format!("{:+03}", exponent.parse().unwrap_or(0)).replace('+', "");
        return format!("{digits}×10{}", padded.chars().filter_map(raise).collect::<String>());
    }
    let mut text = format!("{n:.precision$}");
    let first = usize::from(text.starts_with('-'));
    let mut place = text.find('.').unwrap_or(text.len());
    while place > first + 3 {
        place -= 3;
        text.insert(place, ',');
    }
    text
}

/// Formats a list, a map or one of their elements, much like a literal.
fn literal(value: &Value<'_>) -> Option<String> {
    Some(match value {
        Value::String(text) => quote(text),
        Value::Bytes(bytes) => format!("b{}", quote(std::str::from_utf8(bytes).ok()?)),
        Value::Double(n) if n.is_finite() => format!("{n:.6}"),
        Value::Double(_) => format!("\"{value}\""),
        Value::Duration(_) => format!("duration(\"{value}\")"),
        Value::Timestamp(_) => format!("timestamp(\"{value}\")"),
        Value::List(list) => {
            format!("[{}]", list.iter().map(|it| literal(&it)).collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Map(map) => {
            let entry = |(key, value)| Some(format!("{}:{}", literal(&key)?, literal(&value)?));
            format!("{{{}}}", map.iter().map(entry).collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Optional(_) | Value::Opaque(_) => return None,
        _ => value.to_string(),
    })
}
