//! The RPC Events, which streams the recent events from a ring buffer, and optionally all later events.

use std::time::Duration;

use daemon::task;
use jiff::Timestamp;
use machine_api::v1::{Event, EventsRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::machine::{Machine, events};

pub(super) type Stream = ReceiverStream<Result<Event, Status>>;

pub(super) fn call(machine: &Machine, request: EventsRequest) -> Stream {
    let mut ring = machine.events.subscribe();
    let (mut batch, mut position) = ring.borrow_and_update().tail(request.tail.map_or(usize::MAX, |n| n as usize));
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(task::isolated(async move {
        loop {
            let now = Timestamp::now();
            let uptime = linux::clock::since_boot();
            for event in batch {
                if sender.send(Ok(message(event, now, uptime))).await.is_err() {
                    return;
                }
            }
            // Without `follow`, both branches are disabled, and the stream ends.
            tokio::select! {
                Ok(()) = ring.changed(), if request.follow => {}
                () = sender.closed(), if request.follow => return,
                else => return,
            }
            // `since` returns `None` if the ring buffer has already overwritten events after `position`.
            let Some((next_batch, next_position)) = ring.borrow_and_update().since(position) else { break };
            batch = next_batch;
            position = next_position;
        }
        let _ = sender.send(Err(Status::data_loss("events were overwritten before they were read"))).await;
    }));
    ReceiverStream::new(receiver)
}

/// Converts an event, deriving its time from its age, because the clock may have been set since the event.
fn message(event: events::Event, now: Timestamp, uptime: Duration) -> Event {
    let time = now - uptime.saturating_sub(event.since_boot);
    Event { time: format!("{time:.3}"), kind: format!("{:?}", event.kind).to_lowercase(), message: event.message }
}
