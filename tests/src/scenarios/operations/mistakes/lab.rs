//! The cluster in which the mistakes are made.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use qemu::Node;
use qemu::wait::Deadline;

use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub const LIMIT: Duration = Duration::from_secs(60);

pub struct Lab<'a> {
    pub context: &'a Context,
    pub other: &'a Context,
    pub first: &'a Node,
    pub second: &'a Node,
    pub worker: &'a Node,
    /// The variables of command lines, with their values.
    variables: Vec<(&'static str, String)>,
}

impl<'a> Lab<'a> {
    pub fn new(context: &'a Context, other: &'a Context) -> Result<Self> {
        let [first, second, worker] = &context.cluster.nodes[..] else { bail!("not three nodes") };
        let mut members = String::new();
        context.within(LIMIT, "two voters", || {
            members = context.cortenctl(&["store", "members"])?;
            ensure!(members.matches(" yes ").count() == 4, "{members}");
            Ok(())
        })?;
        let id = members.lines().find(|line| line.contains(&second.name)).and_then(|line| line.split(' ').next());
        let variables = vec![
            ("$FIRST", first.name.clone()),
            ("$SECOND", second.name.clone()),
            ("$WORKER", worker.name.clone()),
            ("$AT_FIRST", first.machine_endpoint()),
            ("$AT_OTHER", other.node().machine_endpoint()),
            ("$MEMBER", id.unwrap_or_default().to_owned()),
            ("$OTHER", other.cluster.folder.display().to_string()),
            ("$ARCHIVE", context.artifacts.image.test_web.display().to_string()),
            ("$TOKEN", context.cortenctl(&["token", "create"])?.trim().to_owned()),
        ];
        let lab = Self { context, other, first, second, worker, variables };
        context.kubectl("create secret generic precious --from-literal=state=kept")?;
        lab.run("store snapshot own.snapshot")?;
        lab.run("--config $OTHER/cortenctl.yaml store snapshot other.snapshot")?;
        Ok(lab)
    }

    pub fn expand(&self, text: &str) -> String {
        self.variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }

    /// Returns a path in the directory in which cortenctl runs.
    pub fn file(&self, name: &str) -> PathBuf {
        self.context.cluster.folder.join(self.expand(name))
    }

    /// Prepares cortenctl without a terminal. The words are separated by spaces.
    pub fn command(&self, words: &str) -> Command {
        let cluster = &self.context.cluster;
        let mut command = Command::new(self.context.artifacts.cortenctl());
        command.env("CORTENCONFIG", cluster.machine_credentials()).current_dir(&cluster.folder).stdin(Stdio::null());
        command.args(words.split_whitespace().map(|word| self.expand(word)));
        command
    }

    /// Runs cortenctl. Result and error have all that it has printed.
    pub fn run(&self, words: &str) -> Result<String> {
        let output = self.command(words).output()?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "{said}");
        Ok(said)
    }

    /// Expects a failure with this reason.
    pub fn refuses(&self, words: &str, reason: &str) -> Result<()> {
        crate::scenarios::config::apply::refused(self.run(words), &self.expand(reason))
            .map_err(|error| error.context(words.to_owned()))
    }

    /// Kills cortenctl as soon as `progress` changes, unless it ends before.
    pub fn interrupt(&self, words: &str, progress: impl Fn() -> Result<usize>) -> Result<()> {
        let before = progress()?;
        let mut child = self.command(words).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let deadline = Deadline::after(LIMIT);
        // Most calls are over within the usual pause between two polls.
        while progress().is_ok_and(|now| now == before) && child.try_wait()?.is_none() && !deadline.passed() {
            std::thread::sleep(Duration::from_millis(1));
        }
        child.kill()?;
        child.wait()?;
        ensure!(!deadline.passed(), "{words} hangs");
        Ok(())
    }

    /// Waits until both APIs answer, and the Secret can be decrypted and written.
    pub fn is_intact(&self) -> Result<()> {
        let look = || {
            self.run("-n $FIRST,$WORKER memory")?;
            let touch = format!("annotate --overwrite secret precious seen={}", jiff::Timestamp::now());
            // "kept" in base64.
            contains(&self.context.kubectl(&format!("{touch} --request-timeout=5s -o jsonpath={{.data}}"))?, "a2VwdA==")
        };
        self.context.within(LIMIT, "the cluster with its data", look).map(drop)
    }
}
