//! Decides how a GPU gets the MIG instances that the configuration asks for. Pure.

use std::cmp::Reverse;

use device_api::Node;

/// The state of MIG on one GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    pub mode: Mode,
    pub instances: Vec<Instance>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Unsupported,
    Disabled,
    /// CUDA can use only instances, even if there are none.
    Enabled,
}

/// A GPU instance, which has memory and processors of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    pub id: u32,
    pub profile: String,
    /// Empty if it has no compute instance, and is thus of no use.
    pub nodes: Vec<Node>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    DestroyInstances,
    SetMode(Mode),
    /// Creates an instance of each profile in this order, with one compute instance that fills it.
    Create(Vec<String>),
}

/// Returns the steps from a layout to the wanted profiles. Without any, the GPU is to be whole.
pub fn plan(layout: &Layout, wanted: &[String]) -> Vec<Step> {
    let wanted = largest_first(wanted.iter());
    let is_right = largest_first(layout.instances.iter().map(|instance| &instance.profile)) == wanted
        && layout.instances.iter().all(|instance| !instance.nodes.is_empty());
    let mut steps = Vec::new();
    if !is_right && !layout.instances.is_empty() {
        steps.push(Step::DestroyInstances);
    }
    match (layout.mode, wanted.is_empty()) {
        (Mode::Enabled, true) => steps.push(Step::SetMode(Mode::Disabled)),
        (Mode::Disabled | Mode::Unsupported, false) => steps.push(Step::SetMode(Mode::Enabled)),
        _ => {}
    }
    if !is_right && !wanted.is_empty() {
        steps.push(Step::Create(wanted));
    }
    steps
}

/// A large instance fits in only a few places, which small ones could take. The order is also the same on every boot,
/// and with it the IDs.
fn largest_first<'a>(profiles: impl Iterator<Item = &'a String>) -> Vec<String> {
    let sizes = |profile: &str| -> Vec<u32> {
        profile.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok()).collect()
    };
    let mut profiles: Vec<String> = profiles.cloned().collect();
    profiles.sort_by_cached_key(|profile| Reverse((sizes(profile), profile.clone())));
    profiles
}

#[cfg(test)]
mod tests {
    use super::Mode::{Disabled, Enabled, Unsupported};
    use super::Step::{DestroyInstances, SetMode};
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// A profile with a question mark has no compute instance.
    fn instance((id, profile): (u32, String)) -> Instance {
        let node = Node { path: String::new(), major: 1, minor: id, is_block: false };
        let nodes = if profile.ends_with('?') { Vec::new() } else { vec![node] };
        Instance { id, profile: profile.trim_end_matches('?').to_owned(), nodes }
    }

    #[test]
    fn only_a_difference_leads_to_steps() {
        let create = |profiles| Step::Create(words(profiles));
        for (mode, present, wanted, expected) in [
            (Unsupported, "", "", vec![]),
            (Disabled, "", "", vec![]),
            (Enabled, "1g.5gb 3g.20gb", "3g.20gb 1g.5gb", vec![]),
            (Disabled, "", "1g.5gb 1g.10gb 3g.20gb", vec![SetMode(Enabled), create("3g.20gb 1g.10gb 1g.5gb")]),
            (Enabled, "", "7g.40gb", vec![create("7g.40gb")]),
            (Enabled, "1g.5gb", "1g.5gb 1g.5gb", vec![DestroyInstances, create("1g.5gb 1g.5gb")]),
            (Enabled, "1g.5gb?", "1g.5gb", vec![DestroyInstances, create("1g.5gb")]),
            (Enabled, "1g.5gb", "", vec![DestroyInstances, SetMode(Disabled)]),
            (Enabled, "", "", vec![SetMode(Disabled)]),
        ] {
            let layout = Layout { mode, instances: (1..).zip(words(present)).map(instance).collect() };
            assert_eq!(plan(&layout, &words(wanted)), expected, "{present} to {wanted}");
        }
    }
}
