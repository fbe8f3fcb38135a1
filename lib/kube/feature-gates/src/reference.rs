//! Generates the reference of feature gates from their table.

use generated_docs::Page;

use crate::table::{GATES, State};

fn page() -> Page {
    let mut page = Page::new("feature-gates", "Feature gates", "lib/kube/feature-gates/src/table.rs");
    page.paragraph(
        "Corten implements most Kubernetes features as always on or always off. You can set a feature gate to the state
that this page lists. `cortenctl validate` and `cortenctl apply-config` reject any other state, unknown gates,
`AllAlpha` and `AllBeta`. To set a gate, see [Component flags](../cluster/component-flags.md).",
    );

    page.heading(2, "Gates that you can switch");
    page.paragraph(&names(|state| matches!(state, State::Switchable)));

    page.heading(2, "Unsupported gates");
    page.paragraph("These gates are on in upstream Kubernetes, but off in Corten.");
    let unsupported = GATES.iter().filter_map(|(name, state)| match state {
        State::Unsupported(reason) => Some([format!("`{name}`"), (*reason).to_owned()]),
        _ => None,
    });
    page.table(["Gate", "In Corten"], unsupported);

    page.heading(2, "Gates that are always on");
    page.paragraph(&names(|state| matches!(state, State::On)));

    page.heading(2, "Gates that are always off");
    page.paragraph("These gates are off by default in upstream Kubernetes too.");
    page.paragraph(&names(|state| matches!(state, State::Off)));

    page.heading(2, "Gates without an effect");
    page.paragraph("These gates select between implementations within upstream Kubernetes. Both values are accepted.");
    page.paragraph(&names(|state| matches!(state, State::Internal)));
    page
}

/// Returns a Markdown list of the gates in one state.
fn names(is_listed: fn(&State) -> bool) -> String {
    GATES.iter().filter(|(_, state)| is_listed(state)).map(|(name, _)| format!("- `{name}`\n")).collect()
}

#[test]
fn the_reference_is_current() {
    page().assert_current();
}

#[test]
#[ignore = "rewrites docs/reference/feature-gates.md"]
fn bless_reference() {
    page().write().unwrap();
}
