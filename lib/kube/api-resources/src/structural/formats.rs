//! The formats of strings and numbers, which accept what kube-openapi's `strfmt` accepts.

use std::net::Ipv6Addr;

use serde_json::Number;

/// Tells whether a text has a format.
pub type Format = fn(&str) -> bool;

const TABLE: &[(&str, Format)] = &[
    ("bsonobjectid", |text| is_hex(text, 24)),
    ("byte", is_base64),
    ("cidr", is_cidr),
    ("creditcard", is_credit_card),
    ("date", is_date),
    ("datetime", is_date_time),
    ("duration", is_duration),
    ("email", is_email),
    ("hexcolor", |text| [3, 6].into_iter().any(|length| is_hex(text.strip_prefix('#').unwrap_or(text), length))),
    ("hostname", is_hostname),
    ("ipv4", |text| text.contains('.') && (is_ipv4(text) || is_ipv6(text))),
    ("ipv6", is_ipv6),
    ("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("mac", is_mac),
    ("password", |_| true),
    ("rgbcolor", is_rgb_color),
    ("ssn", |text| has_shape(&text.replace(' ', "-"), "000-00-0000")),
    ("uri", is_uri),
    ("uuid", |text| uuid(text).is_some()),
    ("uuid3", |text| uuid(text).is_some_and(|(version, _)| version == 3)),
    ("uuid4", |text| matches!(uuid(text), Some((4, 8..=11)))),
    ("uuid5", |text| matches!(uuid(text), Some((5, 8..=11)))),
];

/// Finds a format for a schema's `type`. Dashes in the name do not count. Those of numbers accept any text: see
/// [`is_in_range`].
pub fn find(ty: &str, name: &str) -> Option<Format> {
    match (ty, name) {
        ("integer", "int32" | "int64") | ("number", "float" | "double") => return Some(|_| true),
        ("string" | "", _) => {}
        _ => return None,
    }
    let letters = name.bytes().filter(|byte| *byte != b'-');
    TABLE.iter().find(|(known, _)| known.bytes().eq(letters.clone())).map(|(_, format)| *format)
}

/// Tells whether a number fits into a format.
pub fn is_in_range(format: &str, number: &Number) -> bool {
    match format {
        "int32" => number.as_i64().is_some_and(|integer| i32::try_from(integer).is_ok()),
        "int64" => number.is_i64(),
        "float" => number.as_f64().is_some_and(|float| (float as f32).is_finite()),
        _ => true,
    }
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_at_most(text: &str, max: u32) -> bool {
    is_digits(text) && text.parse::<u32>().is_ok_and(|number| number <= max)
}

/// Compares a text with a template in which `0` stands for any digit.
fn has_shape(text: &str, shape: &str) -> bool {
    let fits = |(byte, wanted): (u8, u8)| if wanted == b'0' { byte.is_ascii_digit() } else { byte == wanted };
    text.len() == shape.len() && text.bytes().zip(shape.bytes()).all(fits)
}

fn is_base64(text: &str) -> bool {
    let data = text.trim_end_matches('=');
    let padded = !data.is_empty() && text.len().is_multiple_of(4) && text.len() - data.len() <= 2;
    padded && data.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/')
}

/// Accepts leading zeros, as Kubernetes does.
fn is_ipv4(text: &str) -> bool {
    text.split('.').count() == 4 && text.split('.').all(|part| is_at_most(part, 255))
}

fn is_ipv6(text: &str) -> bool {
    text.parse::<Ipv6Addr>().is_ok()
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    (is_ipv4(address) && is_at_most(length, 32)) || (is_ipv6(address) && is_at_most(length, 128))
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, width)| {
        let digits = text.split(separator).count() * width;
        [12, 16, 40].contains(&digits) && text.split(separator).all(|group| is_hex(group, width))
    })
}

fn is_date(text: &str) -> bool {
    has_shape(text, "0000-00-00") && text.parse::<jiff::civil::Date>().is_ok()
}

fn is_date_time(text: &str) -> bool {
    let Some((date, rest)) = text.split_once(['T', 't']) else { return false };
    let Some((clock, rest)) = rest.split_at_checked(8) else { return false };
    let (fraction, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    is_date(date)
        && has_shape(clock, "00:00:00")
        && clock.split(':').zip([23, 59, 59]).all(|(part, max)| is_at_most(part, max))
        && (fraction.is_empty() || fraction.get(1..).is_some_and(is_digits))
        && ["Z", "z", "+00:00", "-00:00"].iter().any(|shape| has_shape(zone, shape))
}

/// Accepts Go's notation, and any text that has a number with a unit somewhere.
fn is_duration(text: &str) -> bool {
    const SHORT: [&str; 11] = ["ns", "us", "µs", "ms", "s", "m", "h", "hr", "d", "w", "wk"];
    const LONG: [&str; 8] = ["nano", "micro", "milli", "sec", "min", "hour", "day", "week"];
    let has_unit = |after: &str| {
        let unit = after.trim_start().split(|c: char| !c.is_ascii_alphabetic() && c != 'µ').next().unwrap_or_default();
        let unit = unit.to_lowercase();
        SHORT.contains(&unit.as_str()) || LONG.iter().any(|long| unit.starts_with(long))
    };
    apimachinery::duration::parse_signed(text).is_ok() || text.split(|c: char| c.is_ascii_digit()).skip(1).any(has_unit)
}

/// Accepts an address of RFC 5322, alone or in angle brackets after a name.
fn is_email(text: &str) -> bool {
    let text = text.trim_matches([' ', '\t']);
    let address = text.strip_suffix('>').and_then(|rest| rest.rsplit_once('<')).map_or(text, |(_, address)| address);
    let Some((local, domain)) = address.rsplit_once('@') else { return false };
    let is_letter = |c: char| !c.is_ascii() || (c.is_ascii_graphic() && !"()<>[]:;@\\,\"".contains(c));
    let is_dot_atom = |text: &str| text.split('.').all(|atom| !atom.is_empty() && atom.chars().all(is_letter));
    let is_quoted = local.len() > 2 && local.starts_with('"') && local.ends_with('"');
    let literal = domain.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    (is_quoted || is_dot_atom(local)) && literal.map_or_else(|| is_dot_atom(domain), |ip| is_ipv4(ip) || is_ipv6(ip))
}

/// As upstream, a name without dots may have a dash only as its second character.
fn is_hostname(text: &str) -> bool {
    let is_letter = |c: char| c.is_alphanumeric() || "$+<=>^`|~".contains(c);
    if text.len() > 255 || text.split('.').any(|label| label.len() > 63) {
        return false;
    }
    let Some((labels, top)) = text.rsplit_once('.') else {
        return !text.is_empty() && text.chars().enumerate().all(|(index, c)| is_letter(c) || (index, c) == (1, '-'));
    };
    let is_label = |label: &str| {
        label.starts_with(is_letter) && label.ends_with(is_letter) && label.chars().all(|c| is_letter(c) || c == '-')
    };
    labels.split('.').all(is_label) && top.chars().count() >= 2 && top.chars().all(char::is_alphabetic)
}

/// Accepts an absolute URI or an absolute path, like Go's `url.ParseRequestURI`.
fn is_uri(text: &str) -> bool {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let is_escaped = |part: &str| part.split('%').skip(1).all(|rest| rest.get(..2).is_some_and(|code| is_hex(code, 2)));
    let before_query = text.split('?').next().unwrap_or_default();
    let valid = match before_query.split_once(':').filter(|(scheme, _)| is_scheme(scheme)) {
        None => text == "*" || (text.starts_with('/') && is_escaped(before_query)),
        Some((_, opaque)) if !opaque.starts_with('/') => true,
        Some((_, rest)) => {
            let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next());
            is_escaped(rest) && authority.is_none_or(is_authority)
        }
    };
    valid && !text.bytes().any(|byte| byte.is_ascii_control())
}

fn is_authority(text: &str) -> bool {
    let host = text.rsplit('@').next().unwrap_or_default();
    let after_address = if host.starts_with('[') { host.rsplit_once(']').map(|(_, rest)| rest) } else { Some(host) };
    let has_port = |rest: &str| rest.rsplit_once(':').is_none_or(|(_, port)| port.is_empty() || is_digits(port));
    after_address.is_some_and(has_port) && !text.contains([' ', '#', '\\', '^', '`', '{', '|', '}'])
}

/// Returns the digits for the version and the variant. Each dash is optional.
fn uuid(text: &str) -> Option<(u32, u32)> {
    let mut rest = text;
    let mut firsts = [0; 5];
    for (index, length) in [8, 4, 4, 4, 12].into_iter().enumerate() {
        let (group, after) = rest.strip_prefix('-').filter(|_| index > 0).unwrap_or(rest).split_at_checked(length)?;
        firsts[index] = group.chars().next().filter(|_| is_hex(group, length))?.to_digit(16)?;
        rest = after;
    }
    rest.is_empty().then_some((firsts[2], firsts[3]))
}

fn is_rgb_color(text: &str) -> bool {
    let Some(parts) = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')')) else { return false };
    let is_part = |part: &str| is_at_most(part, 255) && (part == "0" || !part.starts_with('0'));
    parts.split(',').count() == 3 && parts.split(',').map(str::trim).all(is_part)
}

/// Returns the digits of an ISBN, of which the tenth may be `X` if it is the last.
fn isbn_digits(text: &str) -> Option<Vec<u32>> {
    let symbols: Vec<char> = text.chars().filter(|c| !c.is_ascii_whitespace() && *c != '-').collect();
    let digit =
        |(index, c): (usize, &char)| if (index, *c, symbols.len()) == (9, 'X', 10) { Some(10) } else { c.to_digit(10) };
    symbols.iter().enumerate().map(digit).collect()
}

fn is_isbn10(text: &str) -> bool {
    isbn_digits(text)
        .is_some_and(|digits| digits.len() == 10 && digits.iter().zip(1..).map(|(d, w)| d * w).sum::<u32>() % 11 == 0)
}

fn is_isbn13(text: &str) -> bool {
    let sum =
        |digits: &[u32]| digits.iter().zip([1, 3].iter().cycle()).map(|(digit, weight)| digit * weight).sum::<u32>();
    isbn_digits(text).is_some_and(|digits| digits.len() == 13 && sum(&digits) % 10 == 0)
}

/// Checks the issuer's prefix with its length, and Luhn's checksum.
fn is_credit_card(text: &str) -> bool {
    const ISSUERS: [(usize, &str); 4] = [
        (13, "4"),
        (14, "300 301 302 303 304 305 36 38"),
        (15, "34 37 2131 1800"),
        (16, "4 51 52 53 54 55 6011 65 35"),
    ];
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let is_issued = |(length, prefixes): &(usize, &str)| {
        digits.len() == *length && prefixes.split(' ').any(|prefix| digits.starts_with(prefix))
    };
    let products =
        digits.bytes().rev().zip([1, 2].iter().cycle()).map(|(digit, weight)| u32::from(digit - b'0') * weight);
    ISSUERS.iter().any(is_issued) && products.map(|product| product / 10 + product % 10).sum::<u32>() % 10 == 0
}
