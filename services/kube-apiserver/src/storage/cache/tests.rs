use serde_json::json;

use super::*;
use crate::storage::codec;

fn object(name: &str, revision: i64, color: &str) -> Arc<Stored> {
    let res = crate::testing::lookup("", "v1", "configmaps").expect("a built-in resource");
    let object = codec::encode(res, json!({"metadata": {"name": name}}), revision);
    Arc::new(Stored { fields: vec![("color", color.to_string())], ..object })
}

fn is_red(o: &Stored) -> bool {
    o.fields.iter().any(|(_, v)| v == "red")
}

#[test]
fn entering_and_leaving_a_selection() {
    let now = Instant::now();
    let mut cache = Cache::default();
    cache.reset([("a".to_string(), object("a", 5, "blue"))], 7);
    cache.put("a".into(), object("a", 8, "red"), now);
    cache.put("a".into(), object("a", 9, "red"), now);
    cache.put("a".into(), object("a", 10, "blue"), now);
    cache.put("a".into(), object("a", 11, "blue"), now);
    cache.remove("a", 12, now);
    let cursor = cache.cursor_after(7).expect("in the history");
    let (events, next) = cache.events(&Scope::All, cursor, 100).expect("in the history");
    let kinds: Vec<_> = events.iter().map(|e| e.kind_for(is_red)).collect();
    assert_eq!(kinds, [Some(EventKind::Added), Some(EventKind::Modified), Some(EventKind::Deleted), None, None]);
    assert_eq!(next, cache.end_cursor());
    let left = String::from_utf8(events[2].frame(EventKind::Deleted).concat()).expect("text");
    assert_eq!(left, "{\"type\":\"DELETED\",\"object\":{\"metadata\":{\"resourceVersion\":\"10\",\"name\":\"a\"}}}\n");
    let everything: Vec<_> = events.iter().filter_map(|e| e.kind_for(|_| true)).collect();
    assert_eq!(
        everything,
        [EventKind::Modified, EventKind::Modified, EventKind::Modified, EventKind::Modified, EventKind::Deleted]
    );
}

/// Builds a cache in which one object of `size` bytes was written `times` times.
fn written(times: i64, size: usize, now: Instant) -> Cache {
    let res = crate::testing::lookup("", "v1", "configmaps").expect("a built-in resource");
    let object = codec::encode(res, json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(size)}}), 0);
    let mut cache = Cache::default();
    for revision in 1..=times {
        cache.put("a".into(), Arc::new(object.clone().with_revision(revision)), now);
    }
    cache
}

#[test]
fn cursors_expire() {
    let now = Instant::now();
    let mut cache = Cache::default();
    cache.reset([], 7);
    assert_eq!(cache.cursor_after(6), Err(TooOld));
    assert!(cache.cursor_after(7).is_ok());
    cache.put("a".into(), object("a", 10_000, "red"), now);
    let end = cache.end_cursor();
    cache.reset([], 10_001);
    assert!(cache.events(&Scope::All, end, 1).is_err(), "a reset loses what happened in between");
    assert_eq!(cache.events(&Scope::All, cache.end_cursor(), 1).map(|(e, _)| e.len()), Ok(0));
    let end = cache.end_cursor();
    cache.clear_history();
    assert!(cache.events(&Scope::All, end, 1).is_err(), "watchers must not resume across the gap");
}

#[test]
fn history_is_bounded_by_size_and_age() {
    let now = Instant::now();
    // writes, object size, events retained while fresh, events retained afterwards
    for (times, size, fresh, old) in [(100, 1 << 20, 31, 1), (10_000, 100, 4_096, 1_760), (100, 100, 100, 100)] {
        let mut cache = written(times, size, now);
        let left =
            |cache: &Cache| cache.end_cursor() - cache.cursor_after(cache.oldest_revision()).expect("where it begins");
        assert!(left(&cache).abs_diff(fresh) <= fresh / 10, "{} of {times} with {size} bytes", left(&cache));
        assert_eq!(cache.cursor_after(cache.oldest_revision() - 1), Err(TooOld));
        assert_eq!(cache.trim_at().is_some(), old < fresh);
        cache.trim(now + FRESH_DURATION - Duration::from_millis(1));
        assert!(left(&cache).abs_diff(fresh) <= fresh / 10);
        cache.trim(now + FRESH_DURATION);
        assert!(left(&cache).abs_diff(old) <= old / 10, "{} of {times} with {size} bytes", left(&cache));
        assert_eq!(cache.trim_at(), None);
    }
}

#[test]
fn history_budget_scales_with_cache_size() {
    let now = Instant::now();
    let mut cache = Cache::default();
    let large = codec::encode(
        crate::testing::lookup("", "v1", "configmaps").expect("a built-in resource"),
        json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(1 << 20)}}),
        0,
    );
    for revision in 1..=200 {
        cache.put(revision.to_string(), Arc::new(large.clone().with_revision(revision)), now);
    }
    for revision in 1..=36 {
        cache.remove(&revision.to_string(), 200 + revision, now);
    }
    assert!(cache.cursor_after(200).is_ok(), "a watch from a large list can still resume");
}

#[test]
fn frames_are_accounted_until_events_are_dropped() {
    let mut cache = written(3, 10_000, Instant::now());
    let held = |cache: &Cache| cache.held.load(Ordering::Relaxed);
    let before = held(&cache);
    assert!((2 * 10_000..3 * 10_000).contains(&before), "two superseded versions are retained: {before}");
    let (events, _) = cache.events(&Scope::All, 0, 100).expect("in the history");
    for event in events.iter().chain(&events) {
        assert!(event.frame(EventKind::Modified)[1].is_empty(), "the frame is contiguous");
    }
    assert!((3 * 10_000..4 * 10_000).contains(&(held(&cache) - before)), "each encoding is cached once");
    drop(events);
    cache.clear_history();
    assert_eq!(held(&cache), 0);
}

#[test]
fn large_objects_are_not_copied() {
    let cache = written(3, 2 * BATCH, Instant::now());
    let (events, next) = cache.events(&Scope::All, 1, 100).expect("in the history");
    assert_eq!((events.len(), next), (1, 2), "one at a time");
    let before = cache.held.load(Ordering::Relaxed);
    let [head, text, tail] = events[0].frame(EventKind::Modified);
    let object = events[0].object.as_ref().expect("written");
    assert_eq!(
        (&*head, text.as_ptr(), &*tail),
        (&b"{\"type\":\"MODIFIED\",\"object\":"[..], object.json().as_ptr(), &b"}\n"[..])
    );
    assert_eq!(cache.held.load(Ordering::Relaxed), before);
}

#[test]
fn ranges_and_revisions() {
    let mut cache = Cache::default();
    cache.reset(
        [
            ("a/x".into(), object("x", 1, "")),
            ("a/y".into(), object("y", 2, "")),
            ("a-b/z".into(), object("z", 3, "")),
            ("a0/z".into(), object("z", 3, "")),
            ("ab/z".into(), object("z", 3, "")),
        ],
        3,
    );
    assert_eq!(cache.range("a/").map(|o| o.name.as_str()).collect::<Vec<_>>(), ["x", "y"]);
    assert_eq!(cache.range("").count(), 5);
    cache.advance(9);
    cache.advance(4);
    assert_eq!(cache.revision(), 9);
}

/// Checks every sequence of four changes to two keys, at every step.
#[test]
fn a_cache_that_covers_an_extent_shows_that_state() {
    let now = Instant::now();
    let changes = ["put a", "put b", "remove a", "remove b"];
    for history in 0..changes.len().pow(4) {
        let mut states = vec![Cache::default()];
        for step in 0..4 {
            let revision = i64::from(step) + 1;
            let mut next = Cache::default();
            let last = &states[states.len() - 1];
            next.reset(last.range("").map(|o| (o.name.clone(), o.clone())), last.revision());
            match changes[history / changes.len().pow(step) % changes.len()].split_once(' ') {
                Some(("put", key)) => next.put(key.into(), object(key, revision, ""), now),
                Some((_, key)) => next.remove(key, revision, now),
                None => unreachable!("every change has a key"),
            }
            states.push(next);
        }
        let contents = |cache: &Cache| cache.range("").map(|o| (o.name.clone(), o.revision)).collect::<Vec<_>>();
        for (store, now) in (0..).zip(&states) {
            let newest = now.range("").map(|o| o.revision).max().unwrap_or_default();
            let summary = RangeSummary { store, newest, count: now.len() };
            assert!(now.covers(summary));
            for earlier in &states[..states.len().min(store as usize)] {
                assert!(
                    !earlier.covers(summary) || contents(earlier) == contents(now),
                    "history {history}: {summary:?}"
                );
            }
        }
    }
}

fn pod(key: &str, node: &str, revision: i64) -> Arc<Stored> {
    let (namespace, name) = key.split_once('/').expect("a key");
    let pod = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"nodeName": node}});
    Arc::new(codec::encode(crate::testing::lookup("", "v1", "pods").expect("a built-in resource"), pod, revision))
}

/// Writes a pod, or removes it if there is no node.
fn change(cache: &mut Cache, key: &str, node: Option<&str>) {
    let revision = cache.revision() + 1;
    match node {
        Some(node) => cache.put(key.into(), pod(key, node, revision), Instant::now()),
        None => cache.remove(key, revision, Instant::now()),
    }
}

#[test]
fn a_change_wakes_as_few_watchers_in_a_large_cluster_as_in_a_small_one() {
    for size in [3, 3000] {
        let mut cache = Cache::default();
        let scopes =
            |n| [Scope::Node(format!("n{n}")), Scope::Namespace(format!("s{n}")), Scope::Key(format!("s{n}/p"))];
        let scopes: Vec<Scope> = (0..size).flat_map(scopes).chain([Scope::All]).collect();
        scopes.iter().for_each(|scope| drop(cache.dispatcher.subscribe(scope, 0)));
        change(&mut cache, "s1/p", Some(""));
        assert_eq!(cache.dispatcher.take_due().len(), 3, "no node has it yet");
        change(&mut cache, "s1/p", Some("n2"));
        change(&mut cache, "s1/p", None);
        assert_eq!(cache.dispatcher.take_due().len(), 2 * 4);
        let read = |scope| cache.events(scope, 0, 100).expect("in the history").0.len();
        assert_eq!(scopes.iter().map(read).sum::<usize>(), 3 + 2 * 4);

        scopes.iter().for_each(|scope| cache.dispatcher.unsubscribe(scope));
        cache.dispatcher.make_all_due();
        assert!(cache.dispatcher.take_due().is_empty() && cache.by_node.is_empty(), "nothing is left behind");
    }
}

#[test]
fn a_watcher_expires_only_with_an_event_of_its_scope() {
    let mut cache = Cache::default();
    let [quiet, late] = ["quiet", "late"].map(|node| Scope::Node(node.into()));
    change(&mut cache, "a/early", Some("quiet"));
    let _receivers = [&quiet, &late].map(|scope| cache.dispatcher.subscribe(scope, 1));
    assert_eq!(cache.events(&quiet, 0, 100).map(|(events, _)| events.len()), Ok(1), "it precedes the subscription");
    change(&mut cache, "a/missed", Some("late"));
    (0..=CAPACITY).for_each(|_| change(&mut cache, "a/busy", Some("busy")));
    let read = |cache: &Cache, scope, cursor| cache.events(scope, cursor, 100).map(|(events, _)| events.len());
    assert_eq!([read(&cache, &quiet, 1), read(&cache, &quiet, 0)], [Ok(0), Err(TooOld)]);
    assert_eq!(read(&cache, &late, 1), Err(TooOld));
    change(&mut cache, "a/missed", None);
    assert_eq!([read(&cache, &late, 1), read(&cache, &late, 2)], [Err(TooOld), Ok(1)]);
    let end = cache.end_cursor();
    cache.clear_history();
    assert_eq!(read(&cache, &quiet, end), Err(TooOld), "the gap may hide any event");
}

/// Checks sequences of four changes, at every revision, against a copy of that time.
#[test]
fn lists_of_earlier_revisions_show_that_state() {
    let keys = ["a-b/x", "a/x", "a/y"];
    let changes: Vec<_> = keys.iter().flat_map(|key| [(*key, Some("m")), (*key, Some("n")), (*key, None)]).collect();
    let pods: Vec<Vec<_>> =
        (2..6).map(|at| changes.iter().map(|(key, node)| node.map(|node| pod(key, node, at))).collect()).collect();
    let scopes = [Scope::All, Scope::Namespace("a".into()), Scope::Node("n".into()), Scope::Key("a/x".into())];
    let pages = [("", usize::MAX), ("", 1), ("a-b/x\0", 2), ("a/x\0", 1), ("b", 1)];
    let first = pod("a/x", "n", 1);
    // The step is coprime with the number of changes.
    for history in (0..changes.len().pow(4)).step_by(7) {
        let mut cache = Cache::default();
        cache.reset([("a/x".to_owned(), first.clone())], 1);
        let mut states = vec![vec![first.clone()]];
        for (step, pods) in (0..).zip(&pods) {
            let chosen = history / changes.len().pow(step) % changes.len();
            match &pods[chosen] {
                Some(pod) => cache.put(changes[chosen].0.into(), pod.clone(), Instant::now()),
                None => cache.remove(changes[chosen].0, i64::from(step) + 2, Instant::now()),
            }
            states.push(cache.range("").cloned().collect());
        }
        for ((revision, state), scope) in (1..).zip(&states).flat_map(|at| scopes.iter().map(move |it| (at, it))) {
            for (start, limit) in pages {
                let is_listed = |pod: &&Arc<Stored>| scope.contains(pod) && key_of(pod).ge(start.bytes());
                let all: Vec<_> = state.iter().filter(is_listed).map(Arc::as_ptr).collect();
                let listing = cache.list(scope, start, Some(revision), limit, true).expect("in the history");
                let found: Vec<_> = listing.objects.iter().map(Arc::as_ptr).collect();
                let expected = (&all[..limit.min(all.len())], Some(all.len()));
                assert_eq!((&*found, listing.total), expected, "{history} at {revision}: {scope:?} {start:?}");
            }
        }
        assert!([0, 6].iter().all(|at| cache.list(&Scope::All, "", Some(*at), 1, false).is_none()));
    }
}

#[test]
fn earlier_events_are_put_before_the_history_without_reviving_old_cursors() {
    let now = Instant::now();
    let mut cache = Cache::default();
    cache.put("a".into(), object("a", 2, "red"), now);
    let stale = cache.end_cursor();
    cache.reset([("a".to_string(), object("a", 5, "blue"))], 7);
    cache.put("b".into(), object("b", 8, "red"), now);
    let earlier = || vec![(5, Some(object("a", 5, "blue")), Some(object("a", 2, "red")))];
    cache.prepend(3..6, earlier(), now);
    assert_eq!(cache.cursor_after(3), Err(TooOld), "a gap would follow them");
    cache.prepend(3..7, earlier(), now);
    let (events, _) = cache.events(&Scope::All, cache.cursor_after(3).expect("known now"), 9).expect("known");
    assert_eq!(events.iter().map(|event| event.revision).collect::<Vec<_>>(), [5, 8]);
    assert_eq!(cache.list(&Scope::All, "", Some(4), 9, false).expect("covered").objects[0].revision, 2);
    assert!(cache.cursor_after(2).is_err() && cache.events(&Scope::All, stale, 9).is_err());
    cache.clear_history();
    cache.prepend(7..8, Vec::new(), now);
    assert_eq!(cache.oldest_revision(), 8, "an object was unreadable");
}
