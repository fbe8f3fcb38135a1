//! Detects configuration drift for `cortenctl health`. Each machine has its own copy of the settings under `cluster`,
//! and the copies should be equal. This module does no I/O.

use std::collections::BTreeSet;

use machine_api::v1::ConfigStatusResponse;

/// Compares one machine's settings, `own`, with those of `all` machines, including itself. Reports each setting whose
/// value in `own` is shared by at most half of the machines, with the name of a machine that disagrees. Workers are
/// left out of the comparison of settings that only control planes use.
pub(super) fn differences(own: &ConfigStatusResponse, all: &[(String, ConfigStatusResponse)]) -> Vec<String> {
    let paths: BTreeSet<&String> = all.iter().flat_map(|(_, status)| status.cluster_settings.keys()).collect();
    let mut found = Vec::new();
    for path in paths {
        let uses_setting =
            |status: &ConfigStatusResponse| status.is_control_plane || !machine_config::is_for_control_planes(path);
        if !uses_setting(own) {
            continue;
        }
        let users = all.iter().filter(|(_, status)| uses_setting(status));
        let (agreeing, disagreeing): (Vec<_>, Vec<_>) =
            users.partition(|(_, status)| status.cluster_settings.get(path) == own.cluster_settings.get(path));
        if agreeing.len() <= disagreeing.len()
            && let Some((other, _)) = disagreeing.first()
        {
            found.push(format!("{path} differs from {other}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_is_reported_and_both_sides_of_a_tie() {
        let machine = |name: &str, is_control_plane, paths: &[&str]| {
            let cluster_settings = paths.iter().map(|path| (format!("cluster.{path}"), String::new())).collect();
            (name.to_owned(), ConfigStatusResponse { is_control_plane, cluster_settings, ..Default::default() })
        };
        // The control planes `a` and `b` tie on `scheduler`, which workers do not use. The worker `w` lacks `dns`.
        let all = [machine("a", true, &["dns", "scheduler"]), machine("b", true, &["dns"]), machine("w", false, &[])];
        let found: Vec<String> = all.iter().map(|(_, own)| differences(own, &all).concat()).collect();
        let expected = ["scheduler differs from b", "scheduler differs from a", "dns differs from a"];
        assert_eq!(found, expected.map(|text| format!("cluster.{text}")));
    }
}
