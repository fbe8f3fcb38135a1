//! Generates the reference of `cortenctl` from the definitions that also make its `--help`.

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory as _};
use generated_docs::Page;

use crate::{Cli, help};

fn page() -> Page {
    let mut page = Page::new("cortenctl", "cortenctl", "the help texts in services/cortenctl/src/");
    page.paragraph(
        "`cortenctl` is the command-line tool that manages machines through the [machine API](machine-api.md). This page
has the same content as `cortenctl COMMAND --help`.",
    );
    let mut root = Cli::command();
    root.build();
    let groups = help::GROUPS.iter().map(|(heading, names)| {
        let links = names.iter().map(|name| format!("[`{name}`](#cortenctl-{name})"));
        [(*heading).to_owned(), Vec::from_iter(links).join(", ")]
    });
    page.table(["Group", "Commands"], groups);

    page.heading(2, "Global options");
    page.table(["Option", "Description"], root.get_arguments().filter(|arg| !arg.is_hide_set()).map(argument_row));
    for name in help::GROUPS.iter().flat_map(|(_, names)| *names) {
        describe(&mut page, root.find_subcommand_mut(name).unwrap(), 2);
    }
    page
}

/// Adds a section for a command, and one for each of its subcommands.
fn describe(page: &mut Page, command: &mut Command, level: usize) {
    page.heading(level, command.get_bin_name().unwrap());
    page.paragraph(&sentence(command.get_long_about().or(command.get_about())));
    page.code("text", &command.render_usage().to_string());
    let is_own = |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
    page.table(["Argument or option", "Description"], command.get_arguments().filter(is_own).map(argument_row));
    if let Some(examples) = command.get_after_long_help().or(command.get_after_help()) {
        page.code("text", &examples.to_string());
    }
    let is_listed = |subcommand: &&mut Command| !subcommand.is_hide_set() && subcommand.get_name() != "help";
    for subcommand in command.get_subcommands_mut().filter(is_listed) {
        describe(page, subcommand, 3);
    }
}

fn argument_row(arg: &Arg) -> [String; 2] {
    let short = arg.get_short().map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    let mut description = sentence(arg.get_long_help().or(arg.get_help()));
    assert!(!description.is_empty(), "{arg} has no description");
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        if !values.is_empty() {
            let names = Vec::from_iter(values.iter().map(|value| value.get_name()));
            description += &format!(" One of `{}`.", names.join("`, `"));
        }
        let defaults = Vec::from_iter(arg.get_default_values().iter().map(|value| value.to_string_lossy()));
        if !defaults.is_empty() {
            description += &format!(" The default is `{}`.", defaults.join(","));
        }
    }
    [format!("{short}`{arg}`"), description]
}

/// Returns a help text with the periods that `--help` leaves out after a summary.
fn sentence(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    let paragraphs = text.split_terminator("\n\n").map(|part| format!("{}.", part.trim_end().trim_end_matches('.')));
    Vec::from_iter(paragraphs).join("\n\n")
}

#[test]
fn the_reference_is_current() {
    page().assert_current();
}

#[test]
#[ignore = "rewrites docs/reference/cortenctl.md"]
fn bless_reference() {
    page().write().unwrap();
}
