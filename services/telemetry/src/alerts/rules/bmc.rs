//! The conditions of the alert rules about what the machine's BMC reports. Names, severities and durations are in the
//! table of the parent module.

use telemetry_api::job::MACHINED;

use crate::alerts::facts::{Facts, Finding, Findings, Sample, findings_for};

// The types of sensors, as in the label `type`.
const TEMPERATURES: &[&str] = &["Temperature"];
const FANS: &[&str] = &["Fan", "Cooling Device"];
const POWER: &[&str] = &["Power Supply", "Power Unit"];
/// These sensors keep their state long after what they report, so only their events raise alerts.
const LATCHING: &[&str] = &["Watchdog 2", "OS Critical Stop", "Critical Interrupt", "System Firmware Progress"];

/// The state of a sensor that is critical. A warning is 1.
const CRITICAL: f64 = 2.0;
/// The size in bytes of a record of the event log.
const RECORD_BYTES: f64 = 16.0;

/// Returns a metric, or `None` if the `collector` that provides it has failed to read the BMC.
fn latest(facts: &Facts, collector: &str, name: &str) -> Option<Vec<Sample>> {
    if facts.latest(MACHINED, "ipmi_up")?.iter().any(|up| up.label("collector") == collector && up.value == 0.0) {
        return None;
    }
    facts.latest(MACHINED, name)
}

/// Finds the sensors with a problem that `is_wanted` selects by their type and state.
fn problems(facts: &Facts, is_wanted: impl Fn(&str, f64) -> bool) -> Findings {
    findings_for(latest(facts, "ipmi", "corten_bmc_sensor_problem"), &["id", "sensor"], |problem| {
        let text =
            || format!("The BMC reports a problem with {}: {}.", problem.label("sensor"), problem.label("condition"));
        is_wanted(problem.label("type"), problem.value).then(text)
    })
}

pub fn temperatures(facts: &Facts) -> Findings {
    problems(facts, |kind, _| TEMPERATURES.contains(&kind))
}

pub fn fans(facts: &Facts) -> Findings {
    problems(facts, |kind, _| FANS.contains(&kind))
}

pub fn power_supplies(facts: &Facts) -> Findings {
    problems(facts, |kind, _| POWER.contains(&kind))
}

pub fn other_sensors(facts: &Facts) -> Findings {
    let excluded = [TEMPERATURES, FANS, POWER, LATCHING].concat();
    problems(facts, |kind, state| state >= CRITICAL && !excluded.contains(&kind))
}

pub fn events(facts: &Facts) -> Findings {
    findings_for(latest(facts, "sel", "corten_bmc_recent_events"), &["sensor", "event"], |events| {
        let (sensor, event) = (events.label("sensor"), events.label("event"));
        let text =
            || format!("The BMC has logged an event for {sensor}: {event}. Count in 24 hours: {}.", events.value);
        (events.label("severity") == "critical").then(text)
    })
}

pub fn full_log(facts: &Facts) -> Findings {
    findings_for(latest(facts, "sel", "ipmi_sel_free_space_bytes"), &[], |free| {
        (free.value < RECORD_BYTES).then(|| "The BMC's event log is full, so it may be dropping events.".to_owned())
    })
}

/// Finds a BMC that answers no request. One that only lacks sensors or an event log is not at fault.
pub fn unreachable(facts: &Facts) -> Findings {
    let collectors = facts.latest(MACHINED, "ipmi_up")?;
    if collectors.is_empty() || collectors.iter().any(|up| up.value > 0.0) {
        return Some(Vec::new());
    }
    Some(vec![Finding::new(&[], "The BMC does not answer, so its sensors and its event log are not monitored.")])
}
