//! The health check `images`, which warns if CRI-O lacks a shipped or an imported image.

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let problem = machine.images.offer.borrow().problem.clone()?;
    let remedy = "the copy is retried, and `cortenctl images remove` removes an imported image that is not needed";
    Some((Status::Warning, format!("{problem}; {remedy}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_copy_is_a_warning() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::new(root.path().to_owned());
        assert_eq!(check(&machine).await, None);
        machine.images.offer.send_modify(|offer| offer.problem = Some("a.io/web:1 needs space".to_owned()));
        let (status, reason) = check(&machine).await.unwrap();
        assert!(status == Status::Warning && reason.starts_with("a.io/web:1 needs space; "), "{reason}");
    }
}
