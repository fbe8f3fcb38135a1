//! Finds the commands of a Markdown page.

/// Languages of fenced blocks that hold no commands.
const NOT_COMMANDS: [&str; 3] = ["yaml", "json", "text"];

/// Returns each heading that has commands below it, with those commands: its indented and its fenced blocks.
/// A `console` block loses its prompts, and must not show any output.
pub fn sections(page: &str) -> Vec<(&str, String)> {
    let mut sections = vec![("", String::new())];
    let mut fence = None;
    for line in page.lines() {
        let command = match (fence, line.trim_start().strip_prefix("```")) {
            (None, Some(language)) => {
                fence = Some(language);
                None
            }
            (Some(_), Some(_)) => {
                fence = None;
                None
            }
            (Some("console"), None) => Some(line.strip_prefix("$ ").unwrap_or(line)),
            (Some(language), None) => (!NOT_COMMANDS.contains(&language)).then_some(line),
            (None, None) if line.starts_with('#') => {
                sections.push((line.trim_start_matches(['#', ' ']), String::new()));
                None
            }
            (None, None) => line.strip_prefix("    ").or(line.strip_prefix('\t')),
        };
        if let (Some(command), Some((_, script))) = (command, sections.last_mut()) {
            script.extend([command, "\n"]);
        }
    }
    sections.retain(|(_, script)| !script.is_empty());
    sections
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_blocks_but_data_are_commands() {
        let page = "    a\n# One\n\n    b \\\n      c\n\ntext\n```sh\n# d\n```\n\
                    ## Data\n```yaml\n    e: 1\n```\n### Two\n  ```\nf\n  ```\n```console\n$ g \\\n  h\n```\n";
        let want = [("", "a\n"), ("One", "b \\\n  c\n# d\n"), ("Two", "f\ng \\\n  h\n")];
        assert_eq!(super::sections(page), want.map(|(heading, script)| (heading, script.to_owned())));
    }
}
