//! Tests of the NTP client. The packet's layout is in RFC 5905, section 7.3.

use linux::clock::Leap;
use tokio::net::UdpSocket;

use super::packet::{LENGTH, Rejection, evaluate, request, timestamp};
use super::plan::{MAX_POLL, MIN_POLL, Plausibility, leap_today, plausibility, select};
use super::*;

/// The value that a request carries as its transmit timestamp, and that a genuine reply must echo.
const NONCE: u64 = 7;

fn millis(count: i64) -> SignedDuration {
    SignedDuration::from_millis(count)
}

/// Builds the reply of a server of stratum 2 that answers at once. The first byte, 0x24, means version 4 and server
/// mode. The origin, receive and transmit timestamps are at the offsets 24, 32 and 40.
fn reply(request: &[u8; LENGTH], time: Timestamp) -> [u8; LENGTH] {
    let mut reply = [0; LENGTH];
    reply[..2].copy_from_slice(&[0x24, 2]);
    reply[24..32].copy_from_slice(&request[40..]);
    reply[32..40].copy_from_slice(&timestamp(time).to_be_bytes());
    reply.copy_within(32..40, 40);
    reply
}

#[test]
fn the_offset_is_right_in_any_era() {
    // NTP timestamps wrap around every 136 years, which is called an era. The third row spans the wrap in 2036.
    for (local, server) in [
        ("2026-01-01T00:00:00Z", "2026-01-01T00:00:01.5Z"),
        ("2000-01-01T00:00:00Z", "2026-01-01T00:00:00Z"),
        ("2036-02-07T06:28:00Z", "2036-02-07T06:29:00Z"),
        ("2060-01-01T00:00:00Z", "2026-01-01T00:00:00Z"),
    ] {
        let local: Timestamp = local.parse().unwrap();
        let server: Timestamp = server.parse().unwrap();
        // The round trip takes 40 ms, so the server reads its clock 20 ms after the request was sent.
        let sample = evaluate(&reply(&request(NONCE), server + millis(20)), NONCE, local, millis(40)).unwrap();
        let error = sample.offset - server.duration_since(local);
        assert!(error.abs() < SignedDuration::from_micros(1), "{local} {server}: {error}");
        // The distance is the maximum error, which here is half of the round trip.
        assert_eq!(sample.distance, millis(20));
    }
}

#[test]
fn unusable_replies_are_rejected() {
    let now = Timestamp::now();
    // A kiss-o'-death packet is a refusal by the server. It has leap indicator 3 (in 0xe4), stratum 0, and its code at
    // offset 12.
    let kiss = |code: &[u8]| [&[0xe4, 0][..], &[0; 10], code].concat();
    // Each row overwrites a valid reply with `bytes` at the offset `at`.
    for (at, bytes, expected) in [
        (31, vec![8], Rejection::Unrelated),         // wrong nonce
        (0, vec![0x23], Rejection::Unrelated),       // client mode
        (0, vec![0x0c], Rejection::Unrelated),       // version 1
        (0, vec![0xe4], Rejection::Unsynchronized),  // leap indicator 3
        (1, vec![16], Rejection::Unsynchronized),    // stratum 16
        (40, vec![0; 8], Rejection::Unsynchronized), // no transmit time
        (0, kiss(b"INIT"), Rejection::Unsynchronized),
        (0, kiss(b"DENY"), Rejection::Denied),
        (0, kiss(b"RATE"), Rejection::RateExceeded),
        // The 16 zeros after the kiss code reach to offset 31, and so overwrite the echoed nonce.
        (0, [kiss(b"DENY"), vec![0; 16]].concat(), Rejection::Unrelated), // a kiss code without the nonce
        (8, vec![0, 6], Rejection::Distant),                              // a root dispersion of 6 s
    ] {
        let mut packet = reply(&request(NONCE), now);
        packet[at..at + bytes.len()].copy_from_slice(&bytes);
        assert_eq!(evaluate(&packet, NONCE, now, millis(1)), Err(expected), "{bytes:?} at {at}");
    }
}

#[test]
fn the_most_precise_sample_of_an_agreeing_majority_is_chosen() {
    // Each sample is an offset and its maximum error, in milliseconds. The result is the index of the chosen sample.
    type Interval = (i64, i64);
    let cases: &[(&[Interval], Option<usize>)] = &[
        (&[], None),
        (&[(900, 5)], Some(0)),
        (&[(0, 20), (10, 5)], Some(1)),
        (&[(0, 20), (900, 5)], None),
        (&[(900, 1), (0, 20), (10, 15)], Some(2)),
        (&[(0, 5), (1, 5), (900, 5), (901, 5)], None),
    ];
    for (intervals, expected) in cases {
        let sample = |&(offset, distance): &Interval| Sample {
            offset: millis(offset),
            distance: millis(distance),
            stratum: 2,
            leap: None,
        };
        assert_eq!(
            select(&intervals.iter().map(sample).collect::<Vec<_>>()).map(|(best, _)| best),
            *expected,
            "{intervals:?}"
        );
    }
}

#[test]
fn a_synchronized_clock_is_stepped_only_after_confirmation() {
    use Action::{Slew, Step, Wait};
    let mut discipline = Discipline::new();
    // Offsets are in milliseconds. A large offset steps the clock (sets it at once), and a small offset slews it
    // (corrects it gradually). Once the clock is synchronized, a step needs two large offsets in a row.
    let actions = [9000, 1, 9000, 1, -9000, -9000, 100].map(|offset| discipline.update(millis(offset)));
    assert_eq!(actions, [Step, Slew, Wait, Slew, Wait, Step, Slew]);
    assert_eq!(discipline.interval, MIN_POLL);
    // Each tiny offset doubles the polling interval, up to the maximum.
    for _ in 0..9 {
        discipline.update(millis(1));
    }
    assert_eq!(discipline.interval, MAX_POLL);
}

#[test]
fn a_leap_second_waits_for_the_last_day_of_the_month() {
    for (now, expected) in [("2016-12-30T23:59:00Z", None), ("2016-12-31T00:01:00Z", Some(Leap::Insert))] {
        assert_eq!(leap_today(Some(Leap::Insert), now.parse().unwrap()), expected);
    }
}

#[test]
fn the_clock_is_checked_against_the_validity_of_the_cas_and_the_stored_time() {
    use Plausibility::{Ahead, Behind, Plausible};
    // Times are in Unix seconds. The CAs are valid from 100,000 to 900,000, and were created at 186,400, since CAs are
    // backdated by a day. `stored` is the last synchronized time, which is ignored unless the CAs are valid then.
    // `Behind` holds the time to which the clock must be advanced.
    for (now, stored, expected) in [
        (100_000, None, Plausible),
        (5, None, Behind(186_400)),
        (5, Some(500_000), Behind(500_000)),
        (400_000, Some(500_000), Behind(500_000)),
        (400_000, Some(2_000_000), Plausible),
        (2_000_000, None, Ahead),
    ] {
        assert_eq!(plausibility(now, 100_000..=900_000, stored), expected, "{now} {stored:?}");
    }
}

#[test]
fn configured_servers_come_before_those_of_dhcp() {
    let names = |time: &Time, offered: &[IpAddr]| servers(time, offered).iter().map(|s| format!("{s} ")).collect();
    let offered = ["192.0.2.1".parse().unwrap()];
    let configured = Time { servers: vec![HostPort { host: "a".into(), port: 5 }], ..Time::default() };
    let found: [String; 4] = [
        names(&Time::default(), &[]),
        names(&Time::default(), &offered),
        names(&configured, &offered),
        names(&Time { disabled: true, ..configured.clone() }, &offered),
    ];
    assert_eq!(found, ["time.cloudflare.com:123 ", "192.0.2.1:123 ", "a:5 ", ""]);
}

/// Starts a server that answers one request with `answer`. It first sends a forged reply with a wrong nonce and the
/// year 1970, which the client must ignore.
async fn source(answer: fn(&[u8; LENGTH]) -> [u8; LENGTH]) -> Source {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut asked = [0; LENGTH];
        let (_, client) = socket.recv_from(&mut asked).await.unwrap();
        for packet in [reply(&request(0), Timestamp::UNIX_EPOCH), answer(&asked)] {
            socket.send_to(&packet, client).await.unwrap();
        }
    });
    Source::new(HostPort { host: "127.0.0.1".into(), port })
}

#[tokio::test]
async fn the_majority_of_real_servers_is_believed() {
    let ahead = |asked: &[u8; LENGTH]| reply(asked, Timestamp::now() + millis(60_000));
    let behind = |asked: &[u8; LENGTH]| reply(asked, Timestamp::now() - millis(60_000));
    let Measurement { sample, .. } =
        measure(&mut [source(behind).await, source(ahead).await, source(ahead).await]).await.unwrap();
    assert!((sample.offset - millis(60_000)).abs() <= sample.distance, "{sample:?}");
}

#[tokio::test]
async fn a_server_that_sends_a_kiss_code_is_left_alone() {
    fn kiss(asked: &[u8; LENGTH], code: &[u8]) -> [u8; LENGTH] {
        let mut packet = reply(asked, Timestamp::now());
        // Set the stratum to 0, and put the code into the reference ID.
        packet[1] = 0;
        packet[12..16].copy_from_slice(code);
        packet
    }
    let mut sources = [source(|asked| kiss(asked, b"DENY")).await, source(|asked| kiss(asked, b"RATE")).await];
    let first = measure(&mut sources).await.unwrap_err().to_string();
    assert!(first.contains("denies access") && first.contains("fewer requests"), "{first}");
    // The servers are gone by now, so the same error proves that the client has sent no further request.
    assert_eq!(measure(&mut sources).await.unwrap_err().to_string(), first);
}

#[test]
fn a_single_server_is_believed_only_near_the_last_known_time() {
    let days = |count: i64| count * 24 * 3600;
    let limit = Limit { authorities: days(1000)..=days(4650) };
    // The CAs are valid from day 1000 to day 4650. Each row has a title and four times in days: the clock, this boot's
    // start according to NTP (`None` until this boot is synchronized), the last synchronized time, and the time that
    // the server reports. `expected` is true if the server is believed. The battery in the titles is that of the RTC.
    //
    // The "last known time" is `boot_time` plus a few seconds of uptime, or `last` if there is no `boot_time`. One
    // server may report a time from half a day before the last known time, up to:
    // - 30 days after the last known time, if this boot is synchronized;
    // - otherwise 30 days after `clock`, if the clock kept running while the machine was off (`clock` is past `last`);
    // - otherwise 365 days after the last known time, since a clock without a battery cannot tell how long it was off.
    // There is no limit if no time is known, or if the CAs are not valid at the last known time.
    for (case, clock, boot_time, last, reported, expected) in [
        ("never synchronized", 2000, None, None, 4000, true),
        ("a paused machine", 2000, Some(2000), Some(2000), 2020, true),
        ("years ahead", 2000, Some(2000), Some(2000), 3000, false),
        ("a day back", 2000, Some(2000), Some(2000), 1999, false),
        ("steps add up", 2020, Some(2000), Some(2020), 2040, false),
        ("a wrong step is taken back", 2020, Some(2000), Some(2020), 2000, true),
        ("years ahead after a reboot", 2001, None, Some(2000), 3000, false),
        ("years back after a reboot", 2001, None, Some(2000), 1200, false),
        ("years on the shelf", 3000, None, Some(2000), 3001, true),
        ("an RTC that is years ahead", 3000, None, Some(2000), 2000, true),
        ("months without a battery", 2000, None, Some(2000), 2300, true),
        ("years without a battery", 2000, None, Some(2000), 3000, false),
        ("a first server that was decades off", 9000, Some(9000), Some(9000), 2000, true),
    ] {
        let history = History {
            clock: days(clock),
            uptime: 9,
            boot_time: boot_time.map(days),
            last_synchronized: last.map(days),
        };
        assert_eq!(limit.credible(history).is_none_or(|times| times.contains(&days(reported))), expected, "{case}");
    }
}

#[tokio::test]
async fn a_step_of_years_needs_three_agreeing_servers() {
    let root = tempfile::tempdir().unwrap();
    let mut machine = Machine::new(root.path().to_owned());
    // Keep the test from changing the host's clock.
    machine.owns_kernel = false;
    let limit = Limit { authorities: 0..=i64::MAX };
    let right: fn(&[u8; LENGTH]) -> [u8; LENGTH] = |asked| reply(asked, Timestamp::now());
    // 20,000 hours are more than two years, far beyond the 30 days by which a single server may advance the clock.
    let ahead: fn(&[u8; LENGTH]) -> [u8; LENGTH] =
        |asked| reply(asked, Timestamp::now() + SignedDuration::from_hours(20_000));
    // The rows build on each other: once three servers have confirmed the new time, one server is enough.
    for (answer, servers, is_believed) in
        [(right, 1, true), (ahead, 1, false), (ahead, 2, false), (ahead, 3, true), (ahead, 1, true)]
    {
        let best = measure(&mut join_all((0..servers).map(|_| source(answer))).await).await.unwrap();
        let outcome = correct(&machine, &mut Discipline::new(), Some(&limit), &best).await;
        assert_eq!(outcome.is_ok(), is_believed, "{servers} servers: {outcome:?}");
    }
}
