//! Merges a new cluster into the user's kubeconfig.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, ensure};
use apimachinery::config_file;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::commands::replace_secret;

/// client-go's `clientcmd/api/v1.Config`, with all that is not merged left as it is.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Kubeconfig {
    #[serde(flatten)]
    rest: Map<String, Value>,
    clusters: Vec<Value>,
    contexts: Vec<Value>,
    users: Vec<Value>,
}

/// Chooses the file, and checks that it can be merged into.
pub(super) fn destination(flag: Option<&Path>) -> anyhow::Result<PathBuf> {
    let listed = || std::env::split_paths(&std::env::var_os("KUBECONFIG")?).find(|it| !it.as_os_str().is_empty());
    let default = || Some(std::env::home_dir()?.join(".kube").join("config"));
    let file = flag.map(Path::to_owned).or_else(listed).or_else(default).context("name a file with --kubeconfig")?;
    read(&file).with_context(|| file.display().to_string())?;
    Ok(file)
}

/// Merges a kubeconfig that a machine has issued, and returns the name of its context.
pub(super) fn merge_into(file: &Path, issued: &[u8]) -> anyhow::Result<String> {
    let name = || file.display().to_string();
    let mut config = read(file).with_context(name)?;
    let context = config.merge(&parse(str::from_utf8(issued)?)?).context("the machine's kubeconfig is incomplete")?;
    // Scripts expect a certificate on the line of its key, where kubectl writes it.
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    let text = serde_saphyr::to_string_with_options(&serde_json::to_value(config)?, options)?;
    replace_secret(file, &text).with_context(name)?;
    Ok(context)
}

fn read(file: &Path) -> anyhow::Result<Kubeconfig> {
    if file.try_exists()? { parse(&std::fs::read_to_string(file)?) } else { Ok(Kubeconfig::default()) }
}

fn parse(text: &str) -> anyhow::Result<Kubeconfig> {
    let config: Option<Kubeconfig> = config_file::parse_lenient(text).map_err(Error::msg)?;
    let config = config.unwrap_or_default();
    let lacks_kind = config.rest.is_empty() || !config.clusters.is_empty();
    ensure!(config.rest.get("kind").map_or(lacks_kind, |kind| kind == "Config"), "not a kubeconfig");
    Ok(config)
}

impl Kubeconfig {
    /// Adds the one context of `new`, and makes it the current one. If its names belong to a cluster with another CA,
    /// they get a number, as with talosctl: those entries may be the only way into that cluster.
    fn merge(&mut self, new: &Self) -> Option<String> {
        let cluster = new.clusters.first()?;
        let user = new.users.first()?;
        let names = [cluster["name"].as_str()?, user["name"].as_str()?];
        let authority = |entry: &Value| entry["cluster"]["certificate-authority-data"].clone();
        let are_usable = |[name, context]: &[String; 2]| match self.clusters.iter().find(|it| it["name"] == *name) {
            Some(namesake) => authority(namesake) == authority(cluster),
            None => self.users.iter().chain(&self.contexts).all(|it| it["name"] != *context),
        };
        let suffixes = std::iter::once(String::new()).chain((1..).map(|number| format!("-{number}")));
        let [name, context] = suffixes.map(|suffix| names.map(|it| format!("{it}{suffix}"))).find(are_usable)?;
        // In the entries of an earlier run, the user may have set a namespace or another address since.
        add(&mut self.clusters, json!({"name": name, "cluster": cluster["cluster"]}));
        add(&mut self.contexts, json!({"name": context, "context": {"cluster": name, "user": context}}));
        self.users.retain(|it| it["name"] != context);
        self.users.push(json!({"name": context, "user": user["user"]}));
        let header = [("apiVersion", "v1"), ("kind", "Config"), ("current-context", context.as_str())];
        self.rest.extend(header.map(|(field, value)| (field.to_owned(), Value::from(value))));
        Some(context)
    }
}

fn add(list: &mut Vec<Value>, entry: Value) {
    if list.iter().all(|it| it["name"] != entry["name"]) {
        list.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namesake_is_kept_and_a_repetition_adds_nothing() {
        let mut config = parse("").unwrap();
        for (ca, context, entries) in [("a", "u@c", 1), ("a", "u@c", 1), ("b", "u@c-1", 2), ("b", "u@c-1", 2)] {
            let cluster = json!({"name": "c", "cluster": {"certificate-authority-data": ca}});
            let issued = json!({"clusters": [cluster], "users": [{"name": "u@c", "user": {"token": ca}}]});
            assert_eq!(config.merge(&parse(&issued.to_string()).unwrap()).unwrap(), context);
            assert_eq!([&config.clusters, &config.contexts, &config.users].map(Vec::len), [entries; 3]);
            assert_eq!(config.users[0]["user"]["token"], "a");
        }
    }

    #[test]
    fn other_files_are_refused() {
        assert!(parse("kind: Config\nclusters: null").is_ok());
        for text in ["kind: Pod", "machine: {}", "contexts: {a: {}}", "text"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
