//! Archives as skopeo, ctr, tar and the compressors write them, imported on the control plane.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use arch::Arch;
use image::{Tool, oci};
use qemu::kubectl::output;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::context::Context;
use crate::scenarios::boot::upgrade::images::program_in;

const TOOLS: &[Tool] =
    &[Tool::new("skopeo", "skopeo"), Tool::new("zstd", "zstd"), Tool::new("lz4", "lz4"), Tool::new("bzip2", "bzip2")];

/// The commands of the scripts below.
const PRELUDE: &str = r#"set -eo pipefail
images() { "$CORTENCTL" --yes --config "$CREDENTIALS" -n "$MACHINE" images "$@"; }
copy() { skopeo --insecure-policy copy --quiet "$@"; }
"#;

/// The word of an image, a script that imports it from the OCI archive `$IN`, and a name by which a pod finds it.
const FORMS: &[(&str, &str, &str)] = &[
    ("saved", "copy oci-archive:$IN docker-archive:saved:saved:1; images import saved", "index.docker.io/saved:1"),
    // Docker's manifest refers to links such as those that skopeo adds for old readers.
    (
        "linked",
        r#"copy oci-archive:$IN docker-archive:linked:linked:1; mkdir links; cd links; tar xf ../linked
        sed -Ei "s|[0-9a-f]+\.tar|$(echo */layer.tar)|" manifest.json; test -L */layer.tar; tar c . | images import -"#,
        "linked:1",
    ),
    (
        "hub",
        "copy --dest-compress-format zstd oci-archive:$IN oci-archive:hub:docker.io/hub:1; images import <(cat hub)",
        "hub:1",
    ),
    ("tag", "copy oci-archive:$IN oci-archive:tag:v1; images import --name team/app tag", "team/app:v1"),
    (
        "bare",
        "copy oci-archive:$IN docker-archive:bare; images import --name host:5000/bare:1 bare",
        "host:5000/bare:1",
    ),
];

const COMPRESSORS: &[&str] = &["gzip -1", "bzip2 -1", "xz -0", "zstd --long=28", "pzstd -q", "lz4"];

/// Scripts that fail, with the reason that they give.
const REFUSED: &[(&str, &str)] = &[
    ("images import foreign.tar", "corten.local/multi:1 cannot run on this linux/"),
    ("copy oci-archive:foreign.tar docker-archive:foreign:a:1; images import foreign", "has it only for linux/"),
    ("head -c 9999 saved | images import -", "truncated"),
    ("gzip -1 <saved >cut; truncate -s 9999 cut; images import cut", "cut: cannot unpack it"),
    ("tar c program | images import -", "neither index.json"),
    ("images import program", "not a tar file"),
];

/// A directory in which the tools work.
pub struct Workshop<'a> {
    context: &'a Context,
    folder: PathBuf,
}

impl<'a> Workshop<'a> {
    pub fn new(context: &'a Context) -> Result<Self> {
        image::ensure_tools(TOOLS)?;
        let folder = context.cluster.folder.join("archives");
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("program"), program_in(&fs::read(&context.artifacts.image.test_web)?)?)?;
        Ok(Self { context, folder })
    }

    /// Writes `WORD.tar` with an image that leaves the word as its termination message, and returns the path.
    pub fn original(&self, arch: &Arch, name: &str, word: &str) -> Result<String> {
        let arguments = ["write", "/dev/termination-log", word];
        let image = oci::single_binary(name, "/test-web", &self.folder.join("program"), &arguments);
        let file = self.folder.join(format!("{word}.tar"));
        fs::write(&file, oci::archive(arch, &image)?)?;
        Ok(file.display().to_string())
    }

    /// Imports every form, and returns the names for pods with the words of their images.
    pub fn import_all(&self) -> Result<Vec<(String, &'static str)>> {
        let mut images = Vec::from(self.several_platforms()?.map(|name| (name, "multi")));
        for (word, script, name) in FORMS {
            self.original(arch::NATIVE, "corten.local/original:1", word)?;
            self.shell(&format!("IN={word}.tar; {script}"))?;
            images.push(((*name).to_owned(), word));
        }
        for compressor in COMPRESSORS {
            // Two streams in a row, as parallel compressors write them.
            let halves = format!("head -c 9999 saved | {compressor} -c; tail -c +10000 saved | {compressor} -c");
            let said = self.shell(&format!("({halves}) >packed; images import packed"))?;
            ensure!(said.contains("docker.io/library/saved:1"), "after {compressor}: {said}");
        }
        self.shell("lz4 -l <saved | images import -")?;
        for (script, reason) in REFUSED {
            let error = self.shell(script).err().with_context(|| format!("accepted: {script}"))?;
            ensure!(error.to_string().contains(reason), "instead of {reason:?}: {error}");
        }
        Ok(images)
    }

    /// Imports an index with all platforms from skopeo, then with one from ctr, and returns its names.
    fn several_platforms(&self) -> Result<[String; 3]> {
        const NAME: &str = "corten.local/multi:1";
        const INDEX: &str = "application/vnd.oci.image.index.v1+json";
        let foreign = arch::ALL.into_iter().find(|arch| *arch != arch::NATIVE).context("a second architecture")?;
        let mut manifests = Vec::new();
        for (arch, word) in [(foreign, "foreign"), (arch::NATIVE, "multi")] {
            self.original(arch, NAME, word)?;
            let listed = self.shell(&format!("copy oci-archive:{word}.tar oci:layout:one; cat layout/index.json"))?;
            let mut listed: Value = serde_json::from_str(&listed)?;
            let mut manifest = listed["manifests"].as_array_mut().and_then(Vec::pop).context("a manifest")?;
            manifest["platform"] = json!({"os": "linux", "architecture": arch.oci});
            manifests.push(manifest);
        }
        // skopeo copies indexes, but cannot make one.
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests}).to_string();
        let hash = hex::encode(Sha256::digest(&index));
        let top = json!({"mediaType": INDEX, "digest": format!("sha256:{hash}"), "size": index.len()});
        fs::write(self.folder.join("layout/blobs/sha256").join(&hash), index)?;
        fs::write(self.folder.join("layout/index.json"), json!({"schemaVersion": 2, "manifests": [top]}).to_string())?;
        self.shell(&format!("copy --all --preserve-digests oci:layout oci-archive:all:{NAME}; images import all"))?;

        let ctr = &self.context.artifacts.image.ctr()?;
        let socket = format!(
            "/proc/{}/root/run/containerd/containerd.sock",
            crate::support::plugin::init_process(self.context)?
        );
        // Through the transfer service, the default, an archive has come out truncated on a busy host.
        let export = format!("'{}' --address {socket} --namespace k8s.io images export --local", ctr.display());
        self.shell(&format!("{export} --all-platforms again {NAME}; {export} one {NAME}"))?;
        self.shell(&format!("images remove {NAME}; images import one"))?;
        let own = manifests[1]["digest"].as_str().context("a digest")?;
        Ok([NAME.to_owned(), format!("{NAME}@sha256:{hash}"), format!("corten.local/multi@{own}")])
    }

    fn shell(&self, script: &str) -> Result<String> {
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&self.folder);
        bash.env("CORTENCTL", self.context.artifacts.cortenctl());
        bash.env("CREDENTIALS", self.context.cluster.machine_credentials());
        output(bash.env("MACHINE", self.context.node().machine_endpoint()))
    }
}
