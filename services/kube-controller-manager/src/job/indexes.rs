//! Completion indexes and their interval notation, such as `1,3-5,7`. Pure.

use std::fmt::Write;
use std::ops::Range;

/// A set of indexes, as ascending ranges that do not touch. A Job may have two billion.
#[derive(Clone, Debug, Default)]
pub(super) struct Indexes(Vec<Range<i64>>);

impl Indexes {
    fn new(ranges: impl Iterator<Item = Range<i64>>) -> Self {
        let mut ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self(ranges)
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|range| usize::try_from(range.end - range.start).unwrap_or(0)).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, index: &i64) -> bool {
        self.0.get(self.0.partition_point(|range| range.end <= *index)).is_some_and(|range| range.contains(index))
    }

    /// Returns whether the index is new.
    pub(super) fn insert(&mut self, index: i64) -> bool {
        let is_new = !self.contains(&index);
        if is_new {
            *self = Self::new(self.0.iter().cloned().chain(std::iter::once(index..index.saturating_add(1))));
        }
        is_new
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = i64> {
        self.0.iter().flat_map(Range::clone)
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        Self::new(self.0.iter().chain(&other.0).cloned())
    }

    /// Returns the indexes below `completions` that are not in the set.
    pub(super) fn complement(&self, completions: i64) -> Self {
        let starts = [0].into_iter().chain(self.0.iter().map(|range| range.end.max(0)));
        let ends = self.0.iter().map(|range| range.start.min(completions)).chain([completions]);
        Self::new(starts.zip(ends).map(|(start, end)| start..end))
    }
}

/// Parses the notation. Drops indexes from `completions` on, which remain after a Job is scaled down.
pub(super) fn parse(text: &str, completions: i64) -> Indexes {
    Indexes::new(text.split(',').filter_map(|part| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..last.parse::<i64>().ok()?.min(completions - 1) + 1)
    }))
}

/// Formats the indexes. Runs of three or more become ranges.
pub(super) fn format(indexes: &Indexes) -> String {
    let mut text = String::new();
    for range in &indexes.0 {
        let first = range.start;
        let last = range.end - 1;
        if !text.is_empty() {
            text.push(',');
        }
        // Writing to a String cannot fail.
        let _ = match last - first {
            0 => write!(text, "{first}"),
            1 => write!(text, "{first},{last}"),
            _ => write!(text, "{first}-{last}"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_pairs() {
        for (text, count) in [("", 0), ("0", 1), ("0,2", 2), ("0,1", 2), ("1,3-5,7", 5), ("0-9", 10)] {
            let indexes = parse(text, 10);
            assert_eq!(indexes.len(), count, "{text}");
            assert_eq!(format(&indexes), text);
        }
        assert_eq!(format(&parse("0-9", 3)), "0-2", "a smaller Job");
        assert_eq!(format(&parse("x,3", 10)), "3");
    }

    #[test]
    fn huge_ranges_are_merged_and_never_expanded() {
        let mut indexes = parse("5-2147483645,1-3,7", i32::MAX.into());
        assert_eq!(format(&indexes.complement(i32::MAX.into())), "0,4,2147483646");
        assert!(indexes.insert(4) && !indexes.insert(4));
        assert_eq!((format(&indexes).as_str(), indexes.len()), ("1-2147483645", 2_147_483_645));
    }
}
