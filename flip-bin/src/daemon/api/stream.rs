//! Server-sent events: a response that continues as long as the client keeps up.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::error::ApiError;
use crate::shared::lock;

/// The limit on open streams, for readers and for admins each. Every stream occupies a connection.
pub const MAX_STREAMS: usize = 64;
/// How many chunks are buffered for a slow client before the writer waits.
const MAX_QUEUED_CHUNKS: usize = 16;
/// How long a client may read nothing before its stream is closed.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an idle stream sends a comment, so that proxies keep it open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The writing end of a stream.
pub struct SseWriter {
    chunks: mpsc::Sender<Bytes>,
    final_chunk: Arc<Mutex<Option<Bytes>>>,
    _slot: OwnedSemaphorePermit,
}

/// The client has disconnected, or is too slow.
#[derive(Debug)]
pub struct SseClosedError;

impl SseWriter {
    /// Opens a stream, if `streams` has a free slot.
    pub fn open(streams: &Arc<Semaphore>) -> Result<(Self, Response), ApiError> {
        let slot = Arc::clone(streams).try_acquire_owned().map_err(|_| {
            let message = "too many open streams";
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_streams", message)
                .hint("close a stream, or poll instead")
        })?;

        let (chunks, inbox) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let final_chunk = Arc::new(Mutex::new(None));
        let body = SseBody { inbox, final_chunk: Arc::clone(&final_chunk) };

        let mut response = Body::new(body).into_response();
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        // Without this header, nginx buffers some kilobytes before it forwards them.
        response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        Ok((Self { chunks, final_chunk, _slot: slot }, response))
    }

    /// Sends an event, once there is room for it.
    pub async fn send(&self, id: Option<u64>, kind: Option<&str>, data: &str) -> Result<(), SseClosedError> {
        self.send_chunk(format_event(id, kind, data)).await
    }

    /// Waits for `future`, and keeps the stream alive meanwhile.
    pub async fn with_keepalive<T>(&self, future: impl Future<Output = T>) -> Result<T, SseClosedError> {
        let mut future = std::pin::pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return Ok(output),
                () = self.chunks.closed() => return Err(SseClosedError),
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => self.send_chunk(Bytes::from_static(b": alive\n\n")).await?,
            }
        }
    }

    /// Sends a chunk, such as one from [`format_event`], once there is room for it.
    pub async fn send_chunk(&self, chunk: Bytes) -> Result<(), SseClosedError> {
        match timeout(SLOW_READER_TIMEOUT, self.chunks.send(chunk)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(SseClosedError),
            Err(_) => {
                let message = format!("stream closed: the client read nothing for {SLOW_READER_TIMEOUT:?}");
                tracing::info!("API: {message}");
                let why = ApiError::new(StatusCode::REQUEST_TIMEOUT, "slow_reader", message)
                    .hint("resume from the last id received, with the header Last-Event-ID");
                self.close_with_error(&why);
                Err(SseClosedError)
            }
        }
    }

    /// Sets the `error` event that is sent last, after this writer is dropped.
    pub fn close_with_error(&self, why: &ApiError) {
        *lock(&self.final_chunk) = Some(error_event(why));
    }
}

fn error_event(why: &ApiError) -> Bytes {
    let line = String::from_utf8(super::json::bytes(&why.body()).to_vec()).unwrap_or_default();
    format_event(None, Some("error"), line.trim_end())
}

pub fn is_stream(response: &Response) -> bool {
    response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream")
}

/// Ends a stream with an `error` event as soon as `error` completes. Queued events are dropped.
pub fn close_on(response: Response, error: impl Future<Output = ApiError> + Send + 'static) -> Response {
    response.map(|events| Body::new(ClosableBody { events: Some(events), error: Box::pin(error) }))
}

struct ClosableBody {
    /// `None` after the error.
    events: Option<Body>,
    error: Pin<Box<dyn Future<Output = ApiError> + Send>>,
}

impl hyper::body::Body for ClosableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let Some(events) = &mut this.events else { return Poll::Ready(None) };
        let Poll::Ready(why) = this.error.as_mut().poll(cx) else { return Pin::new(events).poll_frame(cx) };

        this.events = None;
        Poll::Ready(Some(Ok(Frame::data(error_event(&why)))))
    }
}

/// Formats an event as in the HTML standard. `data` is one line.
pub fn format_event(id: Option<u64>, kind: Option<&str>, data: &str) -> Bytes {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    let kind = kind.map(|kind| format!("event: {kind}\n")).unwrap_or_default();
    format!("{id}{kind}data: {data}\n\n").into()
}

/// The reading end of a stream.
struct SseBody {
    inbox: mpsc::Receiver<Bytes>,
    final_chunk: Arc<Mutex<Option<Bytes>>>,
}

impl hyper::body::Body for SseBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        // The final chunk follows once the writer is gone and the queue is empty.
        let chunk = ready!(self.inbox.poll_recv(cx)).or_else(|| lock(&self.final_chunk).take());
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    #[ignore = "system"]
    async fn a_stalled_client_is_disconnected_with_an_error() {
        let streams = Arc::new(Semaphore::new(1));
        let (writer, response) = SseWriter::open(&streams).unwrap();
        assert!(SseWriter::open(&streams).is_err(), "no more than there is room for");
        let mut sent = 0;
        while writer.send(Some(sent), None, "x").await.is_ok() {
            sent += 1;
        }
        assert_eq!(sent, MAX_QUEUED_CHUNKS as u64, "what waits is bounded");
        drop(writer);
        let text = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8(text.to_vec()).unwrap();
        assert!(text.starts_with("id: 0\ndata: x\n\nid: 1\ndata: x\n\n"), "{text}");
        let (_, end) = text.split_once("event: error\ndata: ").unwrap();
        assert!(end.contains(r#""code":"slow_reader""#) && end.ends_with("\n\n"), "{end}");
        assert!(SseWriter::open(&streams).is_ok(), "its place is free again");
    }

    #[tokio::test]
    async fn a_disconnect_cancels_the_wait() {
        let streams = Arc::new(Semaphore::new(1));
        let (writer, response) = SseWriter::open(&streams).unwrap();
        assert_eq!(writer.with_keepalive(std::future::ready(7)).await.unwrap(), 7);
        drop(response);
        assert!(writer.with_keepalive(std::future::pending::<()>()).await.is_err());
        assert!(writer.send(None, None, "x").await.is_err());
    }
}
