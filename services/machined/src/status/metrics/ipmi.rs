//! Metrics from the machine's own BMC: its sensors and its event log.
//!
//! The names that begin with `ipmi_` are those of Prometheus's ipmi_exporter. Those that begin with `corten_bmc_` add
//! the descriptions that alerts need.

use std::collections::BTreeMap;
use std::time::Duration;

use bmc::Error;
use bmc::in_band::sel::{self, Record};
use bmc::in_band::sensors::{self, Reading, Sensor, Unit};
use bmc::in_band::{DEVICE, Device, Event, Severity, Transport, sensor_type, sensor_type_name};
use daemon::metrics::{Family, Page};
use daemon::task;
use tokio::sync::watch;

use super::labelled;
use crate::machine::{Machine, events};

const INTERVAL: Duration = Duration::from_secs(60);
/// The age in seconds up to which an event counts as recent.
const RECENT_SECONDS: u32 = 24 * 3600;
/// The limit on the kinds of recent events in the metrics, and on the events that one round adds to the machine's.
const MAX_EVENTS: usize = 50;

/// Periodically writes the BMC's part of the metrics page to `text`. A BMC that hangs delays only these metrics.
pub(super) async fn follow(machine: &Machine, text: &watch::Sender<String>) {
    if !machine.owns_kernel {
        return;
    }
    let path = machine.paths.at(DEVICE);
    // The driver may find the BMC only after machined has started.
    while !path.exists() {
        tokio::time::sleep(INTERVAL).await;
    }
    // The first round can take minutes. Until it ends, this keeps the alerts from before a restart from being resolved.
    let mut page = Page::default();
    write_up(&mut page, false, false);
    text.send_replace(page.into_text());
    let mut cache = Cache::default();
    let mut last_error = None;
    loop {
        let path = path.clone();
        let (kept, round) = task::blocking(move || {
            let round = match Device::open(&path) {
                Ok(Some(mut device)) => cache.poll(&mut device),
                Ok(None) => Round::failed(Error::Unreachable(format!("{DEVICE} has disappeared"))),
                Err(error) => Round::failed(error),
            };
            (cache, round)
        })
        .await;
        cache = kept;
        if let Some(error) = round.error.as_ref().filter(|_| round.error != last_error) {
            tracing::warn!("{error}");
        }
        last_error = round.error;
        for message in &round.new_events {
            machine.events.record(events::Kind::Warning, message);
        }
        text.send_replace(round.page.into_text());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What takes too many requests to read in every round.
#[derive(Default)]
struct Cache {
    sensors: Vec<Sensor>,
    /// The revision of the BMC's repository from which `sensors` were read.
    revision: Vec<u8>,
    /// A copy of the event log, once it has been read.
    records: Option<Vec<Record>>,
}

#[derive(Default)]
struct Round {
    page: Page,
    /// The faults that the BMC has logged since the previous round, in words.
    new_events: Vec<String>,
    error: Option<Error>,
}

impl Round {
    fn failed(error: Error) -> Self {
        let mut page = Page::default();
        write_up(&mut page, false, false);
        Round { page, new_events: Vec::new(), error: Some(error) }
    }
}

impl Cache {
    /// Queries the BMC, and blocks the thread meanwhile.
    fn poll(&mut self, bmc: &mut dyn Transport) -> Round {
        let mut round = Round::default();
        let sensors = self.poll_sensors(bmc, &mut round.page);
        let log = self.poll_log(bmc, &mut round);
        write_up(&mut round.page, sensors.is_ok(), log.is_ok());
        round.error = sensors.and(log).err();
        round
    }

    fn poll_sensors(&mut self, bmc: &mut dyn Transport, page: &mut Page) -> Result<(), Error> {
        let revision = sensors::revision(bmc)?;
        if revision != self.revision {
            self.sensors = sensors::list(bmc)?;
            self.revision = revision;
        }
        let mut readings = Vec::new();
        for sensor in &self.sensors {
            if let Some(reading) = sensor.read(bmc)? {
                readings.push((sensor, reading));
            }
        }
        write_sensors(page, &readings);
        Ok(())
    }

    fn poll_log(&mut self, bmc: &mut dyn Transport, round: &mut Round) -> Result<(), Error> {
        let new = sel::read_after(bmc, self.records.as_ref().and_then(|records| records.last()))?;
        let (info, now) = (sel::info(bmc)?, sel::time(bmc)?);
        if self.records.is_some() {
            for event in new.iter().filter_map(fault).take(MAX_EVENTS) {
                round.new_events.push(format!("BMC: {}: {}", source(&self.sensors, &event), event.description()));
            }
        }
        let records = self.records.get_or_insert_default();
        records.extend(new);
        // The records that the BMC has overwritten or that somebody has cleared are the oldest.
        let removed = records.len().saturating_sub(usize::from(info.entries));
        records.drain(..removed);
        let page = &mut round.page;
        page.single(Family::gauge("ipmi_sel_logs_count", "Records in the BMC's event log."), info.entries);
        page.single(Family::gauge("ipmi_sel_free_space_bytes", "Free space in the BMC's event log."), info.free_bytes);
        write_events(page, &self.sensors, records, now);
        Ok(())
    }
}

fn write_up(page: &mut Page, has_sensors: bool, has_log: bool) {
    let collectors = [("ipmi", u8::from(has_sensors)), ("sel", u8::from(has_log))];
    let family =
        Family::gauge("ipmi_up", "1 if the BMC's sensors (ipmi) or event log (sel) could be read, by collector.");
    labelled(page, family, "collector", collectors);
}

/// The samples of one metric. Each has its labels and its value.
type Samples = Vec<(Vec<(&'static str, String)>, f64)>;

fn write_gauges(page: &mut Page, family: Family, samples: &Samples) {
    if !samples.is_empty() {
        page.family(family);
    }
    for (labels, value) in samples {
        let labels: Vec<(&str, &str)> = labels.iter().map(|(label, text)| (*label, text.as_str())).collect();
        page.sample(family.name, &labels, value);
    }
}

/// Returns the metric of a sensor's reading, the metric of its state, and the divisor for the reading.
fn families_of(sensor: &Sensor) -> (Family, Family, f64) {
    let fan_state =
        Family::gauge("ipmi_fan_speed_state", "State of a fan sensor: 0 is nominal, 1 warning, 2 critical.");
    match sensor.unit {
        Unit::Celsius => (
            Family::gauge("ipmi_temperature_celsius", "Reading of a BMC temperature sensor."),
            Family::gauge(
                "ipmi_temperature_state",
                "State of a temperature sensor: 0 is nominal, 1 warning, 2 critical.",
            ),
            1.0,
        ),
        Unit::Volts => (
            Family::gauge("ipmi_voltage_volts", "Reading of a BMC voltage sensor."),
            Family::gauge("ipmi_voltage_state", "State of a voltage sensor: 0 is nominal, 1 warning, 2 critical."),
            1.0,
        ),
        Unit::Amperes => (
            Family::gauge("ipmi_current_amperes", "Reading of a BMC current sensor."),
            Family::gauge("ipmi_current_state", "State of a current sensor: 0 is nominal, 1 warning, 2 critical."),
            1.0,
        ),
        Unit::Watts => (
            Family::gauge("ipmi_power_watts", "Reading of a BMC power sensor."),
            Family::gauge("ipmi_power_state", "State of a power sensor: 0 is nominal, 1 warning, 2 critical."),
            1.0,
        ),
        Unit::Rpm => (Family::gauge("ipmi_fan_speed_rpm", "Fan speed in revolutions per minute."), fan_state, 1.0),
        Unit::Percent if sensor.sensor_type == sensor_type::FAN => {
            (Family::gauge("ipmi_fan_speed_ratio", "Fan speed as a fraction of its maximum."), fan_state, 100.0)
        }
        Unit::Percent | Unit::Other => (
            Family::gauge("ipmi_sensor_value", "Reading of any other BMC sensor, by type."),
            Family::gauge("ipmi_sensor_state", "State of any other sensor: 0 is nominal, 1 warning, 2 critical."),
            1.0,
        ),
    }
}

/// Families with their samples, sorted by name.
type Gauges = BTreeMap<&'static str, (Family, Samples)>;

fn samples_of(gauges: &mut Gauges, family: Family) -> &mut Samples {
    &mut gauges.entry(family.name).or_insert_with(|| (family, Samples::new())).1
}

fn write_sensors(page: &mut Page, readings: &[(&Sensor, Reading)]) {
    let mut values = Gauges::new();
    let mut states = Gauges::new();
    let mut problems = Samples::new();
    for (sensor, reading) in readings {
        let (value_family, state_family, divisor) = families_of(sensor);
        let id = ("id", sensor.record_id.to_string());
        let kind = ("type", sensor_type_name(sensor.sensor_type).to_owned());
        let mut labels = vec![id.clone(), ("name", sensor.name.clone())];
        if value_family.name == "ipmi_sensor_value" {
            labels.push(kind.clone());
        }
        if let Some(value) = reading.value {
            samples_of(&mut values, value_family).push((labels.clone(), value / divisor));
        }
        let state = match reading.problem {
            None | Some((_, Severity::Nominal)) => 0.0,
            Some((_, Severity::Warning)) => 1.0,
            Some((_, Severity::Critical)) => 2.0,
        };
        samples_of(&mut states, state_family).push((labels, state));
        if let Some((condition, _)) = reading.problem {
            problems.push((vec![id, ("sensor", sensor.full_name()), kind, ("condition", condition.to_owned())], state));
        }
    }
    for (family, samples) in values.values().chain(states.values()) {
        write_gauges(page, *family, samples);
    }
    let family = Family::gauge(
        "corten_bmc_sensor_problem",
        "State of a BMC sensor that is not nominal. A label describes its condition.",
    );
    write_gauges(page, family, &problems);
}

/// Counts the recent faults by sensor and description. `now` is the time by the BMC's clock.
fn write_events(page: &mut Page, sensors: &[Sensor], records: &[Record], now: u32) {
    let mut counts = BTreeMap::<Vec<(&'static str, String)>, f64>::new();
    let recent = records.iter().rev().filter(|record| record.age(now).is_some_and(|age| age < RECENT_SECONDS));
    for event in recent.filter_map(fault) {
        let severity = if event.severity() == Severity::Critical { "critical" } else { "warning" };
        let labels = vec![
            ("sensor", source(sensors, &event)),
            ("event", event.description()),
            ("severity", severity.to_owned()),
        ];
        if counts.len() < MAX_EVENTS || counts.contains_key(&labels) {
            *counts.entry(labels).or_default() += 1.0;
        }
    }
    let samples: Samples = counts.into_iter().collect();
    let family = Family::gauge(
        "corten_bmc_recent_events",
        "Faults in the BMC's event log from the last 24 hours, by sensor, event and severity.",
    );
    write_gauges(page, family, &samples);
}

fn fault(record: &Record) -> Option<Event> {
    record.event().filter(|event| event.severity() > Severity::Nominal)
}

/// Names the sensor of an event. The firmware and the kernel also log events for sensors that the BMC does not list.
fn source(sensors: &[Sensor], event: &Event) -> String {
    match sensors.iter().find(|sensor| sensor.is_source_of(event)) {
        Some(sensor) => sensor.full_name(),
        None => format!("{} sensor {}", sensor_type_name(event.sensor_type), event.sensor_number),
    }
}

#[cfg(test)]
mod tests {
    use bmc::in_band::Request;

    use super::*;

    const NOW: u32 = 1_800_000_000;

    /// A BMC with one sensor, which says that a power supply has lost its input.
    struct Bmc(Vec<Record>);

    impl Transport for Bmc {
        fn exchange(&mut self, request: Request<'_>) -> Result<Vec<u8>, Error> {
            let mut sensor = vec![0_u8; 31];
            sensor[..14].copy_from_slice(&[9, 0, 0x51, 2, 30, 0x20, 0, 7, 0x0a, 2, 0, 0, 8, 0x6f]);
            sensor.extend(b"\xc3PS2");
            let data: Vec<u8> = match (request.command, request.data) {
                // The repository's revision, a reservation, a part of the sensor's record, and its reading.
                (0x20 | 0x22, _) => vec![1, 0],
                (0x23, &[.., at, count]) => [&[0xff; 2][..], &sensor[usize::from(at)..][..usize::from(count)]].concat(),
                (0x2d, _) => vec![0, 0xc0, 0x09, 0x80],
                // The log's size, its clock, and a record, whose ID is its position.
                (0x40, _) => vec![0x51, self.0.len() as u8, 0, 64, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
                (0x48, _) => NOW.to_le_bytes().to_vec(),
                (0x43, &[_, _, id, ..]) if usize::from(id) < self.0.len() => {
                    let next = if usize::from(id) + 1 == self.0.len() { [0xff; 2] } else { [id + 1, 0] };
                    [&next[..], &self.0[usize::from(id)].0[..]].concat()
                }
                _ => return Ok(vec![0xcb]),
            };
            Ok([vec![0], data].concat())
        }
    }

    fn record(id: u8, age: u32, kind: u8, sensor: u8, offset: u8) -> Record {
        let [a, b, c, d] = (NOW - age).to_le_bytes();
        Record([id, 0, 2, a, b, c, d, 0x20, 0, 4, kind, sensor, 0x6f, offset, 0xff, 0xff])
    }

    fn lines(round: Round) -> Vec<String> {
        round.page.into_text().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn sensors_and_recent_faults_are_named() {
        // The first record is too old, and the second only says that the power supply is present.
        let mut bmc = Bmc(vec![record(0, RECENT_SECONDS, 8, 7, 3), record(1, 90, 8, 7, 0), record(2, 60, 8, 7, 3)]);
        let round = Cache::default().poll(&mut bmc);
        assert!(round.new_events.is_empty());
        let expected = [
            r#"ipmi_sensor_state{id="9",name="PS2",type="Power Supply"} 2"#,
            r#"corten_bmc_sensor_problem{id="9",sensor="PS2",type="Power Supply",condition="Input lost"} 2"#,
            "ipmi_sel_logs_count 3",
            "ipmi_sel_free_space_bytes 64",
            r#"corten_bmc_recent_events{sensor="PS2",event="Input lost",severity="critical"} 1"#,
            r#"ipmi_up{collector="ipmi"} 1"#,
            r#"ipmi_up{collector="sel"} 1"#,
        ];
        assert_eq!(lines(round), expected);
    }

    #[test]
    fn a_new_fault_is_announced_once_and_forgotten_when_the_log_is_cleared() {
        let (mut bmc, mut cache) = (Bmc(Vec::new()), Cache::default());
        cache.poll(&mut bmc);
        bmc.0.push(record(0, 1, 0x0c, 3, 1));
        assert_eq!(cache.poll(&mut bmc).new_events, ["BMC: Memory sensor 3: Uncorrectable memory error"]);
        let round = cache.poll(&mut bmc);
        assert!(round.new_events.is_empty());
        assert!(lines(round).concat().contains("corten_bmc_recent_events"));
        bmc.0.clear();
        assert!(!lines(cache.poll(&mut bmc)).concat().contains("corten_bmc_recent_events"));
    }
}
