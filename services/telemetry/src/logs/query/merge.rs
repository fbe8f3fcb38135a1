//! Merges the streams that a log query selects into one, in chronological order.
//!
//! A *stream* is the log of one container or service. This is a k-way merge that keeps no lines in memory, only a
//! position in each stream and the time of the stream's next line.
//!
//! The merge works in *rounds*. A round reads each stream up to the end that the stream had when the round began. A
//! query without `follow` has a single round. A round is divided into *steps*, each of which does a bounded amount of
//! work.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use apimachinery::selector::LabelSelector;
use jiff::Timestamp;
use memchr::memmem::Finder;
use telemetry_api::logs::{Line, Pods, Query, Source};

use super::tail::Tail;
use crate::logs::cri::{Entry, Position};
use crate::logs::reader::{Mode, Progress, Reader};
use crate::logs::store::{AUDIT, Origin, Store, Stream};
use crate::logs::time;

/// The approximate limits on the bytes that one step reads and outputs.
const STEP_READS: usize = 2 << 20;
const STEP_WRITES: usize = 64 << 10;

pub struct Merge {
    store: Arc<Store>,
    node: String,
    query: Query,
    selector: Option<LabelSelector>,
    contains: Option<Finder<'static>>,
    /// The store's change counter at the time when the inputs were last selected.
    generation: u64,
    /// The selected streams, by ID.
    inputs: BTreeMap<u64, Input>,
    /// The inputs that have more lines in this round: a lower bound on the next line's time, and the stream ID.
    heap: BinaryHeap<Reverse<(i64, u64)>>,
    /// Whether the inputs of the first round have been chosen.
    has_begun: bool,
    /// For a query with `tail`, the inputs whose starting positions have not been found yet.
    tails: Vec<(u64, Tail)>,
    /// The number of merged lines to skip, so that only the last `tail` lines are sent. Each input contributes at
    /// least its own last `tail` lines, or all its lines if it has fewer. The surplus is the total of all
    /// contributions, minus `tail`.
    surplus: i64,
}

struct Input {
    stream: Arc<Stream>,
    position: Position,
    end: Position,
    /// The version that the stream had at the start of this round. Each write changes the stream's version, which makes
    /// the next round read the stream again. `None` makes the next round read the stream even without a write.
    version: Option<u64>,
}

impl Merge {
    pub fn new(store: Arc<Store>, node: String, query: Query, selector: Option<LabelSelector>) -> Self {
        let contains = query.contains.as_ref().map(|text| Finder::new(text).into_owned());
        // The surplus starts at minus `tail`. `step` adds the lines of each input once it has counted them.
        let surplus = -query.tail.map_or(0, |lines| i64::try_from(lines).unwrap_or(i64::MAX));
        Merge {
            store,
            node,
            query,
            selector,
            contains,
            generation: 0,
            inputs: BTreeMap::new(),
            heap: BinaryHeap::new(),
            has_begun: false,
            tails: Vec::new(),
            surplus,
        }
    }

    /// Does a bounded amount of work, and appends the resulting lines to `out` as JSON. Blocks.
    ///
    /// The result says when to call again: at once (`More`), after a short delay (`Soon`), or after a write (`Done`).
    pub fn step(&mut self, out: &mut Vec<u8>) -> Progress {
        if self.heap.is_empty() {
            self.begin_round();
        }
        let mut reader = Reader::new(if self.query.follow { Mode::Follow } else { Mode::Snapshot }, STEP_READS);
        let since = self.query.since.unwrap_or(i64::MIN);
        let until = self.query.until.unwrap_or(i64::MAX);
        let matches = |entry: &Entry<'_>| {
            (since..=until).contains(&entry.time)
                && self.contains.as_ref().is_none_or(|text| text.find(entry.text).is_some())
        };
        // For a query with `tail`, first find where the last lines of each input begin.
        while let Some((id, tail)) = self.tails.last_mut() {
            let Some(input) = self.inputs.get_mut(id) else { break };
            let Some((start, lines)) = tail.search(&mut reader, &input.stream, &matches) else { return Progress::More };
            input.position = start;
            self.surplus += lines as i64;
            self.tails.pop();
        }
        // Take the input with the earliest next line, and read it until another input has an earlier line.
        while !reader.is_budget_used_up() && out.len() < STEP_WRITES {
            let Some(Reverse((mut time, id))) = self.heap.pop() else { break };
            let Some(input) = self.inputs.get_mut(&id) else { continue };
            let next_of_other_inputs = self.heap.peek().map_or(i64::MAX, |Reverse((time, _))| *time);
            let origin = &input.stream.origin;
            // The callback returns true to consume a line, or false to stop and leave the line for later.
            let read = reader.read(&input.stream, &mut input.position, input.end, &mut |entry| {
                if !matches(entry) {
                    return true;
                }
                time = entry.time;
                if time > next_of_other_inputs || out.len() >= STEP_WRITES {
                    return false;
                }
                if self.surplus > 0 {
                    self.surplus -= 1;
                } else {
                    write(&self.node, origin, entry, out);
                }
                true
            });
            match read {
                Ok(Progress::More) => self.heap.push(Reverse((time, id))),
                // A line or a rotation is incomplete, so the next round must read this stream again.
                Ok(Progress::Soon) => input.version = None,
                Ok(Progress::Done) => {}
                Err(error) => {
                    tracing::warn!(
                        "logs: a query skips the unreadable {}: {error}",
                        input.stream.directory().display()
                    );
                    self.inputs.remove(&id);
                }
            }
        }
        if !self.heap.is_empty() {
            return Progress::More;
        }
        // Some surplus is left if lines were evicted after they were counted. Reset it, so that the next round does not
        // skip new lines.
        self.surplus = 0;
        if self.inputs.values().all(|input| input.version.is_some()) { Progress::Done } else { Progress::Soon }
    }

    /// Updates the selection of streams, and puts those that may have new lines on the heap.
    fn begin_round(&mut self) {
        let previous_generation = self.generation;
        if let Some(streams) = self.store.streams_since(&mut self.generation) {
            let present: HashSet<_> = streams.iter().map(|stream| stream.id).collect();
            self.inputs.retain(|id, _| present.contains(id));
            // A stream can begin to match the query only if the stream is new or if its pod's metadata has changed.
            // Both events set `metadata_generation` to the store's current generation.
            for stream in streams {
                let has_changed = stream.metadata_generation.load(Ordering::SeqCst) > previous_generation;
                if has_changed && !self.inputs.contains_key(&stream.id) && self.selects(&stream) {
                    let position = self.query.since.map(|since| first_after(&stream, since)).unwrap_or_default();
                    self.inputs.insert(stream.id, Input { stream, position, end: position, version: None });
                }
            }
        }
        for (id, input) in &mut self.inputs {
            let version = Some(input.stream.version.get());
            if input.version != version {
                // If the file cannot be watched with inotify, writes do not change the version, so the query must poll.
                let must_poll = self.query.follow && !self.store.watch(&input.stream);
                input.version = if must_poll { None } else { version };
                input.end = input.stream.end();
                // The time of the next line is not known yet, so the lowest possible bound is used.
                self.heap.push(Reverse((i64::MIN, *id)));
            }
        }
        if let Some(lines) = self.query.tail
            && !self.has_begun
        {
            let tail = |(id, input): (&u64, &Input)| (*id, Tail::new(lines, input.position, input.end));
            self.tails = self.inputs.iter().map(tail).collect();
        }
        self.has_begun = true;
    }

    fn selects(&self, stream: &Stream) -> bool {
        let (namespace, pod, container) = match &*stream.origin {
            // The audit log is never selected, because it may hold Secrets. Administrators read it via the machine API.
            Origin::Service(name) => {
                return name != AUDIT && self.query.services.iter().any(|wanted| wanted == name || wanted == "*");
            }
            Origin::Container { namespace, pod, container, .. } => (namespace, pod, container),
        };
        let Some(wanted @ Pods { workload, .. }) = &self.query.pods else { return false };
        let names = [(&wanted.namespace, namespace), (&wanted.name, pod), (&wanted.container, container)];
        if !names.iter().all(|(wanted, name)| wanted.as_ref().is_none_or(|wanted| wanted == *name)) {
            return false;
        }
        if workload.is_none() && self.selector.is_none() {
            return true;
        }
        let metadata = stream.pod_metadata();
        let is_in_workload = workload.is_none() || *workload == metadata.workload || *workload == metadata.owner;
        let label = |key: &str| metadata.labels.get(key).map(String::as_str);
        is_in_workload && self.selector.as_ref().is_none_or(|selector| selector.matches_by(label))
    }
}

/// Returns the start of the first segment (log file) that was modified late enough to have lines from `since` on.
fn first_after(stream: &Stream, since: i64) -> Position {
    let end = stream.end();
    // Allow a margin of one second, because modification times come from a coarse clock.
    let is_older = |id| {
        let written = stream.path(id).metadata().and_then(|metadata| metadata.modified());
        written.is_ok_and(|written| time::nanos(written) < since.saturating_sub(time::SECOND))
    };
    let first = stream.segments().into_iter().find(|segment| !is_older(segment.id));
    first.map_or(end, |segment| Position::at(segment.id, 0))
}

fn write(node: &str, origin: &Origin, entry: &Entry<'_>, out: &mut Vec<u8>) {
    let source = match origin {
        Origin::Container { namespace, pod, container, .. } => {
            Source::Container { namespace: namespace.clone(), pod: pod.clone(), container: container.clone() }
        }
        Origin::Service(service) => Source::Service { service: service.clone() },
    };
    let time = Timestamp::from_nanosecond(entry.time.into()).unwrap_or_default();
    let line = Line { time, node: node.to_owned(), source, text: String::from_utf8_lossy(entry.text).into_owned() };
    // Serializing a `Line` into a `Vec` cannot fail.
    let _ = serde_json::to_writer(&mut *out, &line);
    out.push(b'\n');
}
