//! A randomized test of the watch proxy, which shares one watch of the API server (a *feed*) among several clients. The
//! proxy must never lose, repeat or reorder an event.
//!
//! A simulated API server writes events, delivers them late, breaks its watches and compacts its history. Clients join,
//! read, stall, disconnect and resume at random, as informers do. Each line that a client reads is compared with the
//! server's history. A failure names its seed.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use fuzzing::Random;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{BACKLOG, Event, Events, Feeds, Lines};

const SEEDS: u64 = 300;
const STEPS: usize = 400;
const CLIENTS: usize = 4;
const EXPIRED: &[u8] = br#"{"type":"ERROR","object":{"metadata":{},"code":410}}"#;

/// Renders an event. Its length does not depend on the revision.
fn line(kind: &str, revision: u64) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{{\"metadata\":{{\"resourceVersion\":\"{revision:04}\"}}}}}}\n")
}

fn event(kind: &str, revision: u64) -> Event {
    Event::new(line(kind, revision).into())
}

/// Returns the line of a MODIFIED event, padded to `size` bytes. Clients ignore all that follows the first line break.
///
/// The result is a slice of one shared buffer, since allocating megabytes for each event would make the test slow. The
/// buffer has a line for every possible revision, and whatever follows the requested line serves as padding.
fn padded_line(revision: u64, size: usize) -> Bytes {
    static BUFFER: LazyLock<Bytes> = LazyLock::new(|| {
        let lines: String = (0..2 * STEPS as u64).map(|revision| line("MODIFIED", revision)).collect();
        [lines.into_bytes(), vec![0; BACKLOG]].concat().into()
    });
    let length = line("MODIFIED", 0).len();
    let start = revision as usize * length;
    BUFFER.slice(start..start + size.max(length))
}

/// The API server's end of a watch.
struct Upstream {
    sender: mpsc::UnboundedSender<Event>,
    /// The revision up to which the watch has sent all events.
    sent: u64,
}

#[derive(Default)]
struct Server {
    /// The revision of the store, which also grows with writes to other collections.
    revision: u64,
    /// The revision and the line of each event of the watched collection, in order.
    history: Vec<(u64, Bytes)>,
    /// A watch that is behind this revision has expired.
    compacted: u64,
    watches: Vec<Upstream>,
}

impl Server {
    /// Writes an event, padded to `size` bytes. A size of 0 means no padding.
    fn write(&mut self, size: usize) {
        self.revision += 1;
        self.history.push((self.revision, padded_line(self.revision, size)));
    }

    fn next_after(&self, revision: u64) -> Option<&(u64, Bytes)> {
        self.history.get(self.history.partition_point(|(written, _)| *written <= revision))
    }

    /// Opens a watch after `revision` or, without one, a watch that begins with the existing objects.
    fn open(&mut self, revision: Option<u64>) -> Events {
        let (sender, receiver) = mpsc::unbounded_channel();
        if revision.is_none() {
            // Existing objects come in no order of revisions. Here the newest ones come first.
            for (written, _) in self.history.iter().rev().take(2) {
                assert!(sender.send(event("ADDED", *written)).is_ok());
            }
            assert!(sender.send(event("BOOKMARK", self.revision)).is_ok());
        }
        self.watches.push(Upstream { sender, sent: revision.unwrap_or(self.revision) });
        UnboundedReceiverStream::new(receiver).boxed()
    }

    /// Sends the next event of a watch, or a bookmark if it has none. An expired watch gets an error and ends.
    fn deliver(&mut self, index: usize) {
        let sent = self.watches[index].sent;
        if sent < self.compacted {
            let _ = self.watches.remove(index).sender.send(Event::new(Bytes::from_static(EXPIRED)));
            return;
        }
        let next = match self.next_after(sent) {
            Some((revision, line)) => Event { line: line.clone(), revision: Some(*revision), is_bookmark: false },
            None => event("BOOKMARK", self.revision),
        };
        self.watches[index].sent = next.revision.unwrap();
        // The proxy may have closed the watch.
        let _ = self.watches[index].sender.send(next);
    }
}

#[derive(Default)]
struct Client {
    lines: Option<Lines>,
    /// The revision up to which the client has all events; `None` until it has listed the existing objects.
    revision: Option<u64>,
    is_stalled: bool,
}

/// Counts the situations that the runs have reached, so that the test cannot pass by never reaching them.
#[derive(Debug, Default)]
struct Coverage {
    events: usize,
    /// Clients that joined an existing feed, without a new request to the API server.
    joined_without_request: usize,
    expired: usize,
    /// Times that the proxy disconnected a stalled client and kept serving others.
    cut_off: usize,
}

impl Client {
    async fn connect(&mut self, feeds: &Arc<Feeds>, server: &mut Server, coverage: &mut Coverage) {
        let revision = self.revision;
        let watches = server.watches.len();
        let open = async { Ok::<_, ()>(server.open(revision)) };
        self.lines = Some(feeds.watch("services".to_owned(), revision, open).await.unwrap());
        coverage.joined_without_request += usize::from(server.watches.len() == watches);
    }

    /// Reads and checks one line. Returns false if none has arrived.
    fn read(&mut self, server: &Server, coverage: &mut Coverage, seed: u64) -> bool {
        let Some(next) = self.lines.as_mut().and_then(|lines| lines.next().now_or_never()) else { return false };
        let Some(line) = next else {
            self.lines = None;
            return false;
        };
        let end = line.iter().position(|byte| *byte == b'\n').unwrap_or(line.len());
        let Event { revision, is_bookmark, .. } = Event::new(line.slice(..end));
        match (self.revision, revision) {
            // An error line is allowed only if the client's own revision has been compacted.
            (known, None) => {
                assert!(known.is_some_and(|known| known < server.compacted), "seed {seed}: {known:?} has not expired");
                coverage.expired += 1;
                *self = Client::default();
            }
            // The client is listing. Existing objects arrive first, and a bookmark ends the list.
            (None, Some(_)) if !is_bookmark => {}
            (None, Some(listed)) => self.revision = Some(listed),
            (Some(known), Some(received)) => {
                let due = server.next_after(known).map(|(revision, _)| *revision);
                if is_bookmark {
                    let skips_nothing = received >= known && due.is_none_or(|due| received < due);
                    assert!(skips_nothing, "seed {seed}: bookmark {received} after {known}, but {due:?} is due");
                } else {
                    assert_eq!(Some(received), due, "seed {seed}: the event after {known}");
                    coverage.events += 1;
                }
                self.revision = Some(received);
            }
        }
        true
    }
}

async fn simulate(seed: u64, coverage: &mut Coverage) {
    let mut random = Random(seed);
    let feeds = Arc::<Feeds>::default();
    let mut server = Server { revision: 1, ..Server::default() };
    let mut clients: [Client; CLIENTS] = Default::default();
    for _ in 0..STEPS {
        server.watches.retain(|watch| !watch.sender.is_closed());
        let watch = random.below(server.watches.len());
        let has_watch = !server.watches.is_empty();
        let client = &mut clients[random.below(CLIENTS)];
        // The width of each range is the action's probability in percent.
        match random.below(100) {
            0..8 => server.write(0),
            // Two events of this size fill a client's queue.
            8..12 => server.write(BACKLOG / 2),
            // Another collection is written to.
            12..14 => server.revision += 1,
            // The history is compacted, up to at most 3 revisions before the newest.
            14 => server.compacted = server.compacted.max(server.revision.saturating_sub(random.below(4) as u64)),
            // A watch on the API server breaks.
            15 if has_watch => drop(server.watches.remove(watch)),
            // A client restarts, and has to list again.
            16 => *client = Client::default(),
            // A client disconnects, and later resumes from its revision.
            17..20 => client.lines = None,
            20..22 => client.is_stalled = !client.is_stalled,
            22..50 if has_watch => server.deliver(watch),
            // The tasks that fill the feeds run only here, so they lag too.
            50..65 => {
                let subscribers = || feeds.0.lock().values().map(|feed| feed.subscribers.len()).sum::<usize>();
                let before = subscribers();
                tokio::task::yield_now().await;
                let has_stalled_client = clients.iter().any(|client| client.is_stalled && client.lines.is_some());
                let lost_some_but_not_all = || (1..before).contains(&subscribers());
                coverage.cut_off += usize::from(has_stalled_client && lost_some_but_not_all());
            }
            _ if client.lines.is_none() => client.connect(&feeds, &mut server, coverage).await,
            _ if !client.is_stalled => _ = client.read(&server, coverage, seed),
            _ => {}
        }
    }
    catch_up(&feeds, &mut server, &mut clients, coverage, seed).await;
}

/// Checks that every client reaches the last event once the faults have ended. A stream that has silently stopped
/// delivering fails here.
async fn catch_up(feeds: &Arc<Feeds>, server: &mut Server, clients: &mut [Client], coverage: &mut Coverage, seed: u64) {
    server.write(0);
    for _ in 0..STEPS {
        if clients.iter().all(|client| client.revision == Some(server.revision)) {
            return;
        }
        for index in (0..server.watches.len()).rev() {
            server.deliver(index);
        }
        tokio::task::yield_now().await;
        for client in clients.iter_mut() {
            if client.lines.is_none() {
                client.connect(feeds, server, coverage).await;
            }
            while client.read(server, coverage, seed) {}
        }
    }
    let revisions = Vec::from_iter(clients.iter().map(|client| client.revision));
    panic!("seed {seed}: the clients stay at {revisions:?}, behind {}", server.revision);
}

#[tokio::test]
async fn no_client_misses_or_repeats_an_event() {
    let mut coverage = Coverage::default();
    for seed in 0..SEEDS {
        simulate(seed, &mut coverage).await;
    }
    let Coverage { events, joined_without_request, expired, cut_off } = coverage;
    assert!(events > 5000 && joined_without_request.min(expired).min(cut_off) > 50, "{coverage:?}");
}
