//! Checks that the machine has the NICs, firmware, disks and devices that a proposed configuration needs. Each function
//! calls a check in another module, and converts the result to notes or a rejection.

use std::sync::Arc;

use super::{CheckResult, refuse, refuse_trial};
use crate::config::apply::Proposal;
use crate::config::apply::plan::Action;
use crate::config::kernel_args;
use crate::disks;
use crate::disks::user_volumes::{self, Preview};
use crate::host::blocking::SYSTEM;
use crate::host::devices;
use crate::machine::Machine;
use crate::subsystems::{network, sriov};

pub(crate) async fn nics(machine: &Machine, proposal: &Proposal) -> CheckResult {
    let old = proposal.old.as_ref().map(|old| &old.machine);
    let new = &proposal.new.config.machine;
    if old.is_some_and(|old| old.network.interfaces == new.network.interfaces) {
        return Ok(Vec::new());
    }
    // A new layer (an optional image with drivers) or kernel module may make further NICs appear.
    let adds_layer = new.settings.layers.iter().any(|layer| old.is_none_or(|old| !old.settings.layers.contains(layer)));
    let mut modules = new.settings.kernel.modules.iter();
    let adds_module = modules.any(|module| old.is_none_or(|old| !old.settings.kernel.modules.contains(module)));
    let may_gain_nics = adds_layer || adds_module;
    network::review(machine, &new.network.interfaces, may_gain_nics).await.map_err(refuse)
}

/// Checks that the kernel arguments can be used under Secure Boot, and that a TPM exists if the machine's
/// first configuration asks for one.
pub(crate) async fn firmware(machine: &Arc<Machine>, proposal: &Proposal) -> CheckResult {
    let new = &proposal.new.config.machine;
    let args = &new.settings.kernel.args;
    let job_machine = machine.clone();
    let config = proposal.new.config.clone();
    let is_first_config = proposal.old_tree.is_null();
    let check = move || {
        disks::check_addon(&job_machine, &config.machine.settings.kernel.args)?;
        if is_first_config {
            disks::encryption::check_tpm(&job_machine.paths, config.machine.encryption.as_ref())?;
        }
        Ok::<_, disks::Error>(())
    };
    SYSTEM.run(check).await?;
    let args_changed = proposal.old.as_ref().is_some_and(|old| old.machine.settings.kernel.args != *args);
    // Kernel arguments are stored on the EFI system partition (ESP), so they have no effect without one.
    if args_changed && !args.list.is_empty() && !disks::has_esp(machine).await? {
        return Ok(vec![kernel_args::NO_ESP.to_owned()]);
    }
    Ok(Vec::new())
}

/// Describes the changes to the disks. Irreversible changes are rejected in a trial (`--mode try`), which must be able
/// to revert the configuration.
pub(crate) async fn volumes(machine: &Arc<Machine>, proposal: &Proposal) -> CheckResult {
    let preview = user_volumes::preview(machine, proposal.old.as_deref(), &proposal.new.config).await?;
    let Preview { notes, formats, removes } = preview;
    match proposal.action {
        Action::Try if formats => {
            Err(refuse_trial(&format!("a trial cannot revert the formatting of a disk ({})", notes.join("; "))))
        }
        // Reverting the trial would treat the volume as a new one, and could format a disk for it.
        Action::Try if removes => Err(refuse_trial("a trial cannot revert the removal of a volume")),
        _ => Ok(notes),
    }
}

/// Checks the device settings. SR-IOV changes are checked only if the machine has joined its cluster and the changes
/// would take effect without a reboot.
pub(crate) async fn devices(machine: &Machine, proposal: &Proposal) -> CheckResult {
    let new = &proposal.new.config;
    let mut notes = devices::review(machine, proposal.old.as_deref(), new).await.map_err(refuse)?;
    if let Some(old) = &proposal.old
        && proposal.is_member
        && proposal.action.is_live()
    {
        notes.extend(sriov::review(machine, old, new).await.map_err(refuse)?);
    }
    Ok(notes)
}
