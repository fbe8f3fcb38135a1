//! Serves a client's HTTP/2 connection with the `h2` crate. Each stream runs in a task of its own, which passes the
//! request to [`forward`].

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::Poll;

use bytes::Bytes;
use daemon::task;
use h2::server::SendResponse;
use h2::{FlowControl, RecvStream};
use http::header::DATE;
use http::{HeaderValue, Request, Response};
use hyper::body::Body;

use super::accounting::BACKLOG;
use super::body::{BodySender, RequestBody, Source};
use super::forward;
use super::headers::MAX_HEAD_BYTES;
use super::socket::Socket;
use super::state::Client;
use super::watchdog::{Phase, Watchdog};

const STREAMS_PER_CONNECTION: u32 = 100;
/// The flow-control window of one request, in bytes.
const STREAM_WINDOW: u32 = 256 << 10;
/// The flow-control window of the whole connection, in bytes.
const CONNECTION_WINDOW: u32 = 1 << 20;
/// The maximum number of bytes of one response that are buffered until the connection can send them.
const SEND_BUFFER: usize = 64 << 10;

pub async fn serve(socket: Socket, client: Rc<Client>) {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_PER_CONNECTION).max_send_buffer_size(SEND_BUFFER);
    builder.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    builder.max_header_list_size(u32::try_from(MAX_HEAD_BYTES).unwrap_or(u32::MAX));
    let watchdog = &client.watchdog;
    let Some(Ok(mut connection)) = watchdog.guard(builder.handshake::<_, Bytes>(socket)).await else { return };
    watchdog.enter(Phase::Idle);
    let streams = &client.account.streams;
    let mut is_closing = false;
    // Request data that `h2` has received and nobody has read yet counts against the connection's memory.
    let mut windows: Vec<Weak<FlowControl>> = Vec::new();
    // A charge is an adjustable number of bytes in the connection's memory account.
    let mut uploads = client.account.charge(0);
    let serving = poll_fn(|cx| {
        // A watchdog is an idle timer, and `enter` restarts it. Each stream has a separate watchdog, so the
        // connection's watchdog must not expire while there are streams.
        if streams.used() > 0 {
            watchdog.enter(Phase::Idle);
        }
        if (client.bound.is_draining() || watchdog.is_expired()) && !is_closing {
            is_closing = true;
            // `Phase::Head` has a short timeout, within which the client must acknowledge the shutdown.
            watchdog.enter(Phase::Head);
            connection.graceful_shutdown();
        }
        while let Poll::Ready(accepted) = connection.poll_accept(cx) {
            let Some(Ok((mut request, mut respond))) = accepted else { return Poll::Ready(()) };
            let Some(slot) = client.shared.admit_stream(&client.usage) else {
                respond.send_reset(h2::Reason::REFUSED_STREAM);
                continue;
            };
            let window = Rc::new(request.body_mut().flow_control().clone());
            if !request.body().is_end_stream() {
                windows.push(Rc::downgrade(&window));
            }
            let client = Rc::clone(&client);
            // The task holds these until it ends. `slot` counts the stream against the shared limits, the clone of
            // `streams` counts it for this connection, and `window` keeps its entry in `windows` alive.
            let slots = (slot, streams.clone(), window);
            tokio::task::spawn_local(task::local::isolated(async move {
                let watchdog = client.watchdogs.start(None);
                watchdog.guard(handle(&client, &watchdog, request, respond)).await;
                client.watchdog.enter(Phase::Idle);
                drop(slots);
            }));
        }
        windows.retain(|window| window.strong_count() > 0);
        uploads.set(windows.iter().filter_map(Weak::upgrade).map(|window| window.used_capacity()).sum());
        Poll::Pending
    });
    watchdog.guard(serving).await;
}

async fn handle(client: &Client, watchdog: &Rc<Watchdog>, request: Request<RecvStream>, respond: SendResponse<Bytes>) {
    let (head, body) = request.into_parts();
    let respond = RefCell::new(respond);
    // Forwards an informational (1xx) response to the client.
    let inform = |response: Response<()>| drop(respond.borrow_mut().send_informational(response));
    let upload = RequestBody::new(Source::Http2(body), Rc::clone(watchdog));
    let mut handling = pin!(forward::handle(client, head, upload, &inform));
    let response = poll_fn(|cx| {
        let is_cancelled = respond.borrow_mut().poll_reset(cx).is_ready();
        if is_cancelled { Poll::Ready(None) } else { handling.as_mut().poll(cx).map(Some) }
    });
    let Some(response) = response.await else { return };
    let (mut head, mut reply) = response.into_parts();
    // A proxy must add a missing Date header (RFC 9110, section 6.6.1). For HTTP/1.1, hyper does this.
    if !head.headers.contains_key(DATE) {
        let now = jiff::Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let Ok(date) = HeaderValue::try_from(now) else { return };
        head.headers.insert(DATE, date);
    }
    let is_empty = reply.is_end_stream();
    let Ok(stream) = respond.borrow_mut().send_response(Response::from_parts(head, ()), is_empty) else { return };
    if !is_empty {
        let mut sender = BodySender::new(stream);
        let buffered_bytes = reply.size_hint().upper().map_or(SEND_BUFFER, |length| SEND_BUFFER.min(length as usize));
        let mut charge = client.account.charge(0);
        let sending = poll_fn(|cx| {
            let polled = sender.poll(cx, &mut reply);
            // If the client does not read a large response, the kernel's buffers fill up too. `BACKLOG` is the estimate
            // that includes them.
            let is_large = buffered_bytes == SEND_BUFFER;
            charge.set(if sender.is_blocked() && is_large { BACKLOG } else { buffered_bytes });
            polled
        });
        // If the body fails, the stream has been reset already.
        let _ = sending.await;
    }
}
