//! Tests the whole log pipeline on temporary directories. The helpers here write, rotate and delete log files as the
//! container runtime, the kubelet and init do.

mod queries;
mod shipping;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use daemon::ShutdownTrigger;
use futures_util::StreamExt as _;
use jiff::Timestamp;
use telemetry_api::logs::{self, Line};
use tokio::task::JoinHandle;

use super::*;

const DEADLINE: Duration = Duration::from_secs(60);

/// The directories and the pods of a fake node.
struct Node {
    root: tempfile::TempDir,
    pods: Arc<Pods>,
}

/// A running log pipeline.
struct Service {
    logs: Logs,
    trigger: ShutdownTrigger,
    work: JoinHandle<Outcome>,
}

impl Node {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        for name in ["pods", "services"] {
            fs::create_dir(root.path().join(name)).unwrap();
        }
        Node { root, pods: Arc::default() }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn append(&self, file: &str, text: &str) {
        let path = self.path(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        File::options().create(true).append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Appends lines to a pod's log. `pod` has the form `NAMESPACE_NAME`. Each line has a time in Unix seconds and a
    /// text.
    ///
    /// `pod` also serves as the UID, so the directory of `a_web` is `pods/a_web_a_web`.
    fn log<T: std::fmt::Display>(&self, pod: &str, lines: impl IntoIterator<Item = (i64, T)>) {
        let line = |(second, text)| format!("{} stdout F {text}\n", Timestamp::from_second(second).unwrap());
        self.append(&format!("pods/{pod}_{pod}/app/0.log"), &lines.into_iter().map(line).collect::<String>());
    }

    /// Renames a pod's log as the kubelet does. `number` takes the place of the time of day in the new name.
    fn rotate(&self, pod: &str, number: u32) {
        let log = format!("pods/{pod}_{pod}/app/0.log");
        fs::rename(self.path(&log), self.path(&format!("{log}.20260101-{number:06}"))).unwrap();
    }

    fn delete(&self, pod: &str) {
        fs::remove_dir_all(self.path(&format!("pods/{pod}_{pod}"))).unwrap();
    }

    async fn start(&self, settings: &Settings) -> Service {
        let inputs = Inputs { pods: self.path("pods"), services: self.path("services"), has_kernel: false };
        let (trigger, shutdown) = Shutdown::pair();
        let directory = self.path("store");
        let (logs, work) = Logs::start(&directory, &inputs, "n1", settings, self.pods.clone(), shutdown).await.unwrap();
        Service { logs, trigger, work: tokio::spawn(work) }
    }
}

impl Service {
    async fn stop(self) {
        self.trigger.trigger();
        within(self.work).await.unwrap().unwrap();
    }

    async fn crash(self) {
        self.work.abort();
        assert!(self.work.await.is_err());
    }

    /// Runs a query to its end, and returns the texts of the lines.
    async fn texts(&self, query: Query) -> Vec<String> {
        within(lines(&self.logs, query).map(|line| line.text).collect()).await
    }

    /// Waits until the condition holds, and checks it again after each change of the log store.
    async fn until(&self, condition: impl AsyncFn() -> bool) {
        let mut changes = self.logs.store.changes.subscribe();
        within(async {
            while !condition().await {
                changes.changed().await.unwrap();
            }
        })
        .await;
    }

    /// Returns the value of the first metric whose name begins with `telemetry_log_` and `name`.
    fn metric(&self, name: &str) -> u64 {
        let mut page = Page::default();
        self.logs.metrics(&mut page);
        let page = page.into_text();
        let line = page.lines().find(|line| line.starts_with(&format!("telemetry_log_{name}"))).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }
}

/// Awaits `work`, and panics if it takes longer than [`DEADLINE`].
async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, work).await.expect("the operation did not finish before the deadline")
}

fn lines(logs: &Logs, query: Query) -> impl Stream<Item = Line> + Unpin + use<> {
    let parse = |chunk: Bytes| serde_json::Deserializer::from_slice(&chunk).into_iter().map(Result::unwrap).collect();
    Box::pin(logs.query(query).unwrap().map(parse).flat_map(futures_util::stream::iter::<Vec<Line>>))
}

fn of_namespace(namespace: &str) -> Query {
    Query { pods: Some(logs::Pods { namespace: Some(namespace.into()), ..Default::default() }), ..Query::default() }
}
