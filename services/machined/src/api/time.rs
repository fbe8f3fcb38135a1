//! The RPC Time, which returns the current time and the state of the NTP client.

use machine_api::v1::TimeResponse;

use crate::machine::Machine;

pub(super) fn call(machine: &Machine) -> TimeResponse {
    TimeResponse { time: format!("{:.3}", jiff::Timestamp::now()), ..machine.time.borrow().clone() }
}
