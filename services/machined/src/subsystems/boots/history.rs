//! The list of the last boots, and the rules that decide why each of them has ended.
//!
//! After a rollback, the older system reads the list that the newer system has written, so fields may only be added.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::bmc_log::Position;
use super::pstore::Panic;
use crate::machine::ending::{Cause, Ending};

/// The number of boots that are kept.
const CAPACITY: usize = 20;
const UNEXPLAINED: &str = "there was no shutdown and no crash record, as after a power cut, a press of the reset \
                           button, or a reset by a watchdog that does not report it";
pub(super) const INCOMPLETE_SHUTDOWN: &str =
    "the shutdown gave up on a volume or a process, so unsynced data may be lost";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct History {
    /// Oldest first.
    pub(crate) boots: Vec<Boot>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Boot {
    /// Counts the recorded boots, from 1.
    pub(crate) number: u64,
    /// Tells a restart of machined from a new boot. It is empty for a boot that is known only from its panic.
    pub(crate) id: String,
    pub(crate) version: String,
    pub(crate) started: Option<Timestamp>,
    /// The time since boot at which this entry was last written.
    pub(crate) uptime_seconds: u64,
    /// `None` until the boot's end is requested, or the next boot has found out why it ended.
    pub(crate) ending: Option<Ending>,
    /// The end of the kernel's log, if it has panicked.
    pub(crate) trace: String,
    /// Where the BMC's event log ended when this boot started.
    pub(crate) bmc_log_start: Option<Position>,
    /// The last events that the BMC has logged between the start of this boot and that of the next.
    pub(crate) bmc_events: Vec<String>,
    /// Whether its shutdown has given up on a volume or a process.
    pub(crate) had_incomplete_shutdown: bool,
}

impl Boot {
    /// Returns one line about the end of this boot, for the administrator.
    pub(crate) fn detail(&self) -> String {
        let reason = self.ending.iter().map(|ending| ending.detail.as_str());
        reason.chain(self.had_incomplete_shutdown.then_some(INCOMPLETE_SHUTDOWN)).collect::<Vec<_>>().join("; ")
    }
}

/// What a boot finds out about the end of the boots before it.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// Oldest first.
    pub(super) panics: Vec<Panic>,
    /// The cause of the last reset according to a watchdog's driver.
    pub(super) reset: Option<Ending>,
    /// The ID of the last boot whose shutdown has given up on a volume or a process. That may be long ago.
    pub(super) incomplete_shutdown: Option<String>,
}

impl History {
    /// Settles the ends of the earlier boots, and adds `current`. Returns false, and changes nothing, if the history
    /// has this boot already.
    pub(super) fn begin(&mut self, current: Boot, evidence: Evidence) -> bool {
        if self.find(&current.id).is_some() {
            return false;
        }
        if let Some(boot) = evidence.incomplete_shutdown.filter(|id| !id.is_empty()).and_then(|id| self.find(&id)) {
            boot.had_incomplete_shutdown = true;
        }
        for panic in evidence.panics {
            // A dump is found twice if the machine stopped between saving the history and deleting the dump.
            if self.boots.iter().all(|boot| boot.trace != panic.trace) {
                self.add_panic(panic);
            }
        }
        if let Some(previous) = self.boots.last_mut()
            && previous.ending.is_none()
        {
            previous.ending = Some(evidence.reset.unwrap_or_else(|| Ending::new(Cause::Unknown, UNEXPLAINED)));
        }
        self.push(current);
        true
    }

    pub(super) fn find(&mut self, id: &str) -> Option<&mut Boot> {
        self.boots.iter_mut().find(|boot| boot.id == id)
    }

    /// Returns the boot before the latest one.
    pub(super) fn previous(&mut self) -> Option<&mut Boot> {
        self.boots.iter_mut().rev().nth(1)
    }

    /// Like [`Self::previous`], but skips the boots that are known only from their panics.
    pub(super) fn previous_recorded(&mut self) -> Option<&mut Boot> {
        self.boots.iter_mut().rev().skip(1).find(|boot| !boot.id.is_empty())
    }

    /// Assigns a panic to the last recorded boot, or else to a new entry. A boot can panic before it is recorded, as
    /// when the kernel of an upgrade does not work.
    fn add_panic(&mut self, panic: Panic) {
        let is_its_panic = |boot: &Boot| match &boot.ending {
            None => true,
            Some(ending) if ending.cause == Cause::Panic => false,
            // The boot was asked to end, so this is its panic only if it happened during the shutdown.
            Some(_) => panic.uptime_seconds.is_some_and(|seconds| seconds >= boot.uptime_seconds),
        };
        if !self.boots.last().is_some_and(is_its_panic) {
            self.push(Boot::default());
        }
        if let Some(boot) = self.boots.last_mut() {
            boot.ending = Some(Ending::new(Cause::Panic, panic.message));
            boot.trace = panic.trace;
        }
    }

    fn push(&mut self, boot: Boot) {
        let number = self.boots.last().map_or(1, |last| last.number + 1);
        self.boots.push(Boot { number, ..boot });
        let excess = self.boots.len().saturating_sub(CAPACITY);
        self.boots.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(id: &str) -> Boot {
        Boot { id: id.to_owned(), uptime_seconds: 100, ..Boot::default() }
    }

    fn panic_at(seconds: u64) -> Panic {
        Panic { message: "bug".to_owned(), uptime_seconds: Some(seconds), trace: format!("trace {seconds}") }
    }

    fn causes(history: &History) -> Vec<Cause> {
        history.boots.iter().filter_map(|boot| Some(boot.ending.as_ref()?.cause)).collect()
    }

    #[test]
    fn the_evidence_decides_why_a_boot_has_ended() {
        use Cause::{Panic, Requested, Unknown, Upgrade, Watchdog};
        // Each row has the recorded request, the times of the panics, the watchdog's report and the resulting causes.
        for (requested, panics, reset, expected) in [
            (None, vec![], None, vec![Unknown]),
            (Some(Requested), vec![], None, vec![Requested]),
            (None, vec![], Some(Watchdog), vec![Watchdog]),
            // Some watchdogs keep their flag over later reboots.
            (Some(Requested), vec![], Some(Watchdog), vec![Requested]),
            (None, vec![500], Some(Watchdog), vec![Panic]),
            (Some(Requested), vec![130], None, vec![Panic]),
            (Some(Upgrade), vec![4], None, vec![Upgrade, Panic]),
            (None, vec![500, 600], None, vec![Panic, Panic]),
        ] {
            let mut history = History::default();
            history.begin(
                Boot { ending: requested.map(|cause| Ending::new(cause, "")), ..boot("a") },
                Evidence::default(),
            );
            let evidence = Evidence {
                panics: panics.iter().copied().map(panic_at).collect(),
                reset: reset.map(|cause| Ending::new(cause, "")),
                incomplete_shutdown: None,
            };
            assert!(history.begin(boot("b"), evidence));
            assert_eq!(causes(&history), expected, "{requested:?} {panics:?} {reset:?}");
            assert_eq!(history.find("b").unwrap().ending, None);
        }
    }

    #[test]
    fn neither_a_boot_nor_a_panic_is_recorded_twice() {
        let evidence = || Evidence { panics: vec![panic_at(500)], ..Evidence::default() };
        let mut history = History::default();
        history.begin(boot("a"), Evidence::default());
        assert!(history.begin(boot("b"), evidence()));
        assert!(!history.begin(boot("b"), evidence()));
        assert!(history.begin(boot("c"), evidence()));
        assert_eq!(causes(&history), [Cause::Panic, Cause::Unknown]);
    }

    #[test]
    fn an_incomplete_shutdown_is_noted_only_for_its_own_boot() {
        let mut history = History::default();
        for id in ["a", "b", "c"] {
            let evidence = Evidence { incomplete_shutdown: Some("a".to_owned()), ..Evidence::default() };
            history.begin(Boot { ending: Some(Ending::requested("reboot")), ..boot(id) }, evidence);
        }
        let details: Vec<String> = history.boots.iter().map(Boot::detail).collect();
        assert_eq!(details, [&format!("reboot; {INCOMPLETE_SHUTDOWN}"), "reboot", "reboot"]);
    }

    #[test]
    fn the_oldest_boots_are_forgotten() {
        let mut history = History::default();
        for id in 0..CAPACITY + 2 {
            history.begin(boot(&id.to_string()), Evidence::default());
        }
        assert_eq!((history.boots.len(), history.boots[0].number), (CAPACITY, 3));
    }

    #[test]
    fn the_history_of_a_later_release_is_readable() {
        let text = r#"{"boots": [{"number": 1, "new": 1, "ending": {"cause": "overheating", "detail": "hot"}}]}"#;
        assert_eq!(causes(&serde_json::from_str(text).unwrap()), [Cause::Unknown]);
    }
}
