//! Makes `--help` list the commands in groups, like `kubectl --help`. This needs a custom template, because clap
//! supports headings only for flags. This module also formats the examples of commands.

use clap::Subcommand as _;

/// Each heading with the names of its commands.
pub(crate) const GROUPS: &[(&str, &[&str])] = &[
    ("Setup", &["cluster", "gen", "install", "bootstrap", "kubeconfig"]),
    ("Configuration", &["apply-config", "patch", "get", "validate"]),
    ("Status", &["dashboard", "top", "health", "alerts", "version", "events", "services"]),
    ("Hardware", &["machines", "disks", "mounts", "memory", "links", "describe", "time"]),
    ("Troubleshooting", &["logs", "dmesg", "processes", "netstat", "bgp", "pcap", "boot-report", "boots", "support"]),
    ("Maintenance", &["upgrade", "check-upgrade", "rollback", "reboot", "shutdown", "reset", "remove-worker"]),
    ("Data", &["volumes", "images", "store"]),
    ("Security", &["credentials", "token", "rotate-ca", "renew-ca", "unlock"]),
    ("Other", &["check-ingress", "completion"]),
];

/// Returns clap's template for the top page of the help.
pub(crate) fn template() -> String {
    let all = commands();
    let width = all.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!("\n{heading} Commands:\n");
        for name in *names {
            let about = all.find_subcommand(name).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            text += &format!("  {name:width$}  {about}\n");
        }
    }
    text + "\nOptions:\n{options}"
}

/// Returns the section of a command's help that shows these command lines, which are given without `cortenctl`.
pub(crate) fn examples(lines: &[&str]) -> String {
    lines.iter().fold("Examples:".to_owned(), |text, line| format!("{text}\n  cortenctl {line}"))
}

fn commands() -> clap::Command {
    crate::Command::augment_subcommands(clap::Command::new("cortenctl"))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let all = commands();
        let mut offered: Vec<&str> = all.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        offered.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, offered);
        let help = crate::Cli::command().render_help().to_string();
        assert!(help.contains("\nStatus Commands:\n  dashboard ") && help.contains("--nodes"), "{help}");
    }

    #[test]
    fn everything_is_described_and_the_examples_parse() {
        let mut pending = vec![crate::Cli::command()];
        while let Some(command) = pending.pop() {
            let name = command.get_name();
            assert!(command.get_about().is_some(), "{name} has no description");
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{} of {name} has no description", argument.get_id());
            }
            let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for example in examples.lines().skip(1) {
                // Every second part is in quotes, and is one word.
                let parts = example.split('\'').enumerate();
                let words = parts.flat_map(
                    |(index, part)| if index % 2 == 1 { vec![part] } else { part.split_whitespace().collect() },
                );
                assert_eq!(crate::Cli::try_parse_from(words).err().map(|error| error.to_string()), None, "{example}");
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }
}
