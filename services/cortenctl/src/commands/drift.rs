//! Compares the settings under `cluster`, of which each machine has its own copy. Pure.

use std::collections::BTreeSet;

use machine_api::v1::ConfigStatusResponse;

/// Lists the settings in which `own` is not with the majority of those that use them, each with a machine that differs.
pub(super) fn differences(own: &ConfigStatusResponse, all: &[(String, ConfigStatusResponse)]) -> Vec<String> {
    let paths: BTreeSet<&String> = all.iter().flat_map(|(_, status)| status.cluster_settings.keys()).collect();
    let difference = |path: &String| {
        let uses =
            |status: &ConfigStatusResponse| status.is_control_plane || !machine_config::is_for_control_planes(path);
        let users = all.iter().filter(|(_, status)| uses(status));
        let (same, others): (Vec<_>, Vec<_>) =
            users.partition(|(_, status)| status.cluster_settings.get(path) == own.cluster_settings.get(path));
        let (other, _) = others.first().filter(|_| uses(own) && same.len() <= others.len())?;
        Some(format!("{path} differs from {other}"))
    };
    paths.into_iter().filter_map(difference).collect()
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
        let all = [machine("a", true, &["dns", "scheduler"]), machine("b", true, &["dns"]), machine("w", false, &[])];
        let found: Vec<String> = all.iter().map(|(_, own)| differences(own, &all).concat()).collect();
        let expected = ["scheduler differs from b", "scheduler differs from a", "dns differs from a"];
        assert_eq!(found, expected.map(|text| format!("cluster.{text}")));
    }
}
