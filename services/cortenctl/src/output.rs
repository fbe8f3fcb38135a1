//! Formats and prints what commands output: errors on one line, and rows as a table, JSON or YAML. Text from machines
//! is stripped of control characters, so that it cannot control the terminal.

use std::io::Write as _;

use serde_json::Value;

/// Formats an error chain on one line, without repeated causes. Common TLS failures get an explanation in front.
pub(crate) fn one_line(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let part = match cause.downcast_ref::<tonic::Status>() {
            Some(status) => status_text(status),
            None => cause.to_string(),
        };
        // tonic wraps every connection failure in a "transport error", which tells the user nothing.
        if part == "transport error" || text.contains(&part) {
            continue;
        }
        if !text.is_empty() {
            text.push_str(": ");
        }
        text.push_str(&printable(&part));
    }
    if text.contains("alert: CertificateRequired") {
        return format!("the machine has a configuration, and requires an administrator's certificate: {text}");
    }
    if is_refused_certificate(&text) {
        return format!(
            "the machine does not accept this client certificate (expired, or from another cluster): {text}"
        );
    }
    if text.contains(&pki::VerifyError::UnknownAuthority.to_string()) {
        return format!(
            "the machine's certificate is not from this cluster (wrong machine, maintenance mode, or not joined): {text}"
        );
    }
    text
}

/// Joins the first parts of a list and counts the rest, since a large cluster may have thousands.
pub(crate) fn abridged(parts: &[String], separator: &str) -> String {
    const SHOWN: usize = 20;
    if parts.len() <= SHOWN {
        return parts.join(separator);
    }
    format!("{}{separator}and {} more", parts[..SHOWN].join(separator), parts.len() - SHOWN)
}

/// Replaces control characters other than line breaks. With `--insecure`, a text may come from anyone.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', " ")
}

/// Detects the TLS alerts with which a server rejects a client certificate.
pub(crate) fn is_refused_certificate(text: &str) -> bool {
    ["UnknownCA", "DecryptError", "BadCertificate", "CertificateExpired", "CertificateUnknown"]
        .iter()
        .any(|alert| text.contains(&format!("alert: {alert}")))
}

/// Formats a status as its message followed by its causes, which describe transport failures.
fn status_text(status: &tonic::Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(cause) = source {
        let part = cause.to_string();
        if part != "transport error" && !text.contains(&part) {
            text = format!("{text}: {part}");
        }
        source = cause.source();
    }
    if text.is_empty() { status.code().to_string() } else { text }
}

/// The cells of a table, without its heading.
pub(crate) type Rows = Vec<Vec<String>>;

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Output {
    /// Output format
    #[arg(short = 'o', long = "output", value_enum, default_value_t, global = true)]
    format: Format,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// Aligned columns with headings
    #[default]
    Table,
    /// An array with one object per row
    Json,
    /// A list with one mapping per row
    Yaml,
}

impl Output {
    pub(crate) fn is_table(self) -> bool {
        self.format == Format::Table
    }
}

/// Prints rows in the selected format.
pub(crate) fn print(output: Output, heading: &[&str], rows: &[Vec<String>]) -> anyhow::Result<()> {
    print_objects(output, &objects(heading, rows), || render(heading, rows))
}

/// Prints a list of objects as JSON or YAML. For the table format, prints the text that `render_table` returns.
pub(crate) fn print_objects(output: Output, objects: &Value, render_table: impl Fn() -> String) -> anyhow::Result<()> {
    text(&match output.format {
        Format::Table => render_table(),
        Format::Json => format!("{objects}\n"),
        Format::Yaml => serde_saphyr::to_string(objects)?,
    })
}

/// Formats an endless stream of rows. JSON has one object per line, since an array could never be closed.
#[derive(Debug)]
pub(crate) struct Feed<'a> {
    output: Output,
    heading: &'a [&'a str],
    /// The widths of the columns so far; empty before the first row.
    widths: Vec<usize>,
}

impl<'a> Feed<'a> {
    pub(crate) fn new(output: Output, heading: &'a [&'a str]) -> Self {
        Self { output, heading, widths: Vec::new() }
    }

    pub(crate) fn format(&mut self, row: Vec<String>) -> anyhow::Result<String> {
        let rows = [row];
        Ok(match self.output.format {
            Format::Table => {
                let lines = cells(self.heading, &rows);
                let is_heading_printed = !self.widths.is_empty();
                let first_line = if is_heading_printed { 1 } else { 0 };
                align(&lines[first_line..], &mut self.widths)
            }
            Format::Json => format!("{}\n", objects(self.heading, &rows)[0]),
            Format::Yaml => serde_saphyr::to_string(&objects(self.heading, &rows))?,
        })
    }
}

/// Converts rows to objects. The heading `RSS BYTES` becomes the key `rssBytes`, and integer cells become numbers.
fn objects(heading: &[&str], rows: &[Vec<String>]) -> Value {
    let camel_case = |name: &str| -> String {
        let words = name.to_lowercase();
        let mut words = words.split(' ');
        let mut key = words.next().unwrap_or_default().to_owned();
        for word in words {
            key.push_str(&word[..1].to_uppercase());
            key.push_str(&word[1..]);
        }
        key
    };
    // A cell with leading zeroes, such as a serial number, stays a string. So does a name, since a process or a node
    // can have a name that consists of digits.
    let value = |column: &str, cell: &str| match cell.parse::<u64>() {
        Ok(number) if number.to_string() == cell && !["NAME", "NODE"].contains(&column) => Value::from(number),
        _ => Value::from(cell),
    };
    let object = |row: &Vec<String>| {
        let fields = heading.iter().zip(row).map(|(name, cell)| (camel_case(name), value(name, cell)));
        Value::Object(fields.collect())
    };
    rows.iter().map(object).collect()
}

/// Formats rows under headings, each column as wide as its widest cell.
pub(crate) fn render(heading: &[&str], rows: &[Vec<String>]) -> String {
    align(&cells(heading, rows), &mut Vec::new())
}

/// Returns the human-readable cells of a table, with the heading as the first row. A column such as `RSS BYTES` is
/// renamed to `RSS`, and its numbers are formatted with units.
fn cells(heading: &[&str], rows: &[Vec<String>]) -> Rows {
    let cell = |(name, cell): (&&str, &String)| match cell.parse() {
        Ok(bytes) if name.ends_with(" BYTES") => disk_layout::format_size(bytes),
        // A pod chooses the names of its processes, and must not control the terminal with them.
        _ => cell.replace(char::is_control, " "),
    };
    let names = heading.iter().map(|name| name.trim_end_matches(" BYTES").to_owned()).collect();
    let mut lines: Rows = vec![names];
    for row in rows {
        lines.push(heading.iter().zip(row).map(cell).collect());
    }
    lines
}

/// Pads cells to `widths`, which grow as necessary.
fn align(lines: &[Vec<String>], widths: &mut Vec<usize>) -> String {
    for line in lines {
        widths.resize(widths.len().max(line.len()), 0);
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    for line in lines {
        let cells: Vec<String> = line.iter().zip(&*widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        text.push_str(cells.join("   ").trim_end());
        text.push('\n');
    }
    text
}

/// Writes text to standard output. A closed pipe, as with `| head`, is not an error.
pub(crate) fn text(text: &str) -> anyhow::Result<()> {
    send(text.as_bytes()).map(drop)
}

/// Writes to standard output at once. Returns false if the reader has closed the pipe.
pub(crate) fn send(bytes: &[u8]) -> anyhow::Result<bool> {
    let mut out = std::io::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error.into()),
        Ok(()) => Ok(true),
    }
}

/// Copies a log to standard output until the log ends or the output is closed. If `node` is given, each line is
/// prefixed with that name.
pub(crate) async fn copy(mut log: tonic::Streaming<machine_api::v1::Data>, node: Option<&str>) -> anyhow::Result<()> {
    let mut partial = Vec::new();
    while let Some(data) = log.message().await? {
        let bytes = match node {
            Some(node) => labelled(node, &mut partial, &data.bytes),
            None => data.bytes,
        };
        if !send(&bytes)? {
            return Ok(());
        }
    }
    // Print a last line that has no line break.
    match node {
        Some(node) if !partial.is_empty() => send(&labelled(node, &mut partial, b"\n")).map(drop),
        _ => Ok(()),
    }
}

/// Prefixes the complete lines in `chunk` with the node's name. An incomplete line waits in `partial`, so that the
/// lines of two machines never mix.
fn labelled(node: &str, partial: &mut Vec<u8>, chunk: &[u8]) -> Vec<u8> {
    let mut lines = Vec::new();
    for part in chunk.split_inclusive(|byte| *byte == b'\n') {
        partial.extend(part);
        if part.ends_with(b"\n") {
            lines.extend(node.bytes().chain(*b": ").chain(partial.drain(..)));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align() {
        let rows = [vec!["store".to_owned(), "Running".to_owned()], vec!["kube-apiserver".to_owned(), String::new()]];
        assert_eq!(
            render(&["NAME", "STATE"], &rows),
            "NAME             STATE\nstore            Running\nkube-apiserver\n"
        );
    }

    #[test]
    fn a_name_stays_a_string_even_if_it_is_a_number() {
        let rows = [vec!["6".to_owned(); 3]];
        assert_eq!(objects(&["NODE", "NAME", "PID"], &rows), serde_json::json!([{"node": "6", "name": "6", "pid": 6}]));
    }

    #[test]
    fn a_feed_prints_its_heading_once_and_stays_readable() {
        // The second row contains a terminal escape sequence, which a table blanks out and JSON escapes.
        for (format, expected) in [
            (Format::Table, "NAME    RSS\nstore   2.00MB\na [m    0.00MB\n"),
            (Format::Json, "{\"name\":\"store\",\"rssBytes\":2000000}\n{\"name\":\"a\\u001b[m\",\"rssBytes\":0}\n"),
        ] {
            let mut feed = Feed::new(Output { format }, &["NAME", "RSS BYTES"]);
            let rows = [["store", "2000000"], ["a\x1b[m", "0"]];
            assert_eq!(rows.map(|row| feed.format(row.map(str::to_owned).into()).unwrap()).concat(), expected);
        }
        let mut feed = Feed::new(Output { format: Format::Yaml }, &["A"]);
        // YAML would read an unquoted `on` as a boolean.
        let text = ["on", "1"].map(|cell| feed.format(vec![cell.to_owned()]).unwrap()).concat();
        assert_eq!(apimachinery::yaml::document(&text).unwrap().tree, serde_json::json!([{"a": "on"}, {"a": 1}]));
    }

    #[test]
    fn only_whole_lines_are_labelled() {
        let mut partial = Vec::new();
        for (chunk, expected) in [("a\nb", "n: a\n"), ("c", ""), ("\n\nd\n", "n: bc\nn: \nn: d\n")] {
            assert_eq!(labelled("n", &mut partial, chunk.as_bytes()), expected.as_bytes());
        }
    }

    #[test]
    fn objects_have_fields_and_numbers() {
        let rows = [vec!["store".to_owned(), "4096".to_owned()]];
        assert_eq!(objects(&["NAME", "RSS BYTES"], &rows), serde_json::json!([{"name": "store", "rssBytes": 4096}]));
    }

    #[test]
    fn error_causes_are_deduplicated() {
        let error = anyhow::anyhow!("connection refused").context("transport error").context("cannot connect to h");
        assert_eq!(one_line(&error), "cannot connect to h: connection refused");
    }
}
