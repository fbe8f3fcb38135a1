//! The conditions of the alert rules about the hardware that the kernel monitors: temperatures, fans, memory, PCI
//! Express links, software RAID and bonds. Names, severities and durations are in the table of the parent module.

use std::collections::BTreeMap;

use telemetry_api::alerts::MIRROR_ARRAYS;
use telemetry_api::job::{MACHINED, NODE};

use crate::alerts::facts::{Facts, Finding, Findings, Sample, findings_for};

/// The number of minutes over which errors are counted.
const WINDOW: i64 = 60;
/// The number of corrected errors in [`WINDOW`] from which an alert fires. Healthy hardware has one now and then.
const MANY_ERRORS: f64 = 10.0;
/// An alert fires this many degrees below a sensor's critical temperature. A processor throttles itself so that it does
/// not exceed that temperature.
const MARGIN: f64 = 5.0;
/// A critical temperature below this one is a register that the firmware has not set.
const LOWEST_LIMIT: f64 = 40.0;

/// Finds the sample that has the same values as `sample` in the labels `on`.
fn matching<'a>(samples: &'a [Sample], sample: &Sample, on: &[&str]) -> Option<&'a Sample> {
    samples.iter().find(|other| on.iter().all(|label| other.label(label) == sample.label(label)))
}

/// Reports only the hottest sensor of each chip, since a processor has one for every core.
pub fn temperatures(facts: &Facts) -> Findings {
    const SENSOR: &[&str] = &["chip", "sensor"];
    let limits = facts.latest(NODE, "node_hwmon_temp_crit_celsius")?;
    let labels = facts.latest(NODE, "node_hwmon_sensor_label")?;
    let mut readings = facts.latest(NODE, "node_hwmon_temp_celsius")?;
    readings.sort_by(|a, b| a.value.total_cmp(&b.value));
    let mut by_chip = BTreeMap::new();
    for reading in &readings {
        let Some(limit) = matching(&limits, reading, SENSOR).map(|limit| limit.value) else { continue };
        if limit >= LOWEST_LIMIT && reading.value >= limit - MARGIN {
            let sensor = matching(&labels, reading, SENSOR).map_or(reading.label("sensor"), |it| it.label("label"));
            let (chip, degrees) = (reading.label("chip"), reading.value);
            let text = format!("{sensor} of {chip} is at {degrees:.0} °C. Its critical temperature is {limit:.0} °C.");
            by_chip.insert(chip, reading.finding(&["chip"], text));
        }
    }
    Some(by_chip.into_values().collect())
}

pub fn fans(facts: &Facts) -> Findings {
    const SENSOR: &[&str] = &["chip", "sensor"];
    let (minimums, faults) =
        (facts.latest(NODE, "node_hwmon_fan_min_rpm")?, facts.latest(NODE, "node_hwmon_fan_fault")?);
    findings_for(facts.latest(NODE, "node_hwmon_fan_rpm"), SENSOR, |fan| {
        // Some fans stop on purpose when their device is cool, and still report a minimum.
        let is_slow = matching(&minimums, fan, SENSOR).is_some_and(|low| fan.value > 0.0 && fan.value < low.value);
        let has_fault = matching(&faults, fan, SENSOR).is_some_and(|fault| fault.value > 0.0);
        let (sensor, chip) = (fan.label("sensor"), fan.label("chip"));
        let text = || format!("The fan {sensor} of {chip} is faulty or too slow, at {} rpm.", fan.value);
        (is_slow || has_fault).then(text)
    })
}

pub fn corrected_memory_errors(facts: &Facts) -> Findings {
    let modules = facts.increase(NODE, "corten_memory_module_correctable_errors_total", WINDOW)?;
    findings_for(facts.increase(NODE, "node_edac_correctable_errors_total", WINDOW), &["controller"], |errors| {
        let text =
            || format!("{} errors were corrected in {} in the last hour.", errors.value, place(errors, &modules));
        (errors.value >= MANY_ERRORS).then(text)
    })
}

pub fn uncorrected_memory_errors(facts: &Facts) -> Findings {
    let modules = facts.latest(NODE, "corten_memory_module_uncorrectable_errors_total")?;
    findings_for(facts.latest(NODE, "node_edac_uncorrectable_errors_total"), &["controller"], |errors| {
        let text = || format!("Data was lost in {}. Errors since boot: {}.", place(errors, &modules), errors.value);
        (errors.value > 0.0).then(text)
    })
}

/// Names the modules of a memory controller that have errors, or the controller if its driver cannot tell.
fn place(controller: &Sample, modules: &[Sample]) -> String {
    let number = controller.label("controller");
    let faulty = modules.iter().filter(|module| module.label("controller") == number && module.value > 0.0);
    let labels: Vec<&str> = faulty.map(|module| module.label("label")).collect();
    if labels.is_empty() {
        return format!("the memory of controller {number}");
    }
    format!("the memory module {}", labels.join(" and "))
}

pub fn retired_pages(facts: &Facts) -> Findings {
    findings_for(facts.latest(NODE, "node_memory_HardwareCorrupted_bytes"), &[], |bytes| {
        (bytes.value > 0.0)
            .then(|| format!("The kernel has stopped using {} KiB of faulty memory.", bytes.value / 1024.0))
    })
}

pub fn machine_checks(facts: &Facts) -> Findings {
    findings_for(facts.increase(MACHINED, "corten_machine_checks_total", WINDOW), &[], |checks| {
        let text = "A CPU has reported a hardware error (machine check) in the last hour.";
        (checks.value > 0.0).then(|| text.to_owned())
    })
}

pub fn corrected_pcie_errors(facts: &Facts) -> Findings {
    findings_for(facts.increase(NODE, "corten_pcie_correctable_errors_total", WINDOW), &["device"], |errors| {
        let text = || format!("{} has had {} correctable errors in the last hour.", pcie_device(errors), errors.value);
        (errors.value >= MANY_ERRORS).then(text)
    })
}

/// Finds fatal errors since boot, and recent non-fatal ones. Probing a device at boot can cause the latter.
pub fn uncorrected_pcie_errors(facts: &Facts) -> Findings {
    let fatal = facts.latest(NODE, "corten_pcie_fatal_errors_total")?;
    let nonfatal = facts.increase(NODE, "corten_pcie_nonfatal_errors_total", WINDOW)?;
    findings_for(Some([fatal, nonfatal].concat()), &["device"], |errors| {
        (errors.value > 0.0).then(|| format!("{} has had an uncorrectable error.", pcie_device(errors)))
    })
}

fn pcie_device(sample: &Sample) -> String {
    match (sample.label("device"), sample.label("driver")) {
        (address, "") => format!("The PCIe device {address}"),
        (address, "pcieport") => format!("The PCIe port {address}"),
        (address, driver) => format!("The PCIe device {address} ({driver})"),
    }
}

/// Returns a metric of the software RAID arrays, without Corten's mirrors, which have an alert and a remedy of
/// their own.
fn of_other_arrays(facts: &Facts, name: &str) -> Option<Vec<Sample>> {
    let mut samples = facts.latest(NODE, name)?;
    let number = |sample: &Sample| sample.label("device").strip_prefix("md")?.parse::<u32>().ok();
    samples.retain(|sample| number(sample).is_none_or(|number| !MIRROR_ARRAYS.contains(&number)));
    Some(samples)
}

pub fn degraded_arrays(facts: &Facts) -> Findings {
    let mut active = facts.latest(NODE, "node_md_disks")?;
    active.retain(|disks| disks.label("state") == "active");
    findings_for(of_other_arrays(facts, "node_md_disks_required"), &["device"], |required| {
        let (array, count) = (required.label("device"), matching(&active, required, &["device"])?.value);
        (count < required.value).then(|| format!("The RAID array {array} has {count} of its {} disks.", required.value))
    })
}

pub fn failed_array_members(facts: &Facts) -> Findings {
    findings_for(of_other_arrays(facts, "corten_md_member_failed"), &["device", "member"], |state| {
        let text = || format!("{} has failed in the RAID array {}.", state.label("member"), state.label("device"));
        (state.value > 0.0).then(text)
    })
}

pub fn degraded_bonds(facts: &Facts) -> Findings {
    bonds(facts, "corten_bonding_member_up", "has no link on")
}

pub fn bonds_without_partner(facts: &Facts) -> Findings {
    bonds(facts, "corten_bonding_member_lacp_partner", "gets no LACP packets on")
}

/// Returns a finding for each bond that has members for which `metric` is 0.
fn bonds(facts: &Facts, metric: &str, problem: &str) -> Findings {
    let members = facts.latest(NODE, metric)?;
    let mut by_bond = BTreeMap::<&str, Vec<&str>>::new();
    for member in members.iter().filter(|member| member.value == 0.0) {
        by_bond.entry(member.label("master")).or_default().push(member.label("device"));
    }
    let mut findings = Vec::new();
    for (bond, mut links) in by_bond {
        links.sort_unstable();
        findings.push(Finding::new(&[("master", bond)], format!("The bond {bond} {problem} {}.", links.join(" and "))));
    }
    Some(findings)
}
