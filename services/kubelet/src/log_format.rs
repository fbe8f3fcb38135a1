//! Parses container logs. Pure.
//!
//! The CRI format has a timestamp, the stream, a tag and the content on each line. Under cri-dockerd, each line is a
//! JSON object of Docker's `json-file` driver instead.

use std::borrow::Cow;

use serde::Deserialize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line<'a> {
    /// RFC 3339 with nanoseconds.
    pub time: &'a str,
    pub is_stderr: bool,
    /// True if the content continues in the next entry.
    pub partial: bool,
    pub content: Cow<'a, [u8]>,
}

/// Parses a line without its newline. Returns `None` if it is malformed.
pub fn parse(line: &[u8]) -> Option<Line<'_>> {
    if line.starts_with(b"{") { parse_docker(line) } else { parse_cri(line) }
}

fn parse_cri(line: &[u8]) -> Option<Line<'_>> {
    let mut parts = line.splitn(4, |b| *b == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let is_stderr = is_stderr(parts.next()?)?;
    // Tags are separated by colons; the first says whether the line is complete.
    let partial = parts.next()?.split(|b| *b == b':').next() == Some(b"P");
    Some(Line { time, is_stderr, partial, content: parts.next().unwrap_or_default().into() })
}

fn parse_docker(line: &[u8]) -> Option<Line<'_>> {
    #[derive(Deserialize)]
    struct Entry<'a> {
        log: String,
        stream: &'a str,
        time: &'a str,
    }
    let Entry { log, stream, time } = serde_json::from_slice(line).ok()?;
    let mut content = log.into_bytes();
    // Docker keeps the newline of a complete line in the content.
    let partial = content.pop_if(|last| *last == b'\n').is_none();
    Some(Line { time, is_stderr: is_stderr(stream.as_bytes())?, partial, content: content.into() })
}

/// Returns `None` for an unknown stream.
fn is_stderr(stream: &[u8]) -> Option<bool> {
    match stream {
        b"stdout" => Some(false),
        b"stderr" => Some(true),
        _ => None,
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filter {
    pub since: Option<jiff::Timestamp>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// Restricts output to stderr (`true`) or stdout (`false`).
    pub stream: Option<bool>,
}

/// Filters and formats log entries, joining partial lines.
#[derive(Clone, Debug, Default)]
pub struct Formatter {
    filter: Filter,
    within: bool,
}

impl Formatter {
    pub fn new(filter: Filter) -> Self {
        Formatter { filter, within: false }
    }

    /// Appends the output for one raw log line.
    pub fn line(&mut self, raw: &[u8], out: &mut Vec<u8>) {
        let Some(line) = parse(raw) else { return };
        if self.filter.stream.is_some_and(|wanted| wanted != line.is_stderr) {
            return;
        }
        if let Some(since) = self.filter.since
            && line.time.parse::<jiff::Timestamp>().is_ok_and(|t| t < since)
        {
            return;
        }
        if self.filter.timestamps && !self.within {
            out.extend_from_slice(line.time.as_bytes());
            out.push(b' ');
        }
        out.extend_from_slice(&line.content);
        if !line.partial {
            out.push(b'\n');
        }
        self.within = line.partial;
    }
}

/// Returns the offset of the last `count` lines.
pub fn tail_start(data: &[u8], count: usize) -> usize {
    if count == 0 {
        return data.len();
    }
    // A trailing newline does not start another line.
    let end = data.strip_suffix(b"\n").unwrap_or(data).len();
    let newlines = data[..end].iter().enumerate().rev().filter(|(_, b)| **b == b'\n');
    newlines.map(|(at, _)| at + 1).nth(count - 1).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: &str = "2026-01-01T00:00:00.5Z";

    #[test]
    fn lines_are_parsed() {
        let line = parse(b"2026-01-01T00:00:00.5Z stderr P a  b").unwrap();
        assert_eq!(line, Line { time: T, is_stderr: true, partial: true, content: Cow::Borrowed(b"a  b") });
        assert!(parse(b"2026-01-01T00:00:00.5Z stdout F").unwrap().content.is_empty());
        for bad in [&b""[..], b"nonsense", b"t stdin F x", b"{}", br#"{"log":"a"#] {
            assert_eq!(parse(bad), None);
        }
    }

    fn format(filter: Filter, lines: &[&str]) -> String {
        let mut formatter = Formatter::new(filter);
        let mut out = Vec::new();
        lines.iter().for_each(|l| formatter.line(l.as_bytes(), &mut out));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn partial_lines_are_joined_and_stamped_once() {
        let lines = [format!("{T} stdout P ab"), format!("{T} stdout F cd"), format!("{T} stderr F e")];
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        assert_eq!(format(Filter::default(), &lines), "abcd\ne\n");
        let stamped = Filter { timestamps: true, ..Filter::default() };
        assert_eq!(format(stamped, &lines), format!("{T} abcd\n{T} e\n"));
        let only = Filter { stream: Some(true), ..Filter::default() };
        assert_eq!(format(only, &lines), "e\n");
    }

    #[test]
    fn docker_logs_are_formatted_alike() {
        let lines = [
            r#"{"log":"a \u003c","stream":"stdout","time":"2026-01-01T00:00:00.5Z"}"#,
            r#"{"log":"b\n","stream":"stdout","attrs":{"tag":"x"},"time":"2026-01-01T00:00:00.6Z"}"#,
            r#"{"log":"c\r\n","stream":"stderr","time":"2026-01-01T00:00:00.5Z"}"#,
        ];
        let stamped = Filter { timestamps: true, ..Filter::default() };
        assert_eq!(format(stamped, &lines), format!("{T} a <b\n{T} c\r\n"));
        assert_eq!(format(Filter { stream: Some(false), ..Filter::default() }, &lines), "a <b\n");
    }

    #[test]
    fn older_lines_are_left_out() {
        let filter = Filter { since: Some("2026-01-01T00:00:01Z".parse().unwrap()), ..Filter::default() };
        let lines = ["2026-01-01T00:00:00.9Z stdout F old", "2026-01-01T00:00:01.1Z stdout F new"];
        assert_eq!(format(filter, &lines), "new\n");
    }

    #[test]
    fn tails_count_lines() {
        let data = b"1\n2\n3\n";
        for (count, start) in [(0, 6), (1, 4), (2, 2), (3, 0), (9, 0)] {
            assert_eq!(tail_start(data, count), start, "{count}");
        }
        assert_eq!(tail_start(b"1\n2", 1), 2);
    }

    #[test]
    fn fuzz_container_log() {
        let filter = Filter { since: T.parse().ok(), timestamps: true, stream: None };
        let docker = serde_json::json!({"log": "ab\n", "stream": "stdout", "time": T});
        fuzzing::check(5000, &[format!("{T} stdout P ab\n{T} stderr F:x cd\n"), format!("{docker}\n")], |log| {
            let mut formatter = Formatter::new(filter.clone());
            let mut out = Vec::new();
            log[tail_start(log, 2)..].split(|byte| *byte == b'\n').for_each(|line| formatter.line(line, &mut out));
            assert!(out.len() <= log.len());
            !out.is_empty()
        });
    }
}
