use std::io::Read;

use super::*;

/// Results of upstream's parser for ten thousand schedules. `upstream.go` shows how they were generated.
const UPSTREAM: &[u8] = include_bytes!("upstream.tsv.gz");

#[test]
fn ten_thousand_schedules_parse_like_upstream() {
    let mut text = String::new();
    flate2::read::GzDecoder::new(UPSTREAM).read_to_string(&mut text).unwrap();
    let mut failures = Vec::new();
    for line in text.lines() {
        let [schedule, zone, after, expected] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
        let after: Timestamp = after.parse().unwrap();
        let found = match parse(schedule) {
            Err(error) => format!("!{error}"),
            Ok(_) => match parse(&format!("TZ={zone} {schedule}")).unwrap().next(after) {
                Some(next) => next.duration_since(after).as_secs().to_string(),
                None => "never".to_owned(),
            },
        };
        if found != expected {
            failures.push(format!("{line}, here {found}"));
        }
    }
    assert_eq!(text.lines().count(), 10_000);
    assert!(failures.is_empty(), "{} differ:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn time_zones_of_schedules() {
    for (text, expected) in [
        ("TZ=Europe/Berlin 0 12 * * *", Ok("2026-01-01T11:00:00Z")),
        ("CRON_TZ=Asia/Kathmandu   @daily", Ok("2026-01-01T18:15:00Z")),
        ("TZ= 0 12 * * *", Ok("2026-01-01T12:00:00Z")),
        ("TZ=UTC @every 1.5h", Ok("2026-01-01T01:30:00Z")),
        ("TZ=Mars/Base * * * * *", Err("provided bad location Mars/Base: unknown time zone Mars/Base")),
        ("TZ=europe/berlin * * * * *", Err("provided bad location europe/berlin: unknown time zone europe/berlin")),
        ("TZ=../x * * * * *", Err("provided bad location ../x: time: invalid location name")),
        ("", Err("empty spec string")),
        (" @daily", Err("expected exactly 5 fields, found 1: [@daily]")),
    ] {
        let after = "2026-01-01T00:00:00.5Z".parse().unwrap();
        let found = parse(text).map(|schedule| schedule.next(after).unwrap().to_string()).map_err(|e| e.to_string());
        assert_eq!(found, expected.map(str::to_owned).map_err(str::to_owned), "{text}");
    }
}

#[test]
fn finds_most_recent_time_after_long_gap() {
    for (text, after, expected) in [
        ("* * * * *", "2001-01-01T00:00:00Z", Some("2026-01-01T12:00:00Z")),
        ("0 0 29 2 *", "2001-01-01T00:00:00Z", Some("2024-02-29T00:00:00Z")),
        ("0 0 29 2 *", "2024-02-29T00:00:00Z", None),
        ("0 0 30 2 *", "2001-01-01T00:00:00Z", None),
        ("@every 7h", "2026-01-01T00:00:01Z", Some("2026-01-01T07:00:01Z")),
        ("@every 7h", "2026-01-01T05:00:31Z", None),
    ] {
        let now = "2026-01-01T12:00:30Z".parse().unwrap();
        let last = parse(text).unwrap().last(after.parse().unwrap(), now);
        assert_eq!(last, expected.map(|time| time.parse().unwrap()), "{text} after {after}");
    }
}

/// Cases in which upstream's parser is wrong.
#[test]
fn days_without_a_midnight() {
    for (text, after, expected) in [
        // On this Sunday, the day begins at 1:00.
        ("TZ=Asia/Beirut 0 10 * * SUN", "2017-03-25T12:00:00Z", "2017-03-26T07:00:00Z"),
        ("TZ=Asia/Beirut 0 11 * * SAT", "2017-03-25T12:00:00Z", "2017-04-01T08:00:00Z"),
        ("TZ=Asia/Beirut @daily", "2017-03-25T12:00:00Z", "2017-03-26T21:00:00Z"),
        // At 2:00 the clock goes back to 1:30.
        ("TZ=Australia/Lord_Howe 0 2 * * *", "2017-04-01T14:45:00Z", "2017-04-01T15:30:00Z"),
    ] {
        let next = parse(text).unwrap().next(after.parse().unwrap());
        assert_eq!(next.map(|time| time.to_string()).as_deref(), Some(expected), "{text}");
    }
}
