//! The charts, manifests and image archives of a program, from the directory that `--software` names.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Error, Result, ensure};
use apimachinery::config_file::parse_lenient;
use qemu::kubectl::output;
use serde::Deserialize;
use serde_json::Value;

use super::lab;
use crate::api::helm::HELM;
use crate::context::Context;
use crate::runner;
use crate::support::packages;

/// How long the pods of a chart may take to become ready on emulated machines.
pub const INSTALL_TIMEOUT: &str = "--timeout=30m";

pub struct Software {
    directory: PathBuf,
    helm: PathBuf,
}

/// A Helm release.
pub struct Release<'a> {
    /// The name of the chart, which is also that of the release and of its file in `values/`.
    pub chart: &'a str,
    pub namespace: &'a str,
}

/// An entry of a file `values/CHART-patches.yaml`.
#[derive(Deserialize)]
struct Patch {
    /// The arguments with which `kubectl get` finds the object.
    target: String,
    patch: Value,
}

impl Software {
    /// Opens the subdirectory of a scenario.
    pub fn open(scenario: &str) -> Result<Software> {
        let root = runner::options().software.as_ref().context("this scenario needs --software DIRECTORY")?;
        let directory = root.join(scenario);
        ensure!(directory.is_dir(), "--software: {} is not a directory", directory.display());
        let helm =
            packages::programs(&[HELM])?.context("this scenario needs micromamba, to install Helm")?.join("helm");
        Ok(Software { directory, helm })
    }

    /// Returns the files whose names begin and end like this, of which there must be at least one.
    fn files(&self, prefix: &str, suffix: &str) -> Result<Vec<PathBuf>> {
        let names = fs::read_dir(&self.directory)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let matching = names.filter(|name| name.starts_with(prefix) && name.ends_with(suffix));
        let files: Vec<PathBuf> = matching.map(|name| self.directory.join(name)).collect();
        ensure!(!files.is_empty(), "--software: {} has no file {prefix}*{suffix}", self.directory.display());
        Ok(files)
    }

    pub fn import_images(&self, context: &Context) -> Result<()> {
        let import = |file: &PathBuf| context.cortenctl(&["image", "import", &file.display().to_string()]).map(drop);
        self.files("", ".tar")?.iter().try_for_each(import)
    }

    pub fn manifest(&self, name: &str) -> Result<String> {
        let file = self.directory.join(name);
        fs::read_to_string(&file).with_context(|| file.display().to_string())
    }

    /// Applies a manifest as this kustomization changes it, and then the patches in `values/` of the manifest's name.
    pub fn kustomize(&self, context: &Context, manifest: &str, kustomization: &str) -> Result<()> {
        let overlay = context.cluster.folder.join("kustomize");
        let recipe = overlay.join("recipe");
        fs::create_dir_all(&recipe)?;
        fs::write(recipe.join(manifest), self.manifest(manifest)?)?;
        fs::write(recipe.join("kustomization.yaml"), kustomization)?;
        fs::copy(for_emulation(manifest), overlay.join("patches.yaml"))?;
        fs::write(overlay.join("kustomization.yaml"), "{resources: [recipe], patches: [{path: patches.yaml}]}")?;
        context.kubectl_args(&["apply", "--server-side", "--kustomize", &overlay.display().to_string()]).map(drop)
    }

    /// Installs or upgrades a release with these files of values, and waits until its pods are ready.
    pub fn install(&self, context: &Context, release: &Release<'_>, values: &[String]) -> Result<()> {
        output(self.install_command(context, release, values)?.args(["--wait", INSTALL_TIMEOUT])).map(drop)
    }

    /// Installs a release, and applies the patches of `values/CHART-patches.yaml`, each as soon as its target exists.
    /// Does not wait for the pods.
    pub fn install_and_patch(&self, context: &Context, release: &Release<'_>, values: &[String]) -> Result<()> {
        let Release { chart, namespace } = release;
        let file = for_emulation(&format!("{chart}-patches.yaml"));
        let patches: Vec<Patch> = parse_lenient(&fs::read_to_string(file)?).map_err(Error::msg)?;
        output(&mut self.install_command(context, release, values)?)?;
        for Patch { target, patch } in patches {
            let kind = if patch.is_array() { "--type=json" } else { "--type=strategic" };
            context.within(lab::STEP_TIMEOUT, &target, || {
                let name = context.kubectl(&format!("get {target} --namespace {namespace} --output name"))?;
                ensure!(!name.trim().is_empty(), "it does not exist yet");
                let patch = patch.to_string();
                context.kubectl_args(&["patch", name.trim(), "--namespace", namespace, kind, "-p", &patch]).map(drop)
            })?;
        }
        Ok(())
    }

    fn install_command(&self, context: &Context, release: &Release<'_>, values: &[String]) -> Result<Command> {
        let Release { chart, namespace } = release;
        let archives = self.files(&format!("{chart}-"), ".tgz")?;
        ensure!(archives.len() == 1, "--software: there are several versions of a chart: {archives:?}");
        let mut helm = self.helm(context);
        helm.args(["upgrade", "--install", chart]).args(archives).args(["--namespace", namespace]);
        for (index, text) in values.iter().enumerate() {
            let file = context.cluster.folder.join(format!("{chart}-values-{index}.yaml"));
            fs::write(&file, text)?;
            helm.arg("--values").arg(file);
        }
        helm.arg("--values").arg(for_emulation(&format!("{chart}.yaml")));
        Ok(helm)
    }

    pub fn uninstall(&self, context: &Context, Release { chart, namespace }: &Release<'_>) -> Result<()> {
        output(self.helm(context).args(["uninstall", chart, "--namespace", namespace, "--wait", INSTALL_TIMEOUT]))
            .map(drop)
    }

    fn helm(&self, context: &Context) -> Command {
        let mut command = Command::new(&self.helm);
        command.env("KUBECONFIG", context.cluster.kubeconfig()).env("HOME", &context.cluster.folder);
        command
    }
}

/// Returns the file in `values/` with what emulated machines without a registry need.
fn for_emulation(name: &str) -> PathBuf {
    image::workspace_root().join("tests/src/scenarios/ecosystem/values").join(name)
}
