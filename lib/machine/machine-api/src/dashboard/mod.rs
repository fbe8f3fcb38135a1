//! Draws summaries of machines as text, for cortenctl's terminal and for the machine's own display. Pure.
//!
//! Lines hold only printable ASCII. So each character takes one column, and no text from a log or a machine can send
//! commands to the terminal.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use disk_layout::format_size;

use crate::v1::{Phase, Service, SummaryResponse, TimeResponse, TimeState, Usage};

/// Width of the column of labels.
const LABEL: usize = 11;
/// Keeps a long value from pushing the others off the screen.
const MAX_WRAPPED_LINES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub columns: usize,
    pub rows: usize,
}

/// A machine of a cluster, as a client sees it.
#[derive(Debug, Clone, Default)]
pub struct Entry {
    pub address: String,
    /// Absent until the machine answers, and when it no longer does.
    pub summary: Option<SummaryResponse>,
    /// The reason why there is no summary.
    pub error: String,
}

/// Draws the details of one machine. The log takes the rows that are left.
#[must_use]
pub fn machine(summary: &SummaryResponse, size: Size) -> Vec<String> {
    let uptime = format!("up {}", uptime(summary.uptime_seconds));
    let version = format!("Corten {}", summary.version);
    let title: [&str; 5] = [&summary.hostname, &summary.role, phase(summary), &version, &uptime];
    let title: Vec<&str> = title.into_iter().filter(|part| !part.is_empty()).collect();
    let mut lines = vec![title.join(" | ")];
    lines.extend(facts(summary).iter().flat_map(|(label, value)| labelled(label, value, size.columns)));
    let room = size.rows.saturating_sub(lines.len() + 1).min(summary.log.len());
    if room > 0 {
        lines.push("-".repeat(size.columns));
        lines.extend_from_slice(&summary.log[summary.log.len() - room..]);
    }
    fit(&lines, size)
}

/// Draws one line per machine, and below them the details of the `selected` one. The list scrolls if it would take
/// more than `list_rows`.
#[must_use]
pub fn cluster(entries: &[Entry], selected: usize, list_rows: usize, size: Size) -> Vec<String> {
    let heading = [" ", "NODE", "ROLE", "STAGE", "UP", "CPU", "MEM", "DATA"].map(str::to_owned);
    let rows = entries.iter().enumerate().map(|(index, entry)| row(entry, index == selected));
    let rows: Vec<_> = std::iter::once(heading).chain(rows).collect();
    let mut widths: [usize; 8] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    // Names give way to the figures.
    let others = widths.iter().map(|width| width + 2).sum::<usize>() - widths[1] - 2;
    widths[1] = widths[1].min(size.columns.saturating_sub(others));
    let format = |row: &[String; 8]| {
        let cells =
            row.iter().enumerate().map(|(column, cell)| format!("{cell:width$.width$}", width = widths[column]));
        cells.collect::<Vec<_>>().join("  ")
    };
    let shown = rows.iter().skip(1 + (selected + 1).saturating_sub(list_rows)).take(list_rows);
    let mut lines: Vec<String> = rows.iter().take(1).chain(shown).map(format).collect();
    lines.push("-".repeat(size.columns));
    let rest = Size { rows: size.rows.saturating_sub(lines.len()), ..size };
    lines.extend(entries.get(selected).into_iter().flat_map(|entry| match &entry.summary {
        Some(summary) => machine(summary, rest),
        None => labelled("No answer", &entry.error, size.columns),
    }));
    fit(&lines, size)
}

/// Lists the ANSI sequences that turn a screen with `old` into one with `new`, one for each row that differs. Each
/// leaves the cursor where it was.
#[must_use]
pub fn update(old: &[String], new: &[String]) -> Vec<String> {
    let at = |lines: &[String], row: usize| lines.get(row).cloned().unwrap_or_default();
    let changed = (0..old.len().max(new.len())).filter(|row| at(old, *row) != at(new, *row));
    changed.map(|row| format!("\x1b7\x1b[{};1H\x1b[2K{}\x1b8", row + 1, at(new, row))).collect()
}

fn row(entry: &Entry, is_selected: bool) -> [String; 8] {
    let mut row: [String; 8] = Default::default();
    row[0] = if is_selected { ">" } else { " " }.to_owned();
    let cells = match &entry.summary {
        None => vec![entry.address.clone(), String::new(), "no answer".to_owned()],
        Some(summary) => vec![
            summary.hostname.clone(),
            summary.role.clone(),
            phase(summary).to_owned(),
            uptime(summary.uptime_seconds),
            format!("{}%", summary.cpu_percent),
            summary.memory.as_ref().map(percent).unwrap_or_default(),
            summary.data.as_ref().map(percent).unwrap_or_default(),
        ],
    };
    row[1..].iter_mut().zip(cells).for_each(|(cell, text)| *cell = printable(&text));
    row
}

fn facts(summary: &SummaryResponse) -> Vec<(&str, String)> {
    let network = summary.network.clone().unwrap_or_default();
    let list = |items: &[String]| if items.is_empty() { "none".to_owned() } else { items.join(" ") };
    let load: Vec<String> = summary.load.iter().map(|load| format!("{load:.2}")).collect();
    let mut facts = Vec::new();
    if !summary.reason.is_empty() {
        facts.push(("Reason", summary.reason.replace('\n', "; ")));
    }
    if matches!(summary.phase(), Phase::Maintenance | Phase::Joining) && !network.node_address.is_empty() {
        facts.push(("Configure", format!("cortenctl apply-config --insecure -n {} -f FILE", network.node_address)));
    }
    facts.extend([
        ("Addresses", list(&network.addresses)),
        ("Gateway", list(&network.gateways)),
        ("Resolvers", list(&network.resolvers)),
        ("Time", time(&summary.time.clone().unwrap_or_default())),
        ("CPU", format!("{}% of {}, load {}", summary.cpu_percent, summary.cpus, load.join(" "))),
        ("Memory", summary.memory.as_ref().map_or("unknown".to_owned(), usage)),
        ("DATA", summary.data.as_ref().map_or("not mounted".to_owned(), usage)),
    ]);
    facts.extend(services(&summary.services));
    facts
}

/// Groups the services by state, troubled ones first. Omits those that wait, as all of another role do.
fn services(services: &[Service]) -> impl Iterator<Item = (&str, String)> {
    let mut groups: BTreeMap<(bool, &str), Vec<String>> = BTreeMap::new();
    for Service { name, state, restarts, .. } in services.iter().filter(|service| service.state != "Waiting") {
        let text = if *restarts == 0 { name.clone() } else { format!("{name}(restarts:{restarts})") };
        groups.entry((state == "Running", state)).or_default().push(text);
    }
    groups.into_iter().map(|((_, state), names)| (state, names.join(" ")))
}

fn phase(summary: &SummaryResponse) -> &'static str {
    match summary.phase() {
        Phase::Unspecified => "unknown",
        Phase::Booting => "booting",
        Phase::Locked => "locked",
        Phase::Maintenance => "maintenance",
        Phase::Joining => "joining",
        Phase::Running => "running",
    }
}

fn time(time: &TimeResponse) -> String {
    match time.state() {
        TimeState::Synchronized => format!("synchronized with {}", time.server),
        TimeState::Observing => format!("the host's clock, compared with {}", time.server),
        TimeState::Disabled => "synchronization is disabled".to_owned(),
        _ if time.error.is_empty() => "not synchronized".to_owned(),
        _ => format!("not synchronized: {}", time.error),
    }
}

/// Omits the seconds, which would change the picture all the time.
fn uptime(seconds: u64) -> String {
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60) {
        (0, 0, minutes) => format!("{minutes}m"),
        (0, hours, minutes) => format!("{hours}h{minutes}m"),
        (days, hours, _) => format!("{days}d{hours}h"),
    }
}

fn percent(usage: &Usage) -> String {
    format!("{}%", usage.used_bytes.saturating_mul(100).checked_div(usage.total_bytes).unwrap_or(0))
}

fn usage(usage: &Usage) -> String {
    format!("{} of {}", percent(usage), format_size(usage.total_bytes))
}

/// Wraps a value between words, to the right of its label.
fn labelled(label: &str, value: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in printable(value).split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= columns => line.extend([" ", word]),
            Some(_) => lines.push(format!("{:LABEL$}{word}", "")),
            None => lines.push(format!("{label:LABEL$}{word}")),
        }
    }
    lines.truncate(MAX_WRAPPED_LINES);
    lines
}

fn fit(lines: &[String], size: Size) -> Vec<String> {
    let cut = |line: &String| format!("{:.1$}", printable(line), size.columns).trim_end().to_owned();
    lines.iter().take(size.rows).map(cut).collect()
}

fn printable(text: &str) -> String {
    let mut printable = String::new();
    for character in text.chars() {
        match character {
            ' '..='~' => printable.push(character),
            _ => printable.extend(character.escape_default()),
        }
    }
    printable
}
