//! The targets in memory, and what they have recorded since the last frame.

use std::collections::BTreeMap;

use telemetry_api::exposition::Sample;
use telemetry_api::series::Labels;

use crate::frame;
use crate::quota::Quota;
use crate::section::{Deflater, Section, Summary};
use crate::target::Target;

pub const MINUTE: i64 = 60_000;
/// For so long a sample stands for its series, as in Prometheus.
pub const LOOKBACK: i64 = 5 * MINUTE;
/// A frame is due after this time or these bytes. The time is what a power cut can cost.
const FRAME_DURATION: i64 = MINUTE;
const FRAME_BYTES: usize = 256 << 10;

pub struct Head {
    pub targets: BTreeMap<Labels, Target>,
    /// Samples that are in rows.
    pub appended: u64,
    pub dropped_for_series: u64,
    pub dropped_for_share: u64,
    quota: Quota,
    row_quota: usize,
    /// The number of targets that the block knows.
    introduced: u64,
    pending: Summary,
    pending_bytes: usize,
    clock: Option<i64>,
}

impl Head {
    pub fn new(row_quota: usize) -> Head {
        Head {
            targets: BTreeMap::new(),
            appended: 0,
            dropped_for_series: 0,
            dropped_for_share: 0,
            quota: Quota::new(row_quota),
            row_quota,
            introduced: 0,
            pending: Summary::EMPTY,
            pending_bytes: 0,
            clock: None,
        }
    }

    pub fn append(&mut self, labels: &Labels, time: i64, samples: &[Sample]) {
        let (clock, duration) = advance(self.clock.unwrap_or(time), time);
        self.clock = Some(clock);
        self.pending.add(Summary { earliest: time, latest: time, duration, samples: 0 });
        let target = match self.targets.get_mut(labels) {
            Some(target) => target,
            None if samples.is_empty() => return,
            None => self.targets.entry(labels.clone()).or_default(),
        };
        let dropped = target.update(labels, time, samples, &mut self.quota);
        self.dropped_for_series += dropped;
        let taken = samples.len() as u64 - dropped;
        match target.record(labels, &mut self.quota) {
            Some(bytes) => {
                self.pending_bytes += bytes;
                self.pending.samples += taken;
                self.appended += taken;
            }
            None => self.dropped_for_share += taken,
        }
    }

    pub fn is_frame_due(&self) -> bool {
        self.pending.duration >= FRAME_DURATION || self.pending_bytes >= FRAME_BYTES
    }

    /// Moves the new rows into a frame, if there are any, and forgets the targets that have ended or fallen silent.
    pub fn take_frame(&mut self) -> Option<(Summary, Vec<u8>)> {
        let (mut payload, mut deflater) = (Vec::new(), Deflater::default());
        let summary = std::mem::replace(&mut self.pending, Summary::EMPTY);
        summary.put(&mut payload);
        self.pending_bytes = 0;
        self.targets.retain(|labels, target| {
            if !target.rows.is_empty() {
                let is_new = target.number.is_none();
                let number = *target.number.get_or_insert(self.introduced);
                if is_new {
                    self.introduced += 1;
                }
                let stored = deflater.deflate(&target.rows);
                Section::put(&mut payload, number, is_new.then_some(labels), target.rows.len(), &stored);
                // The rows of the next frame will have about the same size, unless these also defined the series.
                let capacity = if is_new { 0 } else { 2 * target.rows.len() };
                target.rows.clear();
                target.rows.shrink_to(capacity);
            }
            // Both ends of the frame count, since the clock may have jumped within it.
            let is_far = |time: i64| (time - target.times.last).abs() > LOOKBACK;
            let is_gone =
                target.has_ended() || (summary.duration > 0 && is_far(summary.earliest) && is_far(summary.latest));
            if is_gone {
                self.quota.release(labels, target.bytes);
            }
            !is_gone
        });
        (summary.earliest <= summary.latest).then(|| (summary, frame::encode(&[&payload])))
    }

    /// Returns what the next frame would hold about the `wanted` targets, as its payload.
    pub fn peek(&self, wanted: impl Fn(&Labels) -> bool) -> Vec<u8> {
        let mut payload = Vec::new();
        self.pending.put(&mut payload);
        let targets = self.targets.iter().filter(|(labels, _)| wanted(labels));
        for ((labels, target), unused) in targets.zip(self.introduced..) {
            let new = target.number.is_none().then_some(labels);
            Section::put(&mut payload, target.number.unwrap_or(unused), new, target.rows.len(), &target.rows);
        }
        payload
    }

    /// Must follow [`Head::take_frame`].
    pub fn begin_block(&mut self) {
        self.quota = Quota::new(self.row_quota);
        self.introduced = 0;
        for (labels, target) in &mut self.targets {
            *target = target.carried_over(labels, &mut self.quota);
        }
    }
}

/// Follows the times of scrapes, and returns the new reading with the time that has passed. Ages are sums of that, so
/// a jump of the clock does not make the history old. Slow scrapes arrive a little out of order.
fn advance(clock: i64, time: i64) -> (i64, i64) {
    match time - clock {
        passed @ 0.. => (time, passed.min(LOOKBACK)),
        passed if passed < -MINUTE / 2 => (time, 0),
        _ => (clock, 0),
    }
}
