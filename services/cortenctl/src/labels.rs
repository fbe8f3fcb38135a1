//! Describes a file to the user by its [`Label`]. Files with secrets, and snapshots, begin with a label that states
//! their purpose, cluster and creation time. Printing it helps the user notice a wrong or outdated file.

use std::path::Path;

use jiff::Timestamp;
use machine_config::{Label, Purpose};

use crate::output::printable;

/// Returns a sentence with the purpose, cluster and age of a file.
pub(crate) fn describe(file: &Path, label: Option<&Label>) -> String {
    let Some(label) = label else { return format!("{} does not name its cluster or its age", file.display()) };
    let (content, before_time) = match label.purpose {
        Purpose::Configuration => ("a machine configuration", "with secrets from"),
        Purpose::Secrets => ("the secrets", "from"),
        Purpose::Rotation => ("the new secrets for a rotation", "from"),
        Purpose::Snapshot => ("a snapshot", "from"),
        Purpose::Recovery => ("the recovery key", "from"),
        Purpose::UpgradeKey => ("a key that signs upgrades", "from"),
    };
    let cluster = match (label.cluster.name.as_str(), label.cluster.authority.as_str()) {
        ("", "") => String::new(),
        ("", authority) => format!(" of the cluster with CA {authority}"),
        (name, "") => format!(" of cluster {name}"),
        (name, authority) => format!(" of cluster {name} (CA {authority})"),
    };
    printable(&format!("{} holds {content}{cluster}, {before_time} {}", file.display(), with_age(&label.created)))
}

/// Prints the label of a file's text, if it has one, and returns it.
pub(crate) fn print_label(file: &Path, text: &str) -> Option<Label> {
    Label::find(text).inspect(|label| eprintln!("{}", describe(file, Some(label))))
}

/// Appends the age to an RFC 3339 time, as in `2026-01-31T12:00:00Z (3 days ago)`.
pub(crate) fn with_age(time: &str) -> String {
    match time.parse::<Timestamp>() {
        Ok(then) => format!("{time} ({})", age(Timestamp::now().duration_since(then).as_mins())),
        Err(_) => time.to_owned(),
    }
}

const MINUTES_PER_DAY: i64 = 24 * 60;
const TWO_DAYS: i64 = 2 * MINUTES_PER_DAY;

fn age(minutes: i64) -> String {
    // A unit is used only for amounts of 2 or more, so the text is always a plural.
    match minutes {
        ..0 => "in the future".to_owned(),
        0..2 => "just now".to_owned(),
        2..120 => format!("{minutes} minutes ago"),
        120..TWO_DAYS => format!("{} hours ago", minutes / 60),
        _ => format!("{} days ago", minutes / MINUTES_PER_DAY),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_age_has_a_fitting_unit() {
        for (minutes, expected) in [
            (-1, "in the future"),
            (1, "just now"),
            (119, "119 minutes ago"),
            (super::TWO_DAYS - 1, "47 hours ago"),
            (super::TWO_DAYS, "2 days ago"),
        ] {
            assert_eq!(super::age(minutes), expected);
        }
    }
}
