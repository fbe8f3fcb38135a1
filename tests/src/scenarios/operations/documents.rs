//! Runs every `sh` block of the user documentation, page by page.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use qemu::kubectl::output;

use crate::context::Context;
use crate::support::documents;

/// The public image that the pages use, and its offline replacement.
pub const IMAGE: (&str, &str) = ("image=nginx", "image=corten.local/test-web:v1");
const IMAGE_FIELD: (&str, &str) = ("image: nginx", "image: corten.local/test-web:v1");

pub fn run(context: &Context) -> Result<()> {
    let guides = documents::pages()?.into_iter().map(|page| documents::directory().join(page));
    for page in std::iter::once(image::workspace_root().join("README.md")).chain(guides) {
        let text = fs::read_to_string(&page).with_context(|| page.display().to_string())?;
        let script = commands(&text);
        if !script.is_empty() {
            let script = script.replace(IMAGE.0, IMAGE.1).replace(IMAGE_FIELD.0, IMAGE_FIELD.1);
            shell(context, &script).with_context(|| page.display().to_string())?;
        }
    }
    Ok(())
}

/// Runs the `console` block of a page in `docs/` that contains `word`: one that would spoil a shared cluster.
pub fn follow_recipe(context: &Context, page: &str, word: &str) -> Result<()> {
    let text = fs::read_to_string(documents::directory().join(page))?;
    let block = text.split("```").filter_map(|part| part.strip_prefix("console")).find(|block| block.contains(word));
    shell(context, &block.with_context(|| format!("{page} has no recipe with {word}"))?.replace("\n$ ", "\n"))
}

/// Concatenates the page's `sh` blocks.
fn commands(page: &str) -> String {
    let mut script = String::new();
    let mut inside = false;
    for line in page.lines() {
        match (inside, line) {
            (false, "```sh") => inside = true,
            (true, "```") => inside = false,
            (true, line) => script.extend([line, "\n"]),
            (false, _) => {}
        }
    }
    script
}

/// Runs a script as the cluster administrator in an empty directory, stopping at the first failure.
fn shell(context: &Context, script: &str) -> Result<()> {
    let cluster = &context.cluster;
    let folder = cluster.folder.join("documents");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder)?;
    let program = context.artifacts.cortenctl();
    let programs = program.parent().context("cortenctl has no folder")?.display().to_string();
    let path = std::env::var("PATH").unwrap_or_default();
    let address = context.cortenctl(&["version"])?;
    let address = address.lines().nth(2).and_then(|line| line.split_whitespace().next()).context("no machine")?;
    let said = output(
        Command::new("bash")
            .args(["-euxo", "pipefail", "-c", script])
            .current_dir(&folder)
            .env("PATH", format!("{programs}:{path}"))
            .env("KUBECONFIG", cluster.kubeconfig())
            .env("CORTENCONFIG", cluster.machine_credentials())
            .env("ADDRESS", address),
    )?;
    ensure!(!said.is_empty(), "the commands print nothing");
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_marked_blocks_are_commands() {
        let page = "# Page\n\n    shown\n\n```sh\nfirst\n```\n\n```yaml\na: 1\n```\n\n```sh\nsecond\n```\n";
        assert_eq!(super::commands(page), "first\nsecond\n");
    }
}
