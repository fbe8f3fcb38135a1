//! Tests the database through its public interface, including disk failures, clock jumps and noisy tenants.
//!
//! A *target* is one scraped metrics page. On disk, a *frame* is a checksummed record with a minute of scrapes, and a
//! *block* is a file with up to an hour of frames. `Db::open(None)` opens a database without a disk. Each namespace has
//! a *quota* for the memory that its series take.

use std::fs;
use std::path::PathBuf;

use telemetry_api::exposition;
use telemetry_api::series::Function;

use super::*;

/// An arbitrary time in January 2027, in Unix milliseconds.
const START: i64 = 1_800_000_000_000;
const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
/// The time between two scrapes.
const INTERVAL: i64 = MINUTE / 2;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn node() -> Labels {
    labels(&[("job", "node")])
}

fn pod(namespace: &str, name: &str) -> Labels {
    labels(&[("job", "pods"), ("namespace", namespace), ("pod", name)])
}

fn scrape(db: &Db, target: &Labels, time: i64, page: &str) {
    db.append(target, time, &exposition::samples(page).collect::<Result<Vec<_>, _>>().unwrap());
}

/// Scrapes the node twice a minute from `start` on. The series `clock` has the time as its value. `noise` is the number
/// of additional series, whose values do not compress.
fn record(db: &Db, start: i64, duration: i64, noise: usize) {
    let names: Vec<_> = (0..noise).map(|number| format!("noise{{n=\"{number}\"}}")).collect();
    for time in (start..start + duration).step_by(INTERVAL as usize) {
        let mut samples = vec![Sample { series: "clock", value: time as f64, time: None }];
        let value = |at: usize| (time as f64 + at as f64 * 0.37).sin();
        samples.extend(names.iter().enumerate().map(|(at, series)| Sample { series, value: value(at), time: None }));
        db.append(&node(), time, &samples);
    }
}

fn named(name: &str) -> Query {
    Query { name: name.to_owned(), ..Query::default() }
}

fn over(name: &str, start: i64, end: i64, step: i64) -> Query {
    Query { range: Some(Range { start, end, step }), ..named(name) }
}

/// Runs a query, and returns the values of each series without their times.
fn values(db: &Db, query: &Query, now: i64) -> Vec<Vec<f64>> {
    let series = db.query(query, now).unwrap();
    series.iter().map(|series| series.points.iter().map(|(_, value)| *value).collect()).collect()
}

/// Returns how many minutes of the scrapes of `record` the database still has.
fn minutes_kept(db: &Db, start: i64, duration: i64) -> i64 {
    let series = db.query(&over("clock", start, start + duration - 1, INTERVAL), start).unwrap();
    let points = series.iter().flat_map(|series| &series.points);
    // Count only real samples, not values that are carried forward. There are two samples a minute.
    points.filter(|(time, value)| *time as f64 == *value).count() as i64 / 2
}

/// Returns one of the database's own metrics, whose name is given without the prefix `telemetry_history_`.
fn metric(db: &Db, series: &str) -> f64 {
    let mut page = Page::default();
    db.metrics(&mut page);
    let text = page.into_text();
    let mut samples = exposition::samples(&text).map(Result::unwrap);
    samples.find(|sample| sample.series.strip_prefix("telemetry_history_") == Some(series)).unwrap().value
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn on_disk() -> (tempfile::TempDir, Db) {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(Some((directory.path(), Retention::HISTORY)));
    (directory, db)
}

#[test]
fn latest_points_are_selected_summed_and_go_stale() {
    let db = Db::open(None);
    let now = START + 10_000;
    scrape(&db, &pod("a", "1"), START, "n{c=\"x\"} 10\nn{c=\"y\"} 50\nn{c=\"gone\"} 1\nn{c=\"nan\"} 1");
    scrape(&db, &pod("a", "1"), now, "n{c=\"y\"} 20\nn{c=\"new\"} 4\nn{c=\"x\"} 20\nn{c=\"nan\"} NaN\nn +Inf");
    scrape(&db, &pod("b", "2"), now, "n{namespace=\"a\"} 7");
    let in_a = Query { labels: [("namespace".into(), vec!["a".into()])].into(), ..named("n") };
    // The series `new`, `x` and `y` remain. Pod 2 cannot claim the namespace `a` with a label on its page.
    assert_eq!(values(&db, &in_a, now), [[4.0], [20.0], [20.0]]);
    // In 10 seconds, `x` has risen by 10. `y` has fallen, which counts as a reset followed by a rise of 20.
    let rate = Query { function: Function::Rate, ..in_a.clone() };
    assert_eq!(values(&db, &rate, now), [[1.0], [2.0]], "the second counter was reset");
    // `not_before` hides the first scrape, and a rate needs two samples.
    assert!(values(&db, &Query { not_before: Some(START + 1), ..rate }, now).is_empty());
    // The sum for pod 1 is that of `new`, `x` and `y`. The values NaN and +Inf do not count.
    let sums = db.query(&Query { sum_by: Some(vec!["pod".into()]), ..named("n") }, now).unwrap();
    assert_eq!(sums[0], Series { labels: labels(&[("pod", "1")]), points: vec![(now, 44.0)] });
    // A series goes stale after five minutes, or at once if it is missing from the next page of its target.
    assert!(values(&db, &named("n"), now + 5 * MINUTE).is_empty());
    scrape(&db, &pod("a", "1"), now + 1, "");
    assert_eq!(values(&db, &named("n"), now + 1), [[7.0]]);
}

#[test]
fn ranges_follow_series_that_come_and_go() {
    let (_directory, db) = on_disk();
    // The first two pages have the same series with its labels in different orders. The empty page ends all series.
    let pages = ["n{a=\"1\",b=\"2\"} 1", "n{c=\"3\"} 10\nn{b=\"2\",a=\"1\"} 2", "", "n{c=\"3\"} 30", "m 1"];
    for (minute, page) in (0..).zip(pages) {
        scrape(&db, &pod("a", "1"), START + minute * MINUTE, page);
    }
    let all = over("n", START, START + 5 * MINUTE, MINUTE);
    assert_eq!(values(&db, &all, START), [[1.0, 2.0], [10.0, 30.0]]);
    assert_eq!(values(&db, &Query { sum_by: Some(Vec::new()), ..all.clone() }, START), [[1.0, 12.0, 30.0]]);
    // An empty value selects the series that lack the label.
    let without_c = Query { labels: [("c".into(), vec![String::new()])].into(), ..all.clone() };
    assert_eq!(values(&db, &without_c, START), [[1.0, 2.0]]);
    assert_eq!(values(&db, &Query { not_before: Some(START + 2 * MINUTE), ..all }, START), [[30.0]]);
}

#[test]
fn a_series_can_end_with_its_block() {
    let (_directory, db) = on_disk();
    // The last sample is at `START + HOUR`, at the boundary of a block. The empty page then ends the series, so that
    // sample must not be carried forward.
    record(&db, START, HOUR + INTERVAL, 0);
    scrape(&db, &node(), START + HOUR + INTERVAL, "");
    assert_eq!(values(&db, &over("clock", START + HOUR, START + 2 * HOUR, INTERVAL), START)[0].len(), 1);
}

#[test]
fn sums_that_overflow_are_left_out() {
    let db = Db::open(None);
    scrape(&db, &node(), START, "n{a=\"1\"} 1e308\nn{a=\"2\"} 1e308");
    for query in [named("n"), over("n", START, START, 1)] {
        assert!(values(&db, &Query { sum_by: Some(Vec::new()), ..query }, START).is_empty());
    }
}

#[test]
fn bad_and_large_queries_are_refused() {
    let db = Db::open(None);
    // One scrape, with one more `noise` series than a query may return. `want` is a part of the error message.
    record(&db, START, INTERVAL, 5001);
    for (query, want) in [
        (named(""), "name:"),
        (over("clock", 2, 1, 1), "start and end"),
        (over("clock", i64::MIN, i64::MAX, 1), "start and end"),
        (over("clock", 0, 1, 0), "step"),
        (over("clock", 0, START, 1000), "step"),
        (named("noise"), "5000 series"),
        (over("noise", START, START, 1), "5000 series"),
        (over("noise", START, START + HOUR, 1000), "250000 points"),
    ] {
        let error = db.query(&query, START).unwrap_err().to_string();
        assert!(error.contains(want), "{query:?}: {error}");
    }
}

#[test]
fn history_and_rates_span_blocks_and_restarts() {
    let (directory, db) = on_disk();
    record(&db, START, 2 * HOUR + MINUTE, 3);
    let rate = Query { function: Function::Rate, ..named("clock") };
    // The clock advances by 1000 milliseconds per second.
    assert_eq!(values(&db, &rate, START + 2 * HOUR), [[1000.0]]);
    db.close();
    let db = Db::open(Some((directory.path(), Retention::HISTORY)));
    record(&db, START + 2 * HOUR + MINUTE, 59 * MINUTE, 3);
    // There is one file for each of the three hours, and another because a restart begins a new block.
    assert_eq!((minutes_kept(&db, START, 3 * HOUR), files(directory.path()).len()), (180, 4));
    let range = Some(Range { start: START + HOUR, end: START + 3 * HOUR, step: HOUR });
    assert_eq!(values(&db, &Query { range, ..rate }, START), [[1000.0; 3]]);
}

#[test]
fn a_power_cut_loses_one_minute_and_a_damaged_end_of_a_file_is_truncated() {
    let (directory, db) = on_disk();
    record(&db, START, 10 * MINUTE, 3);
    // Dropping the database without `close` simulates a power cut, which loses the last of the ten minutes.
    drop(db);
    let path = files(directory.path()).remove(0);
    let whole = fs::read(&path).unwrap();
    // Returns the minutes of history and the number of torn files, after a restart with this content in the file.
    let reopened = |content: &[u8]| {
        fs::write(&path, content).unwrap();
        let db = Db::open(Some((directory.path(), Retention::HISTORY)));
        (minutes_kept(&db, START, HOUR), metric(&db, "torn_files_total"))
    };
    assert_eq!(reopened(&whole), (9, 0.0));
    // Zeros after the last frame make the file count as torn. Opening the database cuts them off.
    assert_eq!(reopened(&[&whole[..], &[0; 4096]].concat()), (9, 1.0));
    assert_eq!(fs::read(&path).unwrap(), whole);
    // Damage each byte in two ways: truncate the file there, or flip one of its bits. In both cases, exactly the frames
    // that end before that byte must survive.
    let mut kept = 0;
    for at in 0..whole.len() {
        let (minutes, _) = reopened(&whole[..at]);
        assert!(minutes >= kept, "cut at {at}");
        kept = minutes;
        let mut flipped = whole.clone();
        flipped[at] ^= 0x10;
        assert_eq!(reopened(&flipped), (minutes, 1.0), "flipped at {at}");
    }
    // The last cut has removed only one byte, which loses the ninth frame.
    assert_eq!(kept, 8);
}

#[test]
fn the_oldest_blocks_go_by_age_and_by_size() {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(Some((directory.path(), Retention { seconds: 4 * 3600, bytes: 1 << 20 })));
    record(&db, START, 10 * HOUR, 0);
    // Four hours are kept, plus up to one block of an hour.
    assert!((240..=300).contains(&minutes_kept(&db, START, 10 * HOUR)));
    // With 1000 more series, the size limit of 1 MiB deletes blocks before the age limit does.
    for hour in 10..13 {
        record(&db, START + hour * HOUR, HOUR, 1000);
        let bytes: u64 = files(directory.path()).iter().map(|file| file.metadata().unwrap().len()).sum();
        assert!(bytes <= 1 << 20, "{bytes}");
    }
    // The first eleven hours are gone, although the age limit would keep some of them. The last 30 minutes remain.
    assert_eq!(minutes_kept(&db, START, 11 * HOUR), 0);
    assert_eq!(minutes_kept(&db, START + 13 * HOUR - 30 * MINUTE, HOUR), 30);
}

#[test]
fn without_a_disk_an_hour_is_kept() {
    let db = Db::open(None);
    record(&db, START, 3 * HOUR, 10);
    // An hour is kept, plus up to one block of about 15 minutes.
    assert!((60..=76).contains(&minutes_kept(&db, START, 3 * HOUR)));
}

#[test]
fn clock_jumps_neither_delete_history_nor_stop_recording() {
    let (_directory, db) = on_disk();
    // The clock jumps 1000 days ahead, back to 1970, and then to times before and after the first recording.
    let starts = [START, START + 1000 * 24 * HOUR, 0, START - 3 * HOUR, START + 2 * HOUR];
    for start in starts {
        record(&db, start, 90 * MINUTE, 0);
        let last = start + 90 * MINUTE - INTERVAL;
        assert_eq!(values(&db, &named("clock"), last), [[last as f64]]);
    }
    // The last sample before a jump stays current for five more minutes, which `minutes_kept` does not count.
    assert_eq!(starts.map(|start| minutes_kept(&db, start, 90 * MINUTE)), [90; 5]);
}

#[test]
fn a_full_disk_loses_history_but_no_recent_samples() {
    let (directory, db) = on_disk();
    // The names of the first 20 block files point to /dev/full, so every write fails with ENOSPC.
    let links: Vec<_> = (0..20).map(|number| directory.path().join(format!("{number:010}.block"))).collect();
    for link in &links {
        std::os::unix::fs::symlink("/dev/full", link).unwrap();
    }
    record(&db, START, 2 * HOUR, 3000);
    let kept = minutes_kept(&db, START, 2 * HOUR);
    // Only the newest minutes remain, which are those that fit into memory.
    assert!((20..60).contains(&kept), "{kept}");
    assert_eq!(minutes_kept(&db, START + 2 * HOUR - kept * MINUTE, HOUR), kept);
    assert!(metric(&db, "disk_errors_total") > 0.0);
    // Each of the 240 scrapes has 3001 samples, and there are two scrapes a minute.
    let lost_scrapes = metric(&db, "samples_dropped_total{reason=\"disk\"}") / 3001.0;
    assert_eq!((240 - lost_scrapes as i64) / 2, kept);
    for link in &links {
        fs::remove_file(link).unwrap();
    }
    db.close();
    let db = Db::open(Some((directory.path(), Retention::HISTORY)));
    assert_eq!(minutes_kept(&db, START, 2 * HOUR), kept, "what waited in memory is written when there is room");
}

#[test]
fn churn_in_one_namespace_is_bounded_and_harms_no_other() {
    let (_directory, db) = on_disk();
    let padding = "x".repeat(1000);
    // Returns a page with 100 long series that are new in each round.
    let page = |round: i64, namespace: &str| -> String {
        (0..100).map(|n| format!("n{{namespace=\"{namespace}\",id=\"{round}-{n}-{padding}\"}} 1\n")).collect()
    };
    // A series on a pod's page is charged to the pod's namespace, so the label `namespace="x"` does not evade the
    // quota. A series on the node's page is charged to the namespace in its label.
    for round in 0..60 {
        let time = START + round * INTERVAL;
        scrape(&db, &pod("loud", "1"), time, &format!("steady {round}\n{}", page(round, "x")));
        scrape(&db, &node(), time, &format!("{}m{{namespace=\"quiet\",r=\"{round}\"}} 1", page(round, "loud")));
        scrape(&db, &pod("quiet", "1"), time, &format!("q{{r=\"{round}\"}} 1"));
    }
    let now = START + 30 * MINUTE;
    // `loud` fills two quotas with series of over 1000 bytes: one for its own page and one for the node's page. The
    // other 120 series are the two that `quiet` gets in each round.
    assert!(metric(&db, "series") < (2 * quota::SERIES_BYTES / 1000 + 120) as f64);
    // A quota of 4 MiB holds fewer than 4000 of the 6000 series on each of the two pages. The rest are dropped.
    assert!(metric(&db, "samples_dropped_total{reason=\"namespace_series\"}") > 4000.0);
    // The latest series of `quiet` (`m`, `q`) and the old series `steady` exist. The latest `n` were all over quota.
    assert_eq!(["steady", "m", "q", "n"].map(|name| values(&db, &named(name), now).len()), [1, 1, 1, 0]);
    // Recording only `clock` until minute 62 passes the end of the first block, at minute 60, which resets the quotas.
    record(&db, now, 32 * MINUTE, 0);
    assert_eq!(metric(&db, "series"), 1.0, "ended series and silent targets are forgotten");
    scrape(&db, &pod("loud", "1"), START + 62 * MINUTE, "n 1");
    assert_eq!(values(&db, &named("n"), START + 62 * MINUTE), [[1.0]]);
}

#[test]
fn pods_that_replace_others_get_their_quota() {
    let db = Db::open(None);
    // Each pod has 1 MB of series, so ten pods would exceed the quota of 4 MiB unless ended pods give their share back.
    let page: String = (0..1000).map(|n| format!("n{{n=\"{n:01000}\"}} 1\n")).collect();
    for round in 0..10 {
        scrape(&db, &pod("a", &round.to_string()), START + round * MINUTE, &page);
        scrape(&db, &pod("a", &(round - 1).to_string()), START + round * MINUTE, "");
    }
    assert_eq!(values(&db, &named("n"), START + 10 * MINUTE).len(), 1000);
}

#[test]
fn one_namespace_gets_a_share_of_the_disk_and_keeps_its_latest_values() {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(Some((directory.path(), Retention { seconds: 4 * 3600, bytes: 200_000 })));
    // For four hours, with 120 scrapes each, `loud` sends values that do not compress and would fill the disk.
    for round in 0..4 * 120 {
        let time = START + round * INTERVAL;
        let page: String = (0..100).map(|n| format!("n{{n=\"{n}\"}} {}\n", ((round * 100 + n) as f64).sin())).collect();
        scrape(&db, &pod("loud", "1"), time, &page);
        record(&db, time, INTERVAL, 0);
    }
    assert_eq!(minutes_kept(&db, START, 4 * HOUR), 240);
    assert!(metric(&db, "samples_dropped_total{reason=\"namespace_bytes\"}") > 0.0);
    assert_eq!(values(&db, &named("n"), START + 4 * HOUR).len(), 100);
}
