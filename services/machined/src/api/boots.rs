//! The RPC Boots, which lists the machine's last boots with the reasons why they ended.

use machine_api::v1::{BootRecord, BootsResponse};

use super::logs::without_urls;
use crate::host::blocking::STATE_READS;
use crate::machine::Machine;
use crate::subsystems::boots::{self, Boot};

pub(super) async fn call(machine: &Machine, is_admin: bool) -> BootsResponse {
    let history = STATE_READS.run_with(&machine.paths, boots::load).await;
    let current = boots::current_id(&machine.paths);
    let describe = |boot: Boot| {
        let is_current = current.as_ref() == Some(&boot.id);
        message(boot, is_current, is_admin)
    };
    BootsResponse { boots: history.boots.into_iter().map(describe).collect() }
}

fn message(boot: Boot, is_current: bool, is_admin: bool) -> BootRecord {
    let (cause, detail) = match &boot.ending {
        _ if is_current => ("running", String::new()),
        Some(ending) => (ending.cause.name(), boot.detail()),
        // The history could not be written in this boot, so the end of the last recorded one was never settled.
        None => ("unknown", String::new()),
    };
    // A trace is a part of the kernel's log, and gets the same protection as in the RPC Dmesg.
    let trace =
        if is_admin { boot.trace } else { String::from_utf8_lossy(&without_urls(boot.trace.into())).into_owned() };
    BootRecord {
        number: boot.number,
        start_time: boot.started.map(|time| format!("{time:.0}")).unwrap_or_default(),
        version: boot.version,
        cause: cause.to_owned(),
        detail,
        trace,
        bmc_events: boot.bmc_events,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_administrators_see_the_urls_in_a_trace() {
        let boot = Boot { trace: "corten.config=https://host/secret quiet\n".to_owned(), ..Boot::default() };
        for is_admin in [true, false] {
            assert_eq!(message(boot.clone(), false, is_admin).trace.contains("secret"), is_admin);
        }
    }
}
