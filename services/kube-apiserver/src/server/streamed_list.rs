//! Keeps the seat of a large list while it is sent, which is most of its cost. Without that, a thousand lists would
//! share the processors with every other request instead of waiting in their own priority level.

use crate::transport::body::Body;
use daemon::task;
use http_body_util::BodyExt as _;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// A client that takes nothing for this long costs nothing, and must not keep others from their seats.
const STALL: Duration = Duration::from_millis(250);
/// Nor may one that reads slowly.
const MAX_HOLD: Duration = Duration::from_secs(10);

/// Drops `seat` when the body ends or stalls.
pub fn holding(seat: impl Send + 'static, body: Body) -> Body {
    let (sent, mut progress) = watch::channel(());
    tokio::spawn(task::isolated(async move {
        let flowing = async { while let Ok(Ok(())) = timeout(STALL, progress.changed()).await {} };
        let _ = timeout(MAX_HOLD, flowing).await;
        drop(seat);
    }));
    body.map_frame(move |frame| {
        sent.send_replace(());
        frame
    })
    .boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::body;
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn the_seat_is_kept_only_while_the_list_flows() {
        for (pause, reads, is_kept) in [(STALL / 2, 10, true), (STALL * 2, 1, false), (STALL / 2, 100, false)] {
            let seat = Arc::new(());
            let endless = body::stream(futures_util::stream::repeat_with(|| Ok("item".into())));
            let mut list = holding(seat.clone(), endless);
            for _ in 0..reads {
                list.frame().await;
                tokio::time::sleep(pause).await;
            }
            assert_eq!(Arc::strong_count(&seat) == 2, is_kept, "{reads} reads with pauses of {pause:?}");
        }
    }
}
