//! Fuzz targets for the small languages in queries and fields. Those for whole bodies are in kube-apiserver.

use crate::quantity::Quantity;
use crate::selector::{FieldSelector, LabelSelector};
use crate::{cron, duration, time};

#[test]
fn fuzz_label_selector() {
    let seeds = ["a in (b,c),d!=e,!f,g>1", "example.com/c==x, in notin (in, ), b", "a=,b<12"];
    fuzzing::check_text(10_000, &seeds, |text| {
        let Ok(selector) = LabelSelector::parse(text) else { return false };
        let _ = selector.matches(None);
        assert_eq!(LabelSelector::parse(&selector.to_string()), Ok(selector));
        true
    });
}

#[test]
fn fuzz_field_selector() {
    fuzzing::check_text(10_000, &["metadata.name=seed,metadata.namespace!=x\\,y", "a==b,c="], |text| {
        let Ok(selector) = FieldSelector::parse(text) else { return false };
        assert_eq!(FieldSelector::parse(&selector.to_string()), Ok(selector));
        true
    });
}

#[test]
fn fuzz_quantity() {
    fuzzing::check_text(10_000, &["-1.5e3", "100m", "1.25Gi", "7E"], |text| {
        Quantity::parse(text).is_ok_and(|quantity| !quantity.to_string().is_empty())
    });
}

#[test]
fn fuzz_duration() {
    fuzzing::check_text(10_000, &["-1h30m2.5s", "300ms15µs"], |text| duration::parse_signed(text).is_ok());
}

#[test]
fn fuzz_timestamp() {
    let seeds = ["2026-01-02T03:04:05.000006Z", "2024-02-29T23:59:59-08:00"];
    fuzzing::check_text(10_000, &seeds, |text| time::parse_rfc3339(text).is_ok());
}

#[test]
fn fuzz_cron() {
    let now = time::parse_rfc3339("2026-01-02T03:04:05Z").unwrap();
    fuzzing::check_text(3000, &["*/15 1-5,23 ? JAN-jun mon", "TZ=UTC @daily", "@every 1h30m"], |text| {
        let Ok(schedule) = cron::parse(text) else { return false };
        assert!(schedule.next(now).is_none_or(|next| next > now));
        true
    });
}
