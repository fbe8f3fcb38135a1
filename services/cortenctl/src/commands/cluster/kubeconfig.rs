//! Merges the credentials of a new cluster into the user's kubeconfig, without disturbing its other entries.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, ensure};
use apimachinery::config_file;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::commands::replace_secret;
use crate::progress;

/// client-go's `clientcmd/api/v1.Config`. The fields that the merge does not touch are preserved in `rest`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Kubeconfig {
    #[serde(flatten)]
    rest: Map<String, Value>,
    clusters: Vec<Value>,
    contexts: Vec<Value>,
    users: Vec<Value>,
}

/// Chooses the file as kubectl does, and fails if the file exists but is not a valid kubeconfig.
pub(super) fn destination(flag: Option<&Path>) -> anyhow::Result<PathBuf> {
    let listed = || std::env::split_paths(&std::env::var_os("KUBECONFIG")?).find(|path| !path.as_os_str().is_empty());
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
    // Keep each long value on the same line as its YAML key, as kubectl does, because scripts rely on that.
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
    let is_kubeconfig = match config.rest.get("kind") {
        Some(kind) => kind == "Config",
        // Without a `kind`, accept a file that lists clusters or has no other fields, such as an empty file.
        None => config.rest.is_empty() || !config.clusters.is_empty(),
    };
    ensure!(is_kubeconfig, "not a kubeconfig");
    Ok(config)
}

impl Kubeconfig {
    /// Adds the only context of `new`, makes it the current context, and returns its name. If the names are taken by a
    /// cluster with another CA, the new entries get a numeric suffix, as with talosctl. The old entries are kept,
    /// because they may be the only credentials for that cluster.
    fn merge(&mut self, new: &Self) -> Option<String> {
        let cluster = new.clusters.first()?;
        let user = new.users.first()?;
        let (cluster_name, user_name) = (cluster["name"].as_str()?, user["name"].as_str()?);
        let mut name = cluster_name.to_owned();
        // The context and the user share one name.
        let mut context = user_name.to_owned();
        let mut suffix = 0;
        while !self.can_use_names(&name, &context, cluster) {
            suffix += 1;
            name = format!("{cluster_name}-{suffix}");
            context = format!("{user_name}-{suffix}");
        }
        // The cluster and context of an earlier run are kept: the user may have set a namespace or another address.
        let kept = self.clusters.iter().find(|existing| existing["name"] == name);
        if let Some(server) = cluster["cluster"]["server"].as_str()
            && kept.is_some_and(|kept| kept["cluster"]["server"] != server)
        {
            let remedy = format!("kubectl config set-cluster {name} --server {server}");
            progress::warn(&format!("the kubeconfig keeps another address for the cluster; `{remedy}` changes it"));
        }
        add_if_absent(&mut self.clusters, json!({"name": name, "cluster": cluster["cluster"]}));
        add_if_absent(&mut self.contexts, json!({"name": context, "context": {"cluster": name, "user": context}}));
        self.users.retain(|existing| existing["name"] != context);
        self.users.push(json!({"name": context, "user": user["user"]}));
        self.rest.insert("apiVersion".to_owned(), "v1".into());
        self.rest.insert("kind".to_owned(), "Config".into());
        self.rest.insert("current-context".to_owned(), context.as_str().into());
        Some(context)
    }

    /// Returns true if `cluster` can be stored under these names without overwriting the entries of a different
    /// cluster. An existing cluster called `name` counts as the same cluster if it has the same CA. If there is no
    /// cluster of that name, `context` must not be in use as the name of a user or a context.
    fn can_use_names(&self, name: &str, context: &str, cluster: &Value) -> bool {
        const CA: &str = "certificate-authority-data";
        match self.clusters.iter().find(|existing| existing["name"] == name) {
            Some(existing) => existing["cluster"][CA] == cluster["cluster"][CA],
            None => self.users.iter().chain(&self.contexts).all(|existing| existing["name"] != context),
        }
    }
}

fn add_if_absent(list: &mut Vec<Value>, entry: Value) {
    if list.iter().all(|existing| existing["name"] != entry["name"]) {
        list.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cluster_with_the_same_name_gets_a_suffix_and_merging_again_adds_nothing() {
        let mut config = parse("").unwrap();
        // Each step has the CA of the issued kubeconfig, the expected context, and the entries in each list afterwards.
        for (ca, context, entries) in [("a", "u@c", 1), ("a", "u@c", 1), ("b", "u@c-1", 2), ("b", "u@c-1", 2)] {
            let cluster = json!({"name": "c", "cluster": {"certificate-authority-data": ca}});
            let issued = json!({"clusters": [cluster], "users": [{"name": "u@c", "user": {"token": ca}}]});
            assert_eq!(config.merge(&parse(&issued.to_string()).unwrap()).unwrap(), context);
            assert_eq!([&config.clusters, &config.contexts, &config.users].map(Vec::len), [entries; 3]);
            // Each token equals its cluster's CA, so this shows that the first cluster's credentials survive.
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
