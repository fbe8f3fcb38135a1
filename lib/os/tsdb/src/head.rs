//! The head: the targets in memory, with the rows that they have recorded since the last frame was written.
//!
//! A target is a scraped metrics page, and a row is one scrape of a target. Rows are written in batches, called frames,
//! to the open block, which is a file. Times are in milliseconds.

use std::collections::BTreeMap;

use telemetry_api::exposition::Sample;
use telemetry_api::series::Labels;

use crate::frame;
use crate::quota::Quota;
use crate::section::{Deflater, Section, Summary};
use crate::target::Target;

pub const MINUTE: i64 = 60_000;
/// How long a sample counts as the current value of its series, as in Prometheus.
pub const LOOKBACK: i64 = 5 * MINUTE;
/// A frame is written once its rows span this time, so a power cut loses at most this much history.
const FRAME_DURATION: i64 = MINUTE;
/// A frame is written early once its rows take this many bytes.
const FRAME_BYTES: usize = 256 << 10;

pub struct Head {
    pub targets: BTreeMap<Labels, Target>,
    /// The number of samples that have been recorded in rows.
    pub appended: u64,
    /// The number of samples dropped because a namespace has too many series.
    pub dropped_for_series: u64,
    /// The number of samples dropped because a namespace has used up its share of the block.
    pub dropped_for_share: u64,
    quota: Quota,
    /// The bytes of rows that one namespace may write into each block.
    row_quota: usize,
    /// A block stores a target's labels once, and then refers to the target by a number. This is the next free number
    /// in the open block.
    next_target_number: u64,
    /// Summarizes the rows that are not in a frame yet.
    pending: Summary,
    pending_bytes: usize,
    /// The time of the latest scrape. See [`advance`].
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
            next_target_number: 0,
            pending: Summary::EMPTY,
            pending_bytes: 0,
            clock: None,
        }
    }

    /// Records one scrape of the target with these `labels`.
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

    /// Moves the pending rows into a frame, and forgets the targets that have ended or are no longer scraped. Returns
    /// `None` if nothing has been appended since the last frame.
    pub fn take_frame(&mut self) -> Option<(Summary, Vec<u8>)> {
        let (mut payload, mut deflater) = (Vec::new(), Deflater::default());
        let summary = std::mem::replace(&mut self.pending, Summary::EMPTY);
        summary.put(&mut payload);
        self.pending_bytes = 0;
        self.targets.retain(|labels, target| {
            if !target.rows.is_empty() {
                let is_new = target.number.is_none();
                let number = *target.number.get_or_insert(self.next_target_number);
                if is_new {
                    self.next_target_number += 1;
                }
                let stored = deflater.deflate(&target.rows);
                Section::put(&mut payload, number, is_new.then_some(labels), target.rows.len(), &stored);
                // The rows of the next frame will have about the same size, so keep the buffer, with a capacity of at
                // most twice that size. A target's first rows in a block are unusually large, because they also define
                // its series, so free the buffer after those rows.
                let capacity = if is_new { 0 } else { 2 * target.rows.len() };
                target.rows.clear();
                target.rows.shrink_to(capacity);
            }
            // A target counts as no longer scraped if its last scrape is more than `LOOKBACK` away from both the
            // earliest and the latest time in the frame. Both times are checked, because the clock may have jumped
            // within the frame. The check is skipped if no time has elapsed in the frame, as in an empty frame.
            let is_far = |time: i64| (time - target.times.last).abs() > LOOKBACK;
            let is_no_longer_scraped = summary.duration > 0 && is_far(summary.earliest) && is_far(summary.latest);
            let is_gone = target.has_ended() || is_no_longer_scraped;
            if is_gone {
                self.quota.release(labels, target.bytes);
            }
            !is_gone
        });
        // The time range of `Summary::EMPTY` is inverted, so this is false if nothing has been appended.
        let has_scrapes = summary.earliest <= summary.latest;
        if !has_scrapes {
            return None;
        }
        Some((summary, frame::encode(&[&payload])))
    }

    /// Returns the pending rows of the `wanted` targets as the payload of a frame, without removing them.
    pub fn peek(&self, wanted: impl Fn(&Labels) -> bool) -> Vec<u8> {
        let mut payload = Vec::new();
        self.pending.put(&mut payload);
        let targets = self.targets.iter().filter(|(labels, _)| wanted(labels));
        // A target without a number gets a temporary number that no other target has.
        for ((labels, target), temporary_number) in targets.zip(self.next_target_number..) {
            let new_labels = if target.number.is_none() { Some(labels) } else { None };
            let number = target.number.unwrap_or(temporary_number);
            // The rows are not compressed. A reader can tell, because their stored length equals their full length.
            Section::put(&mut payload, number, new_labels, target.rows.len(), &target.rows);
        }
        payload
    }

    /// Resets the quota and the targets for a new block. Call it only right after [`Head::take_frame`].
    pub fn begin_block(&mut self) {
        self.quota = Quota::new(self.row_quota);
        self.next_target_number = 0;
        for (labels, target) in &mut self.targets {
            *target = target.carried_over(labels, &mut self.quota);
        }
    }
}

/// Advances `clock` to the `time` of a scrape. Returns the new clock and the time that has elapsed.
///
/// Retention measures the age of data by adding up the elapsed times that this function returns. Each result is capped
/// at [`LOOKBACK`], so a forward jump of the wall clock does not expire the history. A step back of up to half a minute
/// is ignored, because slow scrapes arrive slightly out of order. A larger step back resets the clock, and no time
/// elapses.
fn advance(clock: i64, time: i64) -> (i64, i64) {
    match time - clock {
        passed @ 0.. => (time, passed.min(LOOKBACK)),
        passed if passed < -MINUTE / 2 => (time, 0),
        _ => (clock, 0),
    }
}
