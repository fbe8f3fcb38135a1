//! Reads `extraArgs` and the kubelet's `extraConfig`, and holds them against the table of `component_flags`.

use std::collections::BTreeMap;

use component_flags::admission::{PLUGINS, State};
use component_flags::{Component, Error, KUBELET, Verdict};
use serde_json::Value;

use super::MANAGED;
use crate::config::ExtraArgs;
use crate::reader::{Field, Map};

/// Reads the `extraArgs` of a section, and has `check` look at each flag.
pub(super) fn read_args(map: &Map<'_>, check: impl Fn(&str, &[String], &Field<'_>)) -> ExtraArgs {
    let mut flags = ExtraArgs::new();
    let Some(mapping) = map.optional("extraArgs") else { return flags };
    for (name, field) in mapping.map().all() {
        let items = if field.json().is_array() { field.list() } else { vec![field.clone()] };
        let Some(mut values) = items.iter().map(Field::scalar).collect::<Option<Vec<_>>>() else { continue };
        if values.is_empty() {
            values.push(String::new());
        }
        if name.is_empty() || name.starts_with('-') || name.contains(['=', '\n']) {
            field.reject("is not a valid flag name (omit the leading dashes)");
        } else if values.iter().any(|value| value.contains('\n')) {
            field.reject("must be a single line");
        } else {
            check(name, &values, &field);
            flags.insert(name.replace('_', "-"), values);
        }
    }
    flags
}

/// Reads the `extraArgs` of a component. Unless the machine `runs` it, a flag that it would refuse is only a warning.
pub(super) fn extra_args(map: &Map<'_>, component: Component, runs: bool) -> ExtraArgs {
    read_args(map, |name, values, field| match component.judge_flag(name, values) {
        Err(error) if !runs && !matches!(error, Error::Gate(_)) => field.warn(error.to_string()),
        outcome => report(field, outcome),
    })
}

/// Reads the kubelet's `extraArgs`, and warns of labels and taints that a Node cannot register with.
pub(super) fn kubelet_args(map: &Map<'_>) -> ExtraArgs {
    const EFFECTS: [&str; 3] = [":NoSchedule", ":PreferNoSchedule", ":NoExecute"];
    const RESERVED: [&str; 2] = ["node-role.kubernetes.io/", "node-restriction.kubernetes.io/"];
    read_args(map, |name, values, field| {
        report(field, KUBELET.judge_flag(name, values));
        for item in items(values) {
            if name == "register-with-taints" && !EFFECTS.iter().any(|effect| item.ends_with(effect)) {
                field.warn(format!("{item} is not a taint: it must end in {}", EFFECTS.join(" or ")));
            }
            if name == "node-labels" && RESERVED.iter().any(|prefix| item.contains(prefix)) {
                field.warn(format!("a Node cannot register with the label {item}: use `kubectl label`"));
            }
        }
    })
}

fn items(values: &[String]) -> impl Iterator<Item = &str> {
    values.iter().flat_map(|list| list.split(',')).map(str::trim).filter(|item| !item.is_empty())
}

/// Reads the fields of a KubeletConfiguration.
pub(super) fn extra_config(config: &Field<'_>) -> BTreeMap<String, Value> {
    let fields = config.map();
    check_fields(&fields, "");
    if let Some(gates) = fields.optional("featureGates") {
        check_gates(&gates.map());
    }
    fields.all().map(|(name, field)| (name.to_owned(), field.json())).collect()
}

fn check_fields(section: &Map<'_>, prefix: &str) {
    for (name, field) in section.all() {
        let path = format!("{prefix}{name}");
        match KUBELET.judge_field(&path, &field.json()).transpose() {
            Some(outcome) => report(&field, outcome),
            None => check_fields(&field.map(), &format!("{path}.")),
        }
    }
}

fn check_gates(gates: &Map<'_>) {
    for (name, field) in gates.all() {
        if let Some(Err(error)) = field.boolean().map(|value| feature_gates::check(name, value)) {
            field.reject(error.to_string());
        }
    }
}

fn report(field: &Field<'_>, outcome: Result<Verdict, Error>) {
    match outcome {
        Ok(Verdict::Managed(advice)) => field.reject(format!("{MANAGED}: {advice}")),
        Ok(verdict) => verdict.warning().into_iter().for_each(|warning| field.warn(warning)),
        Err(error) => field.reject(error.to_string()),
    }
}

/// Reads an item of `admissionControl`. As upstream, a configuration does not enable its plugin.
pub(super) fn admission_plugin(field: &Field<'_>, flags: &ExtraArgs, runs: bool) -> Value {
    let plugin = field.json();
    let name = plugin["name"].as_str().unwrap_or_default();
    if let Err(error) = component_flags::admission::check_name(name) {
        if runs { field.reject(error.to_string()) } else { field.warn(error.to_string()) }
    }
    let mut enabled = flags.get("enable-admission-plugins").into_iter().flat_map(|values| items(values));
    if PLUGINS.contains(&(name, State::Off)) && !enabled.any(|other| other == name) {
        field.warn(format!("has no effect until the flag enable-admission-plugins names {name}"));
    }
    plugin
}
