//! The HTTP/1.1 client of scripts, etcd pools, health checks and the command line.
//!
//! Each request gets its own connection. No proxy is used and no redirect is followed, so the
//! response comes from the requested server.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::net::tls::{self, TrustAnchors};

/// The maximum number of header fields in a response.
const MAX_HEADERS: usize = 1000;

pub(crate) type ResponseBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// A request to a URL, for [`send`].
pub(crate) struct HttpRequest {
    pub(crate) method: String,
    pub(crate) url: String,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    pub(crate) body: Vec<u8>,
    pub(crate) timeout: Duration,
    /// A file of certificates to trust, instead of the host's.
    pub(crate) ca_file: Option<String>,
    /// The files of the client certificate and its key.
    pub(crate) identity: Option<[String; 2]>,
    /// The maximum size of the response body, in bytes.
    pub(crate) max_response_len: usize,
}

/// A response with its whole body.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    pub(crate) body: Vec<u8>,
}

/// Sends a request, and reads the whole response.
pub(crate) async fn send(request: HttpRequest) -> Result<HttpResponse, String> {
    let url = origin(&request.url);
    let timeout = request.timeout;
    match tokio::time::timeout(timeout, fetch(request)).await {
        Ok(result) => result.map_err(|error| format!("http: {url}: {error}")),
        Err(_) => Err(format!("http: {url}: no answer within {timeout:?}")),
    }
}

/// Returns the scheme, host and port of a URL, for errors. All other parts may be secrets, and
/// errors reach the log and the other servers.
fn origin(url: &str) -> String {
    let origin = url.parse::<Uri>().ok().and_then(|uri| {
        let port = uri.port().map(|port| format!(":{port}")).unwrap_or_default();
        Some(format!("{}://{}{port}", uri.scheme_str()?, uri.host()?))
    });
    origin.unwrap_or_else(|| "`url`".to_owned())
}

async fn fetch(request: HttpRequest) -> Result<HttpResponse, String> {
    let HttpRequest { method, url, headers, body, ca_file, identity, max_response_len, .. } = request;
    let uri: Uri = url.parse().map_err(|error| format!("not a URL: {error}"))?;
    let host = uri.host().ok_or("expected an absolute URL, such as http://host/path")?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let tls = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        _ => return Err("expected a URL that begins with http:// or https://".to_owned()),
    };
    let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let host_and_port = authority.rsplit_once('@').map_or(authority, |(_user, rest)| rest);
    let request = build_request(&method, path, host_and_port, &headers, body)?;
    let stream =
        TcpStream::connect((host, port)).await.map_err(|error| format!("cannot connect: {error}"))?;
    let response = if tls {
        let config = tls_config(ca_file, identity).await?;
        exchange(tls::handshake(stream, host, config).await?, request).await
    } else {
        exchange(stream, request).await
    };
    let (head, body) = response.map_err(describe_error)?.into_parts();
    let headers = head.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
    let headers = headers.collect();
    Ok(HttpResponse { status: head.status.as_u16(), headers, body: read_body(body, max_response_len).await? })
}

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

/// Reads a whole body. One of more than `max_len` bytes is an error.
pub(crate) async fn read_body(body: ResponseBody, max_len: usize) -> Result<Vec<u8>, String> {
    let body = Limited::new(body, max_len).collect().await;
    let body = body.map_err(|error| format!("cannot read the body (at most {max_len} bytes): {error}"))?;
    Ok(body.to_bytes().into())
}

/// Describes an error of [`exchange`] with its cause, which is more specific than hyper's text.
pub(crate) fn describe_error(error: hyper::Error) -> String {
    match std::error::Error::source(&error) {
        Some(cause) => format!("no HTTP response: {error}: {cause}"),
        None => format!("no HTTP response: {error}"),
    }
}

/// Returns the TLS settings for a request. The default ones, which trust the host's certificates
/// and have no client certificate, are cached.
async fn tls_config(
    ca_file: Option<String>,
    identity: Option<[String; 2]>,
) -> Result<Arc<ClientConfig>, String> {
    static DEFAULT: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    let is_default = ca_file.is_none() && identity.is_none();
    if is_default && let Some(config) = DEFAULT.get() {
        return Ok(Arc::clone(config));
    }
    let config = tokio::task::spawn_blocking(move || {
        let config = tls::client_config(ca_file.as_deref().map_or(TrustAnchors::Host, TrustAnchors::File))?;
        match identity {
            Some([certificate, key]) => tls::with_identity(config, &certificate, &key),
            None => Ok(config),
        }
    });
    let config = Arc::new(config.await.map_err(|error| error.to_string())??);
    Ok(if is_default { Arc::clone(DEFAULT.get_or_init(|| config)) } else { config })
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

    #[test]
    fn errors_name_only_the_origin_of_a_url() {
        for (url, shown) in [
            ("https://shop:SECRET@example.org/hooks/SECRET?token=SECRET", "https://example.org"),
            ("http://[fd00::1]:81?SECRET", "http://[fd00::1]:81"),
            ("example.org/SECRET", "`url`"),
            ("http://example.org/a SECRET", "`url`"),
        ] {
            assert_eq!(origin(url), shown);
        }
    }
}
