//! Selects images for garbage collection. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    pub id: String,
    /// Size on disk in bytes.
    pub size: u64,
    /// Pinned images are never collected.
    pub pinned: bool,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    detected: Instant,
    used: Option<Instant>,
}

/// First-detected and last-used times by image ID.
#[derive(Clone, Debug, Default)]
pub struct History(BTreeMap<String, Record>);

#[derive(Clone, Copy, Debug)]
pub struct GcPolicy {
    /// Minimum time since detection before an image may be collected.
    pub minimum_age: Duration,
    /// Images unused for this long are always collected; zero disables this.
    pub maximum_age: Duration,
}

impl History {
    /// Updates the records and drops those of removed images.
    pub fn note(&mut self, images: &[Image], in_use: &BTreeSet<String>, now: Instant) {
        self.0.retain(|id, _| images.iter().any(|i| i.id == *id));
        for image in images {
            let record = self.0.entry(image.id.clone()).or_insert(Record { detected: now, used: None });
            if in_use.contains(&image.id) {
                record.used = Some(now);
            }
        }
    }

    /// Selects the least recently used images that free enough bytes, plus all past the maximum age.
    pub fn victims(
        &self,
        images: &[Image],
        in_use: &BTreeSet<String>,
        bytes_to_free: u64,
        rules: &GcPolicy,
        now: Instant,
    ) -> Vec<String> {
        let mut unused: Vec<(&Image, Record)> = images
            .iter()
            .filter(|i| !i.pinned && !in_use.contains(&i.id))
            .filter_map(|i| self.0.get(&i.id).map(|record| (i, *record)))
            .collect();
        unused.sort_by_key(|(_, record)| (record.used, record.detected));
        let mut freed = 0;
        let mut victims = Vec::new();
        for (image, record) in unused {
            let idle = now.duration_since(record.used.unwrap_or(record.detected));
            let too_old = !rules.maximum_age.is_zero() && idle > rules.maximum_age;
            let may_go = now.duration_since(record.detected) >= rules.minimum_age;
            if too_old || (may_go && freed < bytes_to_free) {
                freed += image.size;
                victims.push(image.id.clone());
            }
        }
        victims
    }
}

/// Returns the bytes to free to reach the low threshold, if usage has reached the high one.
pub fn bytes_to_free(available: i128, capacity: i128, high_percent: i64, low_percent: i64) -> Option<u64> {
    if capacity <= 0 {
        return None;
    }
    let used_percent = 100 - available * 100 / capacity;
    if used_percent < i128::from(high_percent) {
        return None;
    }
    let target = capacity * i128::from(100 - low_percent) / 100;
    u64::try_from(target - available).ok().filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, size: u64) -> Image {
        Image { id: id.into(), size, pinned: id == "pinned" }
    }

    #[test]
    fn nothing_is_freed_below_the_high_threshold() {
        assert_eq!(bytes_to_free(20, 100, 85, 80), None);
        assert_eq!(bytes_to_free(15, 100, 85, 80), Some(5));
        assert_eq!(bytes_to_free(0, 100, 85, 80), Some(20));
        assert_eq!(bytes_to_free(0, 0, 85, 80), None);
    }

    #[test]
    fn evicts_lru_but_keeps_used_new_and_pinned_images() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let all = [image("old", 10), image("older", 10), image("used", 10), image("pinned", 10)];
        let set = |ids: &[&str]| ids.iter().map(|i| (*i).to_owned()).collect::<BTreeSet<_>>();
        let mut history = History::default();
        history.note(&all, &set(&["older"]), start);
        history.note(&all, &set(&["old"]), start + second * 10);
        let in_use = set(&["used"]);
        let rules = GcPolicy { minimum_age: second * 60, maximum_age: Duration::ZERO };
        let at = |seconds: u32, bytes_to_free: u64, rules: &GcPolicy| {
            history.victims(&all, &in_use, bytes_to_free, rules, start + second * seconds)
        };
        assert!(at(30, 100, &rules).is_empty(), "all are too new");
        assert_eq!(at(90, 5, &rules), ["older"]);
        assert_eq!(at(90, 100, &rules), ["older", "old"]);
        let aged = GcPolicy { maximum_age: second * 85, ..rules };
        assert_eq!(at(90, 0, &aged), ["older"]);
    }
}
