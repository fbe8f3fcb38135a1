//! Parses Prometheus's text exposition format, version 0.0.4. A "page" is the body of one `/metrics` response.
//!
//! The name and labels of a series are kept as the original text. A consumer that has seen the same text in an earlier
//! scrape can then look it up without parsing the labels again.

use std::borrow::Cow;

use crate::series::Labels;

/// One line of a page.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample<'a> {
    /// The name with its labels, as in `a_total{b="c"}`.
    pub series: &'a str,
    pub value: f64,
    /// The optional timestamp of the line, in Unix milliseconds.
    pub time: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {0} is not a sample in Prometheus's text format")]
pub struct SyntaxError(pub usize);

impl<'a> Sample<'a> {
    pub fn name(&self) -> &'a str {
        name(self.series)
    }

    pub fn label(&self, name: &str) -> Option<Cow<'a, str>> {
        labels(self.series).find(|(label, _)| *label == name).map(|(_, value)| value)
    }
}

/// Parses the samples of a page. Comments and empty lines are skipped.
pub fn samples(page: &str) -> impl Iterator<Item = Result<Sample<'_>, SyntaxError>> {
    let lines = page.lines().map(str::trim_ascii).enumerate();
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines.map(|(index, line)| parse_sample(line).ok_or(SyntaxError(index + 1)))
}

/// Returns the name of a [`Sample::series`].
pub fn name(series: &str) -> &str {
    let end = series.bytes().position(|byte| !(byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b':')));
    &series[..end.unwrap_or(series.len())]
}

/// Returns the labels of a [`Sample::series`] in the page's order, with their escapes resolved.
pub fn labels(series: &str) -> impl Iterator<Item = (&str, Cow<'_, str>)> {
    let mut rest = series.split_once('{').map_or("", |(_, rest)| rest);
    std::iter::from_fn(move || next_label(&mut rest)).map(|(name, value)| (name, unescape(value)))
}

/// Merges the labels of a series with those of its scrape target. As in Prometheus, a label with an empty value is
/// dropped, and a label that the target also has gets the prefix `exported_`.
pub fn labels_with_target(series: &str, target: &Labels) -> Labels {
    let mut all = target.clone();
    for (name, value) in labels(series).filter(|(_, value)| !value.is_empty()) {
        let mut name = name.to_owned();
        while all.contains_key(&name) {
            name.insert_str(0, "exported_");
        }
        all.insert(name, value.into_owned());
    }
    all
}

fn parse_sample(line: &str) -> Option<Sample<'_>> {
    let name = name(line);
    if !has_valid_first_char(name) {
        return None;
    }
    let mut rest = &line[name.len()..];
    if let Some(mut labels) = rest.trim_ascii_start().strip_prefix('{') {
        // Skip the labels. They are only validated here.
        while next_label(&mut labels).is_some() {}
        rest = labels.trim_ascii_start().strip_prefix('}')?;
    } else if !rest.starts_with([' ', '\t']) {
        return None;
    }
    let mut fields = rest.split_ascii_whitespace();
    let value = fields.next()?.parse().ok()?;
    let time = fields.next().map(str::parse).transpose().ok()?;
    if fields.next().is_some() {
        return None;
    }
    Some(Sample { series: &line[..line.len() - rest.len()], value, time })
}

/// The name of a metric or label must not be empty or start with a digit.
fn has_valid_first_char(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
}

/// Consumes `name="value"` and the comma after it from the start of `rest`. Returns the name and the still escaped
/// value. If there is no valid label, `rest` is unchanged.
fn next_label<'a>(rest: &mut &'a str) -> Option<(&'a str, &'a str)> {
    let text = rest.trim_ascii_start();
    let end = text.bytes().position(|byte| !(byte.is_ascii_alphanumeric() || byte == b'_'))?;
    let (name, text) = text.split_at(end);
    let text = text.trim_ascii_start().strip_prefix('=')?.trim_ascii_start().strip_prefix('"')?;
    let end = closing_quote(text)?;
    let after = text[end + 1..].trim_ascii_start();
    // `__name__` is reserved for the metric's name.
    if !after.starts_with([',', '}']) || !has_valid_first_char(name) || name == "__name__" {
        return None;
    }
    *rest = after.strip_prefix(',').unwrap_or(after);
    Some((name, &text[..end]))
}

/// Returns the position of the first quotation mark that is not escaped by a backslash.
fn closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (position, byte) in text.bytes().enumerate() {
        if byte == b'"' && !is_escaped {
            return Some(position);
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    None
}

fn unescape(value: &str) -> Cow<'_, str> {
    if !value.contains('\\') {
        return value.into();
    }
    // Split at escaped backslashes first, so that the `n` in `\\n` is not mistaken for part of a newline escape.
    let parts: Vec<_> = value.split("\\\\").map(|part| part.replace("\\n", "\n").replace("\\\"", "\"")).collect();
    parts.join("\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read_as_prometheus_does() {
        // `want` is the series, the value and the timestamp, or `None` for a syntax error. The sample is on line 3.
        for (line, want) in [
            ("a 1", Some(("a", 1.0, None))),
            ("  a:b\t-1.5e3 17 ", Some(("a:b", -1500.0, Some(17)))),
            ("a{} +Inf", Some(("a{}", f64::INFINITY, None))),
            (r#"a {b = "} 2" , c="\"",} 3"#, Some((r#"a {b = "} 2" , c="\"",}"#, 3.0, None))),
            (r#"a{b="\\"}4"#, Some((r#"a{b="\\"}"#, 4.0, None))),
            ("a", None),
            ("a-1", None),
            ("1a 1", None),
            ("a one", None),
            ("a 1 2 3", None),
            ("a{b=c} 1", None),
            (r#"a{b="c" d="e"} 1"#, None),
            (r#"a{__name__="b"} 1"#, None),
            ("<html>", None),
        ] {
            let page = format!("# HELP a Text.\n\n{line}");
            let got = samples(&page).next().unwrap().map(|sample| (sample.series, sample.value, sample.time));
            assert_eq!(got, want.ok_or(SyntaxError(3)), "{line}");
        }
    }

    #[test]
    fn a_page_cannot_replace_the_labels_of_its_target() {
        let target = Labels::from([("namespace".into(), "mine".into())]);
        let all = labels_with_target(r#"a{namespace="yours",b="",c="\\n\n\""}"#, &target);
        let all: Vec<_> = all.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(all, [("c", "\\n\n\""), ("exported_namespace", "yours"), ("namespace", "mine")]);
    }
}
