//! Unified diffs that match upstream's, which uses a Go port of Python's difflib: find the longest matching block, then
//! recurse on both sides.

use std::collections::HashMap;
use std::fmt::Write;
use std::ops::Range;

/// Lines of context around a change.
const CONTEXT: usize = 3;
/// From this many lines in the new text, frequent lines cannot start a match (difflib's autojunk).
const AUTOJUNK_MIN_LINES: usize = 200;

/// A matching block: its start in each text, and its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    old: usize,
    new: usize,
    length: usize,
}

/// Returns the hunks of a unified diff, without file headers.
pub fn unified(old: &str, new: &str) -> String {
    let old: Vec<&str> = old.split('\n').collect();
    let new: Vec<&str> = new.split('\n').collect();
    let mut out = String::new();
    for hunk in hunks(&changes(&matching_blocks(&old, &new), &old, &new)) {
        let (Some((first, _)), Some((last, _))) = (hunk.first(), hunk.last()) else { continue };
        let begin = first.start.saturating_sub(CONTEXT);
        let end = (last.end + CONTEXT).min(old.len());
        // Context lines are common, so the offset at the start of a hunk equals that at its first change.
        let (_, first_new) = &hunk[0];
        let (_, last_new) = &hunk[hunk.len() - 1];
        let new_begin = first_new.start - (first.start - begin);
        let new_end = last_new.end + (end - last.end);
        // Writing to a String cannot fail.
        let _ = writeln!(out, "@@ -{} +{} @@", range(begin..end), range(new_begin..new_end));
        let mut at = begin;
        for (gone, come) in hunk {
            lines(&mut out, ' ', &old[at..gone.start]);
            lines(&mut out, '-', &old[gone.clone()]);
            lines(&mut out, '+', &new[come.clone()]);
            at = gone.end;
        }
        lines(&mut out, ' ', &old[at..end]);
    }
    out
}

fn lines(out: &mut String, mark: char, lines: &[&str]) {
    for line in lines {
        out.push(mark);
        out.push_str(line);
        out.push('\n');
    }
}

/// Formats a hunk range: the 1-based start, and the length unless it is 1.
fn range(lines: Range<usize>) -> String {
    match lines.len() {
        0 => format!("{},0", lines.start),
        1 => (lines.start + 1).to_string(),
        length => format!("{},{length}", lines.start + 1),
    }
}

/// A range of old lines and the range of new lines that replaces it.
type Change = (Range<usize>, Range<usize>);

/// Returns the gaps between matching blocks.
fn changes(common: &[Run], old: &[&str], new: &[&str]) -> Vec<Change> {
    let end = Run { old: old.len(), new: new.len(), length: 0 };
    let mut at = (0, 0);
    let mut changes = Vec::new();
    for run in common.iter().chain([&end]) {
        if at != (run.old, run.new) {
            changes.push((at.0..run.old, at.1..run.new));
        }
        at = (run.old + run.length, run.new + run.length);
    }
    changes
}

/// Groups changes whose context touches or overlaps.
fn hunks(changes: &[Change]) -> Vec<&[Change]> {
    changes.chunk_by(|(before, _), (after, _)| after.start - before.end <= 2 * CONTEXT).collect()
}

/// Returns all matching blocks in order.
fn matching_blocks(old: &[&str], new: &[&str]) -> Vec<Run> {
    let mut places: HashMap<&str, Vec<usize>> = HashMap::new();
    for (at, line) in new.iter().enumerate() {
        places.entry(line).or_default().push(at);
    }
    if new.len() >= AUTOJUNK_MIN_LINES {
        places.retain(|_, places| places.len() <= new.len() / 100 + 1);
    }
    let mut runs = Vec::new();
    let mut rest = vec![(0..old.len(), 0..new.len())];
    while let Some((a, b)) = rest.pop() {
        let run = longest_match(&places, old, new, &a, &b);
        if run.length > 0 {
            rest.push((a.start..run.old, b.start..run.new));
            rest.push((run.old + run.length..a.end, run.new + run.length..b.end));
            runs.push(run);
        }
    }
    runs.sort_unstable_by_key(|run| run.old);
    runs
}

/// Finds the earliest longest match within the ranges `a` and `b`.
fn longest_match(
    places: &HashMap<&str, Vec<usize>>,
    old: &[&str],
    new: &[&str],
    a: &Range<usize>,
    b: &Range<usize>,
) -> Run {
    let mut best = Run { old: a.start, new: b.start, length: 0 };
    // Length of the match that ends at the previous old line, by the new line at which it ends.
    let mut lengths: HashMap<usize, usize> = HashMap::new();
    for i in a.clone() {
        let mut next = HashMap::new();
        for &j in places.get(old[i]).into_iter().flatten().filter(|j| b.contains(j)) {
            let length = 1 + j.checked_sub(1).and_then(|before| lengths.get(&before)).copied().unwrap_or(0);
            next.insert(j, length);
            if length > best.length {
                best = Run { old: i + 1 - length, new: j + 1 - length, length };
            }
        }
        lengths = next;
    }
    // Extend the match over frequent lines, which cannot start one.
    while best.old > a.start && best.new > b.start && old[best.old - 1] == new[best.new - 1] {
        best = Run { old: best.old - 1, new: best.new - 1, length: best.length + 1 };
    }
    while best.old + best.length < a.end
        && best.new + best.length < b.end
        && old[best.old + best.length] == new[best.new + best.length]
    {
        best.length += 1;
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hunks_have_three_lines_around_each_change() {
        let old: Vec<String> = (1..=20).map(|n| n.to_string()).collect();
        let mut new = old.clone();
        new[1] = "two".into();
        new.splice(17..17, ["more".into()]);
        let want =
            "@@ -1,5 +1,5 @@\n 1\n-2\n+two\n 3\n 4\n 5\n@@ -15,6 +15,7 @@\n 15\n 16\n 17\n+more\n 18\n 19\n 20\n";
        assert_eq!(unified(&old.join("\n"), &new.join("\n")), want);
        assert_eq!(unified("a\nb", "a\nb"), "");
        assert_eq!(unified("a", "b"), "@@ -1 +1 @@\n-a\n+b\n");
    }
}
