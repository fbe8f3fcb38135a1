//! HTTP/2 with clients.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response};
use hyper::body::Body;

use super::body::{Pump, Source, Upload};
use super::forward;
use super::headers::HEAD_SIZE;
use super::socket::Socket;
use super::state::{Client, Slots};
use super::watchdog::{Phase, Watchdog};

const STREAMS_PER_CONNECTION: u32 = 100;
/// The bytes that a client may send ahead, for one request and for all.
const WINDOWS: (u32, u32) = (256 << 10, 1 << 20);

pub async fn serve(socket: Socket, client: Rc<Client>) {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_PER_CONNECTION).max_send_buffer_size(64 << 10);
    builder.initial_window_size(WINDOWS.0).initial_connection_window_size(WINDOWS.1);
    builder.max_header_list_size(u32::try_from(HEAD_SIZE).unwrap_or(u32::MAX));
    let watchdog = &client.watchdog;
    let Some(Ok(mut connection)) = watchdog.guard(builder.handshake::<_, Bytes>(socket)).await else { return };
    watchdog.enter(Phase::Idle);
    let (streams, mut is_closing) = (Slots::default(), false);
    let serving = poll_fn(|cx| {
        // Streams have watchdogs of their own.
        if streams.used() > 0 {
            watchdog.enter(Phase::Idle);
        }
        if (client.door.is_closed.get() || watchdog.is_expired()) && !std::mem::replace(&mut is_closing, true) {
            watchdog.enter(Phase::Head);
            connection.graceful_shutdown();
        }
        while let Some(Ok((request, mut respond))) = ready!(connection.poll_accept(cx)) {
            let Some(slot) = client.shared.admit_stream(client.address) else {
                respond.send_reset(h2::Reason::REFUSED_STREAM);
                continue;
            };
            let (client, slots) = (Rc::clone(&client), (slot, streams.clone()));
            tokio::task::spawn_local(async move {
                let watchdog = client.shared.watchdogs.start();
                watchdog.guard(answer(&client, &watchdog, request, respond)).await;
                client.watchdog.enter(Phase::Idle);
                drop(slots);
            });
        }
        Poll::Ready(())
    });
    watchdog.guard(serving).await;
}

async fn answer(
    client: &Client,
    watchdog: &Rc<Watchdog>,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
) -> Option<()> {
    let (head, body) = request.into_parts();
    let respond = RefCell::new(respond);
    let inform = |response: Response<()>| drop(respond.borrow_mut().send_informational(response));
    let upload = Upload::new(Source::Http2(body), Rc::clone(watchdog));
    let mut answering = pin!(forward::answer(client, head, upload, &inform));
    let response = poll_fn(|cx| {
        let is_cancelled = respond.borrow_mut().poll_reset(cx).is_ready();
        if is_cancelled { Poll::Ready(None) } else { answering.as_mut().poll(cx).map(Some) }
    });
    let (head, mut reply) = response.await?.into_parts();
    let is_empty = reply.is_end_stream();
    let stream = respond.borrow_mut().send_response(Response::from_parts(head, ()), is_empty).ok()?;
    if !is_empty {
        let mut pump = Pump::new(stream);
        poll_fn(|cx| pump.poll(cx, &mut reply)).await.ok()?;
    }
    Some(())
}
