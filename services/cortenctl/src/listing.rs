//! Prints one table with the rows of several machines. The first column, NODE, names the machine of each row.

use crate::Global;
use crate::connect::Client;
use crate::machines::{Machines, Results};
use crate::output::{self, Output, Rows};

/// Prints the rows of all target machines.
pub(crate) async fn print(
    global: &Global,
    output: Output,
    heading: &[&str],
    rows: impl AsyncFn(Client) -> anyhow::Result<Rows>,
) -> anyhow::Result<()> {
    show(output, heading, Machines::find(global).await?.run_concurrently(async |_, client| rows(client).await).await)
}

/// Prints the rows of the machines that answered, if any did, and returns an error that lists the others.
pub(crate) fn show(output: Output, heading: &[&str], results: Results<Rows>) -> anyhow::Result<()> {
    let (answers, outcome) = results.split();
    if !answers.is_empty() {
        let mut table = Rows::new();
        for (node, rows) in answers {
            table.extend(rows.into_iter().map(|row| of_node(&node, row)));
        }
        output::print(output, &with_node(heading), &table)?;
    }
    outcome
}

/// Puts the NODE column in front of a heading.
pub(crate) fn with_node<'a>(heading: &[&'a str]) -> Vec<&'a str> {
    [&["NODE"], heading].concat()
}

/// Puts the cell of the NODE column in front of a row.
pub(crate) fn of_node(node: &str, mut row: Vec<String>) -> Vec<String> {
    row.insert(0, node.to_owned());
    row
}
