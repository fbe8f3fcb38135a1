//! Joins the feeds of the nodes. The past is merged exactly. To follow, each node is then asked again from its last
//! line on, and the new lines are sorted within a short window.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use jiff::Timestamp;
use telemetry_api::logs::{Line, Query, Source};
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::feed::Feed;
use super::nanoseconds;
use super::order::{Tail, Window};
use crate::proxy::telemetry::{Failure, Node};
use crate::state::State;
use crate::telemetry::nodes::{ByNode, left_out};

/// The service whose lines say what a stream lacks.
pub const SERVICE: &str = "telemetry";
/// A line that is further ahead was written before its node's clock was set back.
const AHEAD_SECONDS: i64 = 60;
/// Bounds the queue to the client in bytes.
const PIECE_BYTES: usize = 16 << 10;
/// How long a tail is held in memory for a client that does not read it.
const TAIL_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Merge<'a> {
    pub state: &'a State,
    pub client: &'a Sender<Vec<u8>>,
}

impl<'a> Merge<'a> {
    pub async fn run(&self, nodes: ByNode<Node>, query: Query) {
        for (node, why) in &nodes.left_out {
            self.say(node, left_out(node, why)).await;
        }
        let mut ends: Vec<_> = nodes.found.into_values().map(|node| (node, None)).collect();
        if query.tail != Some(0) {
            let questions = ends.into_iter().map(|(node, _)| (node, Query { follow: false, ..query.clone() }));
            let feeds = self.open(questions.collect()).await;
            ends = self.past(feeds, query.tail).await;
        }
        if query.follow {
            let now = Timestamp::now();
            let questions = ends.into_iter().map(|(node, last)| (node, sequel(&query, last, now)));
            let feeds = self.open(questions.collect()).await;
            self.follow(feeds).await;
        }
    }

    async fn open(&self, questions: Vec<(Node, Query)>) -> Vec<Feed<'a>> {
        let open = |(node, query): (Node, Query)| async move {
            let name = node.name.clone();
            match Feed::open(self.state, node, query).await {
                Ok(feed) => return Some(feed),
                Err(why) => self.say(&name, left_out(&name, &why)).await,
            }
            None
        };
        join_all(questions.into_iter().map(open)).await.into_iter().flatten().collect()
    }

    /// Sends the past lines. Returns the nodes that gave all of theirs, each with the time of its last.
    async fn past(&self, feeds: Vec<Feed<'a>>, wanted: Option<usize>) -> Vec<(Node, Option<Timestamp>)> {
        let mut read = join_all(feeds.into_iter().map(advance)).await;
        let (mut heads, mut tail, mut ends) = (BTreeMap::new(), Tail::default(), Vec::new());
        loop {
            for (mut feed, outcome) in read.drain(..) {
                match outcome {
                    Ok(Some(line)) => drop(heads.insert((line.time, line.node.clone()), (feed, line))),
                    Ok(None) => {
                        self.report(&mut feed, None).await;
                        ends.push((feed.node.clone(), feed.last));
                    }
                    Err(why) => self.report(&mut feed, Some(why)).await,
                }
            }
            let Some((_, (feed, line))) = heads.pop_first() else { break };
            match wanted {
                Some(wanted) => tail.push(encode(&line), wanted),
                None => send(self.client, encode(&line)).await,
            }
            read.push(advance(feed).await);
        }
        if tail.is_cut {
            self.say("", format!("tailLines asks for too much; only the last {} lines follow", tail.lines.len())).await;
        }
        send_tail(self.client, tail.lines).await;
        ends
    }

    /// Sends new lines until no node is left.
    async fn follow(&self, feeds: Vec<Feed<'a>>) {
        let mut reading: FuturesUnordered<_> = feeds.into_iter().map(advance).collect();
        let mut window = Window::default();
        loop {
            let deadline = window.deadline();
            tokio::select! {
                Some((mut feed, outcome)) = reading.next() => match outcome {
                    Ok(Some(line)) => {
                        window.push(line.time, encode(&line), Instant::now());
                        self.report(&mut feed, None).await;
                        reading.push(advance(feed));
                    }
                    end => self.report(&mut feed, Some(end.err().unwrap_or(Failure::BrokeOff))).await,
                },
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
                else => return,
            }
            while let Some(line) = window.pop(Instant::now()) {
                send(self.client, line).await;
            }
        }
    }

    /// Says what is missing of a node's lines.
    async fn report(&self, feed: &mut Feed<'a>, failure: Option<Failure>) {
        let (node, count) = (&feed.node.name, std::mem::take(&mut feed.disbelieved));
        if count > 0 {
            self.say(node, format!("{count} lines of node {node} are left out: they are not its to give")).await;
        }
        if let Some(why) = failure {
            self.say(node, format!("further lines of node {node} are left out: {why}")).await;
        }
    }

    async fn say(&self, node: &str, text: String) {
        send(self.client, notice(node, text)).await;
    }

    /// Says something unless the client is behind.
    pub fn say_at_once(&self, text: &str) {
        let _ = self.client.try_send(notice("", text.into()));
    }
}

async fn send(client: &Sender<Vec<u8>>, line: Vec<u8>) {
    for piece in line.chunks(PIECE_BYTES) {
        // The whole merge is dropped when the client is gone.
        let _ = client.send(piece.to_vec()).await;
    }
}

async fn send_tail(client: &Sender<Vec<u8>>, mut lines: VecDeque<Vec<u8>>) {
    let deadline = Instant::now() + TAIL_TIMEOUT;
    while let Some(line) = lines.pop_front() {
        let mut sending = std::pin::pin!(send(client, line));
        if timeout_at(deadline, &mut sending).await.is_err() {
            let count = std::mem::take(&mut lines).len();
            // Half a line would spoil the next.
            sending.await;
            if count > 0 {
                send(client, notice("", format!("{count} lines are left out: they were not read in time"))).await;
            }
        }
    }
}

async fn advance(mut feed: Feed<'_>) -> (Feed<'_>, Result<Option<Line>, Failure>) {
    let outcome = feed.next().await;
    (feed, outcome)
}

/// Makes the question for what comes after the `last` line of a node.
fn sequel(query: &Query, last: Option<Timestamp>, now: Timestamp) -> Query {
    let is_ahead = last.is_some_and(|last| last.as_second() > now.as_second() + AHEAD_SECONDS);
    if is_ahead || query.tail == Some(0) {
        return Query { tail: Some(0), ..query.clone() };
    }
    let after = last.map(|last| nanoseconds(last).saturating_add(1));
    Query { since: query.since.max(after), tail: None, ..query.clone() }
}

fn notice(node: &str, text: String) -> Vec<u8> {
    encode(&Line {
        time: Timestamp::now(),
        node: node.into(),
        source: Source::Service { service: SERVICE.into() },
        text,
    })
}

fn encode(line: &Line) -> Vec<u8> {
    // A line has only texts, which cannot fail to serialize.
    let mut text = serde_json::to_vec(line).unwrap_or_default();
    text.push(b'\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tail_does_not_wait_long_for_a_stalled_client() {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(2);
        let read_late = async {
            sleep_until(Instant::now() + 2 * TAIL_TIMEOUT).await;
            let mut text = Vec::new();
            while let Some(piece) = receiver.recv().await {
                text.extend(piece);
            }
            String::from_utf8(text).unwrap()
        };
        let ((), text) =
            tokio::join!(async move { send_tail(&sender, vec![b"a\n".to_vec(); 9].into()).await }, read_late);
        assert!(text.starts_with("a\na\na\n{") && text.contains("6 lines are left out"), "{text}");
    }

    #[test]
    fn following_goes_on_after_the_last_line() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for (tail, last, want) in [
            (Some(5), Some(2), (2_000_000_001, None)),
            (Some(5), None, (7, None)),
            (Some(0), None, (7, Some(0))),
            (None, Some(9999), (7, Some(0))),
        ] {
            let next = sequel(&Query { since: Some(7), tail, ..Query::default() }, last.map(at), at(10));
            assert_eq!((next.since.unwrap(), next.tail), want);
        }
    }
}
