//! Records when each of machined's boot stages ended, in milliseconds since boot, for the boot report.

use std::sync::{Mutex, PoisonError};

use machine_api::v1::Stage;

use crate::machine::events::{Events, Kind};

#[derive(Debug)]
pub(crate) struct Stages {
    list: Mutex<Vec<Stage>>,
    events: Events,
}

impl Stages {
    pub(crate) fn new(events: Events) -> Self {
        Self { list: Mutex::default(), events }
    }

    /// Records a completed stage.
    pub(crate) fn done(&self, name: &str, detail: impl Into<String>) {
        let ok = true;
        self.add(name, detail.into(), ok);
    }

    /// Records a failed stage. The boot continues.
    pub(crate) fn failed(&self, name: &str, detail: impl Into<String>) {
        let ok = false;
        self.add(name, detail.into(), ok);
    }

    fn add(&self, name: &str, detail: String, ok: bool) {
        let done_ms = u64::try_from(linux::clock::since_boot().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(stage = name, done_ms, ok, "{detail}");
        self.events.record(Kind::Boot, &format!("{name} {}: {detail}", if ok { "done" } else { "failed" }));
        let stage = Stage { component: "machined".to_owned(), name: name.to_owned(), done_ms, detail, ok };
        self.list.lock().unwrap_or_else(PoisonError::into_inner).push(stage);
    }

    pub(crate) fn list(&self) -> Vec<Stage> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
