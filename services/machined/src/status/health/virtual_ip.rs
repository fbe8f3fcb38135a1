//! The health check `virtual-ip`, which shows the machine that holds the control plane's virtual IP.

use super::{Status, Verdict};
use crate::machine::Machine;
use crate::machine::reports::Holder;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let (address, holder) = machine.reports.virtual_ip.borrow().clone()?;
    let status = match holder {
        Holder::ThisMachine | Holder::Other(_) => Status::Ok,
        Holder::Undecided => Status::Warning,
        Holder::Ineligible(_) => Status::Failed,
    };
    Some((status, format!("{address} {holder}")))
}
