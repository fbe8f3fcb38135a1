//! Adaptive Retry-After, following upstream. A delay of n seconds doubles after 3n rejections within n seconds, and
//! decreases by one after fewer than n.

use std::collections::VecDeque;

/// Maximum Retry-After in seconds.
const MAX_RETRY_AFTER: u64 = 32;

/// Recent rejections of one priority level.
#[derive(Debug)]
pub struct RejectionTracker {
    /// Pairs of second and rejection count, oldest first.
    seconds: VecDeque<(u64, u64)>,
    after: u64,
    raised: u64,
}

impl Default for RejectionTracker {
    fn default() -> Self {
        Self { seconds: VecDeque::new(), after: 1, raised: 0 }
    }
}

impl RejectionTracker {
    /// Records a rejection at `now`, in seconds since an arbitrary epoch, and returns Retry-After in seconds.
    pub fn add(&mut self, now: u64) -> u32 {
        match self.seconds.back_mut() {
            Some((second, count)) if *second == now => *count += 1,
            _ => {
                self.adjust(now);
                self.seconds.push_back((now, 1));
                while self.seconds.front().is_some_and(|(second, _)| now - second > MAX_RETRY_AFTER) {
                    self.seconds.pop_front();
                }
            }
        }
        u32::try_from(self.after).unwrap_or(1)
    }

    fn adjust(&mut self, now: u64) {
        let recent = |(second, _): &&(u64, u64)| now - second <= self.after;
        let refused: u64 = self.seconds.iter().filter(recent).map(|(_, count)| count).sum();
        if now - self.raised >= self.after && refused >= 3 * self.after {
            self.after = (self.after * 2).min(MAX_RETRY_AFTER);
            self.raised = now;
        } else if refused < self.after && self.after > 1 {
            self.after -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_grows_with_rejections() {
        let mut rejections = RejectionTracker::default();
        let mut second = |now: u64, count: u64| (0..count).map(|_| rejections.add(now)).last();
        // second, number of rejections, Retry-After of the last one
        let table = [
            (100, 10, 1),
            (101, 10, 2),
            (102, 10, 2),
            (103, 10, 4),
            (104, 10, 4),
            (107, 100, 8),
            (115, 100, 16),
            (131, 1000, 32),
            (163, 1000, 32),
            (200, 1, 31),
            (201, 1, 30),
        ];
        for (now, count, want) in table {
            assert_eq!(second(now, count), Some(want), "{now}");
        }
    }
}
