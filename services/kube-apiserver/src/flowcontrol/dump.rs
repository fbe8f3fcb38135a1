//! The debug tables at /debug/api_priority_and_fairness, with upstream's columns.

use super::queues::{QueueSet, RejectReason};
use super::{Configuration, FlowControl, Token};

const LEVELS: &[&str] = &[
    "PriorityLevelName",
    "ActiveQueues",
    "IsIdle",
    "IsQuiescing",
    "WaitingRequests",
    "ExecutingRequests",
    "DispatchedRequests",
    "RejectedRequests",
    "TimedoutRequests",
    "CancelledRequests",
];
const QUEUES: &[&str] = &[
    "PriorityLevelName",
    "Index",
    "PendingRequests",
    "ExecutingRequests",
    "SeatsInUse",
    "NextDispatchR",
    "InitialSeatsSum",
    "MaxSeatsSum",
    "TotalWorkSum",
];
const REQUESTS: &[&str] = &[
    "PriorityLevelName",
    "FlowSchemaName",
    "QueueIndex",
    "RequestIndexInQueue",
    "FlowDistingsher",
    "ArriveTime",
    "InitialSeats",
    "FinalSeats",
    "AdditionalLatency",
];
const MIN_COLUMN_WIDTH: usize = 8;

type Row = Vec<String>;

/// Renders the named table. `dump_requests` shows only queued requests; executing ones are not tracked.
pub fn text(control: &FlowControl, name: &str) -> Option<String> {
    let configuration = control.configuration.load();
    let queues = |show: fn(&str, &QueueSet<Token>) -> Vec<Row>| {
        configuration
            .levels
            .iter()
            .flat_map(|(name, configured)| show(name, &configured.level.state.lock()))
            .collect::<Vec<Row>>()
    };
    match name {
        "dump_priority_levels" => Some(table(LEVELS, levels(&configuration))),
        "dump_queues" => Some(table(QUEUES, queues(queues_of))),
        "dump_requests" => Some(table(REQUESTS, queues(requests_of))),
        _ => None,
    }
}

fn levels(configuration: &Configuration) -> Vec<Row> {
    let row = |(name, configured): (&String, &super::ConfiguredLevel)| {
        let classes = || configuration.classes.iter().filter(|class| class.level.name == *name);
        let rejected = |reasons: &[RejectReason]| -> u64 {
            reasons.iter().flat_map(|r| classes().map(|class| class.counts.rejections(*r))).sum()
        };
        let state = configured.level.state.lock();
        let active = state.queues().filter(|queue| !queue.waiting.is_empty()).count();
        let waiting = state.waiting();
        let running = state.running();
        vec![
            name.clone(),
            active.to_string(),
            (waiting + running == 0).to_string(),
            false.to_string(),
            waiting.to_string(),
            running.to_string(),
            classes().map(|class| class.counts.dispatches()).sum::<u64>().to_string(),
            rejected(&[RejectReason::ConcurrencyLimit, RejectReason::QueueFull]).to_string(),
            rejected(&[RejectReason::TimeOut]).to_string(),
            rejected(&[RejectReason::Cancelled]).to_string(),
        ]
    };
    configuration.levels.iter().map(row).collect()
}

fn queues_of(level: &str, queues: &QueueSet<Token>) -> Vec<Row> {
    let row = |(index, queue): (usize, super::queues::QueueDump<'_, Token>)| {
        let seats: u32 = queue.waiting.iter().map(|(_, seats)| seats).sum();
        vec![
            level.to_owned(),
            index.to_string(),
            queue.waiting.len().to_string(),
            queue.running.to_string(),
            queue.seats.to_string(),
            format!("{:.8}ss", queue.served),
            seats.to_string(),
            seats.to_string(),
            format!("{:.8}ss", queue.work),
        ]
    };
    queues.queues().enumerate().map(row).collect()
}

fn requests_of(level: &str, queues: &QueueSet<Token>) -> Vec<Row> {
    let row = |queue_index: usize, index: usize, token: &Token, seats: u32| {
        vec![
            level.to_owned(),
            token.class.schema.name.clone(),
            queue_index.to_string(),
            index.to_string(),
            token.flow.clone(),
            token.arrived.to_string(),
            seats.to_string(),
            if token.additional_latency.is_zero() { 0 } else { seats }.to_string(),
            format!("{:?}", token.additional_latency),
        ]
    };
    let queues = queues.queues().enumerate();
    queues
        .flat_map(|(queue_index, queue)| {
            let waiting = queue.waiting.into_iter().enumerate();
            waiting.map(move |(index, (token, seats))| row(queue_index, index, token, seats)).collect::<Vec<Row>>()
        })
        .collect()
}

/// Formats rows as aligned, comma-separated columns.
fn table(head: &[&str], rows: Vec<Row>) -> String {
    let head: Row = head.iter().map(|cell| (*cell).to_owned()).collect();
    let rows: Vec<Row> = std::iter::once(head).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].len() + 2).max().unwrap_or(0).max(MIN_COLUMN_WIDTH);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    let mut out = String::new();
    for row in &rows {
        let (last, others) = row.split_last().map_or(("", &[][..]), |(last, others)| (last.as_str(), others));
        for (cell, width) in others.iter().zip(&widths) {
            out.push_str(&format!("{:width$}", format!("{cell},")));
        }
        out.push_str(last);
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_have_columns() {
        let rows = vec![vec!["a".to_owned(), "long-enough".to_owned(), "b".to_owned()]];
        assert_eq!(table(&["Name", "X", "Y"], rows), "Name,   X,           Y\na,      long-enough, b\n");
        let control = FlowControl::new(100);
        let levels = text(&control, "dump_priority_levels").expect("a table");
        assert!(levels.lines().any(|line| line.starts_with("system, ")), "{levels}");
        let queues = text(&control, "dump_queues").expect("a table");
        assert!(queues.lines().count() > 64 && text(&control, "dump_nothing").is_none());
    }
}
