//! The lines of one node, checked and bounded.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::MapErr;
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::{BodyDataStream, BodyExt};
use hyper::body::Incoming;
use jiff::Timestamp;
use telemetry_api::logs::{Line, Query, Source};
use telemetry_api::path;
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;

use super::nanoseconds;
use crate::proxy::telemetry::{Failure, Node};
use crate::state::State;
use crate::telemetry::{nodes, trust};

/// Enough for the longest line that a node keeps, with every byte escaped.
const LINE_BYTES: usize = 2 << 20;
/// Past lines are merged exactly, so all nodes wait for the slowest. These bound how long one can hold up the others.
const PAST_TIMEOUT: Duration = Duration::from_secs(60);
const PAST_BYTES: usize = 1 << 30;

type Chunks = MapErr<BodyDataStream<Incoming>, fn(hyper::Error) -> io::Error>;

pub struct Feed<'a> {
    state: &'a State,
    pub node: Node,
    query: Query,
    lines: FramedRead<StreamReader<Chunks, Bytes>, LinesCodec>,
    waited: Duration,
    bytes: usize,
    /// The time of the latest line.
    pub last: Option<Timestamp>,
    /// Lines that were not asked for, or that are about another node's pod.
    pub disbelieved: usize,
}

impl<'a> Feed<'a> {
    pub async fn open(state: &'a State, node: Node, query: Query) -> Result<Self, Failure> {
        let body = nodes::client(state).open(&node, path::LOGS, Some(&query)).await?;
        let chunks: Chunks = body.into_data_stream().map_err(io::Error::other);
        let lines = FramedRead::new(StreamReader::new(chunks), LinesCodec::new_with_max_length(LINE_BYTES));
        Ok(Self { state, node, query, lines, waited: Duration::ZERO, bytes: 0, last: None, disbelieved: 0 })
    }

    async fn next_line(&mut self) -> Result<Option<Line>, Failure> {
        let Some(text) = self.next_text().await? else { return Ok(None) };
        let mut line: Line = serde_json::from_str(&text).map_err(|_| Failure::Malformed)?;
        line.node.clone_from(&self.node.name);
        self.last = self.last.max(Some(line.time));
        Ok(Some(line))
    }

    /// Returns the next line that can be believed, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Line>, Failure> {
        let storage = &self.state.storage;
        while let Some(line) = self.next_line().await? {
            let foreign_since = match &line.source {
                Source::Container { namespace, pod, .. } => trust::foreign_since(storage, &line.node, namespace, pod),
                Source::Service { .. } => None,
            };
            if is_asked(&self.query, &line) && foreign_since.is_none_or(|since| line.time < since) {
                return Ok(Some(line));
            }
            self.disbelieved += 1;
            tokio::task::coop::consume_budget().await;
        }
        Ok(None)
    }

    async fn next_text(&mut self) -> Result<Option<String>, Failure> {
        let begun = Instant::now();
        let text = if self.query.follow {
            self.lines.next().await
        } else {
            timeout(PAST_TIMEOUT.saturating_sub(self.waited), self.lines.next()).await.map_err(|_| Failure::Silent)?
        };
        let text = text.transpose().map_err(|error| match error {
            LinesCodecError::MaxLineLengthExceeded => Failure::Malformed,
            LinesCodecError::Io(_) => Failure::BrokeOff,
        })?;
        self.waited += begun.elapsed();
        self.bytes = self.bytes.saturating_add(text.as_ref().map_or(0, String::len));
        if !self.query.follow && self.bytes > PAST_BYTES { Err(Failure::TooLarge) } else { Ok(text) }
    }
}

/// Checks the conditions on which the caller's rights rest. In a notice of the service `telemetry`, a node tells
/// anybody what it has dropped.
fn is_asked(query: &Query, line: &Line) -> bool {
    match &line.source {
        Source::Container { namespace, pod, .. } => query.pods.as_ref().is_some_and(|pods| {
            pods.namespace.as_ref().is_none_or(|wanted| wanted == namespace)
                && pods.name.as_ref().is_none_or(|wanted| wanted == pod)
                && query.since.is_none_or(|since| nanoseconds(line.time) >= since)
        }),
        Source::Service { service } => !query.services.is_empty() || service == super::merge::SERVICE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_node_cannot_widen_the_question() {
        let query = json!({"pods": {"namespace": "n", "name": "p"}, "since": 5_000_000_000_i64});
        let query: Query = serde_json::from_value(query).unwrap();
        let of = |namespace: &str, pod: &str| json!({"namespace": namespace, "pod": pod, "container": "c"});
        for (source, second, want) in [
            (of("n", "p"), 5, true),
            (of("n", "p"), 4, false),
            (of("n", "q"), 5, false),
            (of("o", "p"), 5, false),
            (json!({"service": "kernel"}), 5, false),
        ] {
            let (time, source) = (Timestamp::from_second(second).unwrap(), serde_json::from_value(source).unwrap());
            let line = Line { time, node: "n1".into(), source, text: String::new() };
            assert_eq!(is_asked(&query, &line), want, "{line:?}");
        }
    }
}
