//! The HTTP/1.1 client of scripts, etcd pools, health checks and the command line.
//!
//! Each request gets its own connection. No redirect is followed, and no proxy is used unless the
//! request names one, so the response comes from the requested server.
//!
//! `send` does a whole request, from the URL to the body. The HTTP health check opens its own
//! connection, and uses only `build_request`, `exchange` and `read_body`.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::net::tls::{self, TrustAnchors};

/// The maximum number of header fields in a response.
const MAX_HEADERS: usize = 1000;
const MAX_PROXY_RESPONSE_LEN: usize = 16 * 1024;
const USER_AGENT: &str = concat!("flip/", env!("CARGO_PKG_VERSION"));

pub(crate) type ResponseBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// A request to a URL, for [`send`].
#[derive(Default)]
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
    /// The number of lines after which the rest of the body is not awaited.
    pub(crate) lines: Option<usize>,
    /// The URL of an HTTP proxy.
    pub(crate) proxy: Option<String>,
}

/// A response with its whole body.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    pub(crate) body: Vec<u8>,
}

/// The reason why a request has no response.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    pub(crate) kind: HttpErrorKind,
    /// One line for the operator.
    pub(crate) message: String,
}

/// Tells a caller whether to try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HttpErrorKind {
    /// This host cannot send it: a setting is wrong, a file is missing, or there is no route.
    Local,
    /// The two ends do not accept each other's certificate or protocol.
    Tls,
    /// The response exceeds the limit.
    TooLarge,
    /// The name was not resolved, or the connection was refused or lost. A retry may succeed.
    Connection,
    /// No whole response came in time. A retry may succeed.
    Timeout,
}

impl HttpErrorKind {
    #[cfg(feature = "lua")]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Tls => "tls",
            Self::TooLarge => "too_large",
            Self::Connection => "connection",
            Self::Timeout => "timeout",
        }
    }

    pub(crate) fn with(self, message: impl ToString) -> HttpError {
        HttpError { kind: self, message: message.to_string() }
    }
}

impl HttpError {
    fn context(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Marks this as an error of the proxy, not of the target.
    fn of_proxy(self) -> Self {
        self.context("proxy")
    }
}

impl From<HttpError> for String {
    fn from(error: HttpError) -> Self {
        error.message
    }
}

fn local_error(message: impl ToString) -> HttpError {
    HttpErrorKind::Local.with(message)
}

fn connection_error(message: impl ToString) -> HttpError {
    HttpErrorKind::Connection.with(message)
}

/// Sends a request, and reads the whole response.
pub(crate) async fn send(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let context = format!("http: {}", origin(&request.url));
    let timeout = request.timeout;

    let result = match tokio::time::timeout(timeout, fetch(request)).await {
        Ok(result) => result,
        Err(_elapsed) => Err(HttpErrorKind::Timeout.with(format!("no answer within {timeout:?}"))),
    };
    result.map_err(|error| error.context(&context))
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

/// The parts of a URL that a connection needs.
struct Target {
    uri: Uri,
    is_tls: bool,
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// The value of the `Host` header.
    authority: String,
    /// The user and the password in the URL, as the value of an `Authorization` header.
    login: Option<String>,
}

impl Target {
    fn parse(url: &str) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|error| format!("not a URL: {error}"))?;
        let authority = uri.authority().ok_or("expected an absolute URL, such as http://host/path")?;
        let is_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err("expected a URL that begins with http:// or https://".to_owned()),
        };

        let (login, host_and_port) = match authority.as_str().rsplit_once('@') {
            Some((login, rest)) => (Some(basic_authorization(login)), rest),
            None => (None, authority.as_str()),
        };
        Ok(Self {
            is_tls,
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
            authority: host_and_port.to_owned(),
            login,
            uri,
        })
    }

    async fn connect(&self) -> Result<TcpStream, HttpError> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(|error| {
            // This host has no route, or its own firewall forbids the connection.
            let is_local =
                matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::PermissionDenied);
            let kind = if is_local { HttpErrorKind::Local } else { HttpErrorKind::Connection };
            kind.with(format!("cannot connect: {error}"))
        })?;

        // Otherwise the request waits for the delayed ACK of the TLS handshake's last message.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }

    /// Asks this proxy for a tunnel to `target` (RFC 9110, CONNECT).
    async fn tunnel(&self, target: &Self) -> Result<TcpStream, HttpError> {
        let mut stream = self.connect().await?;
        let to = format!("{}:{}", target.uri.host().unwrap_or_default(), target.port);
        let login = self.login.as_ref().map(|login| format!("Proxy-Authorization: {login}\r\n"));
        let request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{}\r\n", login.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.map_err(connection_error)?;

        // Byte by byte, because what follows the head belongs to the tunnel.
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && head.len() < MAX_PROXY_RESPONSE_LEN {
            head.push(stream.read_u8().await.map_err(connection_error)?.into());
        }
        let status = head.split(' ').nth(1).unwrap_or_default();
        if status.starts_with('2') {
            return Ok(stream);
        }

        // With 5xx the proxy has not reached the target. Any other status means that the proxy does
        // not serve this host.
        let kind = if status.starts_with('5') { HttpErrorKind::Connection } else { HttpErrorKind::Local };
        Err(kind.with(format!("refused with status {}", status.escape_default())))
    }
}

/// Returns the value of an `Authorization` header for the `user:password` of a URL.
fn basic_authorization(login: &str) -> String {
    let decoded: Vec<u8> = percent_decode_str(login).collect();
    format!("Basic {}", STANDARD.encode(decoded))
}

async fn fetch(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let HttpRequest {
        method, url, mut headers, body, ca_file, identity, max_response_len, lines, proxy, ..
    } = request;
    let target = Target::parse(&url).map_err(local_error)?;
    let proxy = proxy.as_deref().map(Target::parse).transpose().map_err(|why| local_error(why).of_proxy())?;
    // Before any connection, so that a missing file is reported even if the target is down.
    let tls_config =
        if target.is_tls { Some(tls_config(ca_file, identity).await.map_err(local_error)?) } else { None };

    let mut path = target.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let mut defaults =
        vec![("user-agent", Some(USER_AGENT.to_owned())), ("authorization", target.login.clone())];
    let stream = match &proxy {
        None => target.connect().await?,
        Some(proxy) if proxy.is_tls => {
            return Err(local_error("expected a URL that begins with http://").of_proxy());
        }
        Some(proxy) if target.is_tls => proxy.tunnel(&target).await.map_err(HttpError::of_proxy)?,
        Some(proxy) => {
            // Without a tunnel, the proxy reads the target from the request line.
            path = format!("http://{}{path}", target.authority);
            defaults.push(("proxy-authorization", proxy.login.clone()));
            proxy.connect().await.map_err(HttpError::of_proxy)?
        }
    };

    for (name, value) in defaults {
        let is_given = headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name));
        if !is_given && let Some(value) = value {
            headers.push((name.to_owned(), value.into_bytes()));
        }
    }
    let request = build_request(&method, &path, &target.authority, &headers, body).map_err(local_error)?;

    let response = match tls_config {
        Some(config) => exchange(start_tls(stream, &target.host, config).await?, request).await,
        None => exchange(stream, request).await,
    };
    let (head, body) = response.map_err(describe_error).map_err(connection_error)?.into_parts();
    let headers =
        head.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
    let body = read_body(body, max_response_len, lines).await?;
    Ok(HttpResponse { status: head.status.as_u16(), headers, body })
}

async fn start_tls(
    stream: TcpStream,
    host: &str,
    config: Arc<ClientConfig>,
) -> Result<TlsStream<TcpStream>, HttpError> {
    let name = tls::server_name(host).map_err(local_error)?;
    TlsConnector::from(config).connect(name, stream).await.map_err(|error| {
        let is_refusal = error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>());
        let kind = if is_refusal { HttpErrorKind::Tls } else { HttpErrorKind::Connection };
        kind.with(tls::describe_failed_handshake(host, &error))
    })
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
        tls::with_identity(config, identity.as_ref())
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
