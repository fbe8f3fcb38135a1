//! Follows containerd's events about images.

use cri_api::containerd::services::events::v1::SubscribeRequest;
use cri_api::containerd::services::events::v1::events_client::EventsClient;
use cri_api::in_namespace;
use daemon::backoff::Backoff;
use tonic::Status;

use crate::machine::Machine;

/// Calls `react` at the start, and whenever containerd's images change. `what` names the work in the log.
pub(super) async fn on_each_change<F>(machine: &Machine, what: &str, react: impl Fn() -> F)
where
    F: Future<Output = Result<(), Status>>,
{
    let mut backoff = Backoff::default();
    loop {
        let mut events = EventsClient::new(cri_api::connect_unix(machine.paths.containerd()));
        let following = async {
            let request = SubscribeRequest { filters: vec![r#"topic~="^/images/""#.to_owned()] };
            // containerd answers this call only with the first event.
            let mut stream = events.subscribe(in_namespace(request)).await?.into_inner();
            while stream.message().await?.is_some() {
                react().await?;
                backoff.reset();
            }
            Ok(())
        };
        if let Err(status) = tokio::try_join!(following, react()) {
            tracing::debug!("{what}: {}", status.message());
        }
        // The stream has ended or a call has failed, and no event says when containerd will answer again.
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
