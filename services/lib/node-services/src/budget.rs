//! The administrator's way to raise what one namespace may cost each node. `docs/budgets.md` lists the budgets.

/// The label of a Namespace whose value multiplies its budgets.
pub const LABEL: &str = "corten.dev/budget-factor";
/// The reason of the Events about objects that are set aside.
pub const REASON: &str = "OverBudget";

/// Reads the value of [`LABEL`]: a whole number from 1 to 65535.
pub fn parse(label: &str) -> Option<usize> {
    label.parse::<u16>().ok().filter(|factor| *factor > 0).map(usize::from)
}

/// Returns the factor of a namespace with this value of [`LABEL`].
pub fn factor(label: Option<&str>) -> usize {
    label.and_then(parse).unwrap_or(1)
}

/// Says that some things, named in the plural, are too much.
pub fn exceeded(things: &str) -> String {
    format!(
        "the {things} of this namespace exceed its budget on the nodes, which an administrator can multiply with the \
         label {LABEL} of the Namespace"
    )
}
