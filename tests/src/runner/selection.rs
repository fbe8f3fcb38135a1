//! Chooses tests as libtest does, except that a whole name means that test alone: `upgrade` is not `upgrade_cuts` too.

use anyhow::{Result, ensure};

#[derive(Debug, Default, clap::Args)]
pub struct Selection {
    /// Names of tests, or parts of names; by default all tests that are not ignored.
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Leave out the tests that this filter selects; may be repeated.
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Select only ignored tests, which otherwise run only by their whole name.
    #[arg(long, conflicts_with = "include_ignored")]
    ignored: bool,
    /// Select ignored tests too.
    #[arg(long)]
    include_ignored: bool,
    /// List the selected tests instead of running them.
    #[arg(long)]
    pub list: bool,
}

impl Selection {
    /// Whether the command line has the whole name of this test.
    pub fn names(&self, name: &str) -> bool {
        self.filters.iter().any(|filter| filter == name)
    }

    /// Returns the selected ones of `all`, in their order there.
    ///
    /// # Errors
    /// A filter matches no test.
    pub fn choose<'a, T>(&self, all: &'a [T], name: fn(&T) -> &str, ignored: &[&str]) -> Result<Vec<&'a T>> {
        let known: Vec<&str> = all.iter().map(name).collect();
        let matches =
            |filter: &str, name: &str| if known.contains(&filter) { name == filter } else { name.contains(filter) };
        for filter in self.filters.iter().chain(&self.skip) {
            let is_known = known.iter().any(|name| matches(filter, name));
            ensure!(is_known, "no test matches {filter:?}; there are: {}", known.join(", "));
        }
        let is_chosen = |name: &str| {
            let any = |filters: &[String]| filters.iter().any(|filter| matches(filter, name));
            let is_wanted = self.names(name) || self.include_ignored || self.ignored == ignored.contains(&name);
            is_wanted && (self.filters.is_empty() || any(&self.filters)) && !any(&self.skip)
        };
        Ok(all.iter().filter(|test| is_chosen(name(test))).collect())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn chosen(words: &str) -> Result<String> {
        let command = Selection::augment_args(clap::Command::new("e2e").no_binary_name(true));
        let selection = Selection::from_arg_matches(&command.try_get_matches_from(words.split_whitespace())?)?;
        let all = ["dns", "upgrade", "upgrade_cuts", "upgrade_long"].map(str::to_owned);
        let chosen = selection.choose(&all, String::as_str, &["upgrade_long"])?;
        Ok(chosen.into_iter().cloned().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn filters_are_names_or_parts_of_names() {
        for (words, expected) in [
            ("", "dns upgrade upgrade_cuts"),
            ("upgrade dns", "dns upgrade"),
            ("upg", "upgrade upgrade_cuts"),
            ("upgrade_long", "upgrade_long"),
            ("--skip upgrade", "dns upgrade_cuts"),
            ("--ignored", "upgrade_long"),
            ("--include-ignored upg --skip cuts", "upgrade upgrade_long"),
        ] {
            assert_eq!(chosen(words).unwrap(), expected, "{words}");
        }
        for words in ["dns typo", "--skip typo"] {
            assert!(chosen(words).unwrap_err().to_string().contains("typo"));
        }
    }
}
