//! Hands each new machine configuration to the subsystems, and collects their statuses.
//!
//! This works like `generation` and `observedGeneration` in Kubernetes. Every publication is a new generation, even of
//! an unchanged configuration, so that applying it again retries what has failed. A subsystem reads the configuration,
//! works through it (a pass), and then reports the generation that it has acted on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine_config::Config;
use tokio::sync::watch;

use crate::machine::Machine;
use crate::machine::reports::SubsystemStatus;

/// The sending side of the configuration. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Publisher {
    config: watch::Sender<Arc<Config>>,
    generation: watch::Sender<u64>,
    statuses: watch::Sender<BTreeMap<&'static str, SubsystemStatus>>,
}

impl Publisher {
    pub(crate) fn new(machine: &Machine, config: Arc<Config>) -> Self {
        Self {
            config: watch::Sender::new(config),
            generation: watch::Sender::new(0),
            statuses: machine.reports.subsystems.clone(),
        }
    }

    pub(crate) fn publish(&self, config: Arc<Config>) {
        // The configuration is updated before the generation, so that no subscriber can report the new generation for
        // the old configuration.
        self.config.send_if_modified(|current| {
            let previous = std::mem::replace(current, config);
            previous != *current
        });
        self.generation.send_modify(|generation| *generation += 1);
    }

    pub(crate) fn latest(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    /// Returns a receiver of configuration changes, for a reader that reports no status.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Config>> {
        self.config.subscribe()
    }

    /// Registers a subsystem, so that [`Self::applied`] waits for it from now on.
    pub(crate) fn subscribe(&self, name: &'static str) -> Subscription {
        let subscription =
            Subscription { name, publisher: self.clone(), generations: self.generation.subscribe(), generation: 0 };
        subscription.update(|status| status.observed_generation = None);
        subscription
    }

    /// Waits for the first report of a subsystem.
    pub(crate) async fn started(&self, name: &str) {
        let has_reported = |status: &SubsystemStatus| status.observed_generation.is_some();
        let _ = self.statuses.subscribe().wait_for(|all| all.get(name).is_some_and(has_reported)).await;
    }

    /// Waits until all subsystems have acted on the current generation. Returns their problems, and a line for each
    /// subsystem that is still busy after `timeout`.
    pub(crate) async fn applied(&self, timeout: Duration) -> Vec<String> {
        let current = *self.generation.borrow();
        let is_done = |status: &SubsystemStatus| status.observed_generation.is_some_and(|observed| observed >= current);
        let _ =
            tokio::time::timeout(timeout, self.statuses.subscribe().wait_for(|all| all.values().all(is_done))).await;
        let mut lines = Vec::new();
        for (name, status) in self.statuses.borrow().iter() {
            if is_done(status) {
                lines.extend_from_slice(&status.problems);
            } else {
                lines.push(format!("{name}: still being set up"));
            }
        }
        lines
    }
}

/// The current problems of a subsystem that works continuously, such as the watchdog. The value is `None` until the
/// subsystem has made its first attempt to apply the configuration.
pub(crate) type LiveProblems = watch::Sender<Option<Vec<String>>>;

/// A subsystem's view of the configuration. The subsystem must acknowledge each generation, because `apply-config`
/// waits for the acknowledgement.
pub(crate) struct Subscription {
    name: &'static str,
    publisher: Publisher,
    generations: watch::Receiver<u64>,
    /// The generation of the last [`Self::begin`].
    generation: u64,
}

impl Subscription {
    /// Returns the configuration for a pass that ends with [`Self::report`] or [`Self::acknowledge`].
    pub(crate) fn begin(&mut self) -> Arc<Config> {
        self.generation = *self.generations.borrow_and_update();
        self.publisher.latest()
    }

    /// Returns the configuration and acknowledges it at once. This is for continuous work, such as polling NTP servers.
    pub(crate) fn accept(&mut self) -> Arc<Config> {
        let config = self.begin();
        self.acknowledge();
        config
    }

    /// Ends a pass, and replaces the subsystem's problems.
    pub(crate) fn report(&self, problems: Vec<String>) {
        self.update(|status| *status = SubsystemStatus { observed_generation: Some(self.generation), problems });
    }

    /// Ends a pass, and keeps the subsystem's problems.
    pub(crate) fn acknowledge(&self) {
        self.update(|status| status.observed_generation = Some(self.generation));
    }

    /// Waits until a generation is published that is newer than that of the last pass. Cancel safe.
    pub(crate) async fn published(&mut self) {
        // The channel cannot close, since `self` has a sender.
        let _ = self.generations.changed().await;
    }

    /// Waits for a configuration for which `differs` returns true, and acknowledges all others. Cancel safe.
    pub(crate) async fn changed(&mut self, differs: impl Fn(&Config) -> bool) {
        loop {
            self.published().await;
            if differs(&self.begin()) {
                return;
            }
            self.acknowledge();
        }
    }

    /// Keeps reporting `problems` until there is a configuration for which `differs` returns true. While there are
    /// problems, any new generation ends the wait, so that the subsystem tries again. Cancel safe.
    pub(crate) async fn report_until(&mut self, problems: &LiveProblems, differs: impl Fn(&Config) -> bool) {
        let mut changes = problems.subscribe();
        loop {
            let current = changes.borrow_and_update().clone();
            let has_problems = current.as_ref().is_some_and(|lines| !lines.is_empty());
            if let Some(lines) = current {
                self.report(lines);
            }
            tokio::select! {
                () = self.published() => {
                    if differs(&self.begin()) || has_problems {
                        return;
                    }
                }
                _ = changes.changed() => {}
            }
        }
    }

    /// Gives access to the latest configuration without beginning a pass.
    pub(crate) fn publisher(&self) -> &Publisher {
        &self.publisher
    }

    fn update(&self, change: impl FnOnce(&mut SubsystemStatus)) {
        self.publisher.statuses.send_modify(|all| change(all.entry(self.name).or_default()));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_status_counts_only_for_the_generation_that_its_pass_began_with() {
        let config = Arc::new(crate::config::check("c", &crate::tests::document().0).unwrap());
        let publisher = Publisher::new(&Machine::new("/nonexistent".into()), config.clone());
        let applied = || publisher.applied(Duration::from_secs(1));
        let changes = publisher.watch();
        let mut volumes = publisher.subscribe("volumes");
        // The pass begins before the publication, so its report counts only for the older generation.
        volumes.begin();
        publisher.publish(config.clone());
        // The configuration is the same as before, so `watch` reports no change.
        assert!(!changes.has_changed().unwrap());
        assert!(publisher.started("volumes").now_or_never().is_none());
        volumes.report(vec!["no disk".to_owned()]);
        assert!(publisher.started("volumes").now_or_never().is_some());
        assert_eq!(applied().await, ["volumes: still being set up"]);

        // A generation that does not concern the subsystem is acknowledged, and the old problem remains.
        assert!(volumes.changed(|_| false).now_or_never().is_none());
        assert_eq!(applied().await, ["no disk"]);

        publisher.publish(config);
        // A generation that concerns the subsystem stays pending until it reports.
        assert!(volumes.changed(|_| true).now_or_never().is_some());
        assert_eq!(applied().await, ["volumes: still being set up"]);
        volumes.report(Vec::new());
        assert!(applied().await.is_empty());
    }
}
