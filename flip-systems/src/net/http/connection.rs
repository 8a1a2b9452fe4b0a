//! One HTTP/1.1 request on a connection that is already open, with or without TLS. A caller uses
//! `build_request`, `exchange` and `read_body`, in this order.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use super::error::{HttpError, HttpErrorKind};

/// The maximum number of header fields in a response.
const MAX_HEADERS: usize = 1000;

pub(crate) type ResponseBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// Builds a request. `host` becomes its `Host` header, unless `headers` has one.
pub(crate) fn build_request(
    method: &str,
    path: &str,
    host: &str,
    headers: &[(String, impl AsRef<[u8]>)],
    body: Vec<u8>,
) -> Result<Request<Full<Bytes>>, String> {
    let mut request = Request::builder().method(method).uri(path);
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        request = request.header(HOST, host);
    }
    for (name, value) in headers {
        request = request.header(name, value.as_ref());
    }
    request.body(Full::from(body)).map_err(|error| format!("invalid request: {error}"))
}

/// Sends one request on a connection, and waits for the head of the response. It spawns no task:
/// dropping the future, or later the body, closes the connection.
///
/// # Errors
/// When the connection fails, or the peer does not speak HTTP.
pub async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    mut request: Request<Full<Bytes>>,
) -> hyper::Result<Response<ResponseBody>> {
    // Some servers refuse these methods without a length, even if there is no body.
    let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
    if expects_body && request.body().is_end_stream() {
        request.headers_mut().entry(CONTENT_LENGTH).or_insert(HeaderValue::from_static("0"));
    }

    // Accepts the responses that browsers accept.
    let (mut sender, connection) = http1::Builder::new()
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .max_headers(MAX_HEADERS)
        .handshake(TokioIo::new(stream))
        .await?;
    // hyper does I/O only while its connection future is polled. No task is spawned for that
    // future: it is polled here until the head arrives, and then by the response body. The wrapper
    // never completes, so it can still be polled after the connection has ended.
    let mut connection: Connection = Box::pin(async {
        // hyper also reports an error of the connection through the response or its body.
        let _ = connection.await;
        std::future::pending().await
    });

    let response = tokio::select! {
        biased;
        response = sender.send_request(request) => response?,
        never = &mut connection => match never {},
    };
    Ok(response.map(|body| BodyWithConnection { body, connection }.boxed_unsync()))
}

/// The future that does the I/O of a connection while it is polled.
type Connection = Pin<Box<dyn Future<Output = Infallible> + Send>>;

/// A response body that owns its connection, and polls it while the body is read.
struct BodyWithConnection {
    body: Incoming,
    connection: Connection,
}

impl Body for BodyWithConnection {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let _always_pending = self.connection.as_mut().poll(cx);
        Pin::new(&mut self.body).poll_frame(cx)
    }
}

/// Reads a body to its end, or to the end of so many `lines`. More than `max_len` bytes are an
/// error.
pub(crate) async fn read_body(
    body: ResponseBody,
    max_len: usize,
    lines: Option<usize>,
) -> Result<Vec<u8>, HttpError> {
    let mut body = Limited::new(body, max_len);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            let is_too_large = error.is::<LengthLimitError>();
            let kind = if is_too_large { HttpErrorKind::TooLarge } else { HttpErrorKind::Connection };
            kind.with(format!("cannot read the body (at most {max_len} bytes): {error}"))
        })?;
        bytes.extend(frame.into_data().unwrap_or_default());

        if let Some(end) = lines.and_then(|lines| end_of_lines(&bytes, lines)) {
            bytes.truncate(end);
            break;
        }
    }
    Ok(bytes)
}

/// Returns the length of the first `lines` lines, at least one; `None` if they are not complete.
fn end_of_lines(bytes: &[u8], lines: usize) -> Option<usize> {
    let mut newlines = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
    let (at, _) = newlines.nth(lines.saturating_sub(1))?;
    Some(at + 1)
}

/// Describes an error of [`exchange`] with its cause, which is more specific than hyper's text.
pub(crate) fn describe_error(error: hyper::Error) -> String {
    match std::error::Error::source(&error) {
        Some(cause) => format!("no HTTP response: {error}: {cause}"),
        None => format!("no HTTP response: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_body_is_streamed_and_dropping_it_closes_the_connection() {
        let (client, mut server) = tokio::io::duplex(4096);
        let serve = async {
            let mut request = [0; 4096];
            let len = server.read(&mut request).await.unwrap();
            assert_eq!(&request[..len], b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n");
            server.write_all(b"HTTP/1.1 200 OK\r\nx-folded : a\r\n b\r\n\r\n").await.unwrap();
        };
        let request = build_request("POST", "/", "b", &[("Host".to_owned(), "a")], Vec::new()).unwrap();
        let (response, ()) = tokio::join!(exchange(client, request), serve);
        let mut body = response.unwrap().into_body();
        for part in ["one", "two"] {
            server.write_all(part.as_bytes()).await.unwrap();
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), part);
        }
        drop(body);
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    }
}
