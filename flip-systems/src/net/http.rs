//! The HTTP/1.1 client of scripts, etcd pools, health checks and the command line.
//!
//! Each request gets its own connection. No redirect is followed, and no proxy is used unless the
//! request names one, so the response comes from the requested server.
//!
//! `send` does a whole request, from the URL to the body. The HTTP health check opens its own
//! connection, and uses only `build_request`, `exchange` and `read_body`.

mod connection;
mod error;
mod target;

use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::Uri;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use self::connection::exchange;
pub(crate) use self::connection::{ResponseBody, build_request, describe_error, read_body};
pub(crate) use self::error::{HttpError, HttpErrorKind};
use self::error::{connection_error, local_error};
use self::target::Target;
use crate::net::tls::{self, TrustAnchors};

const USER_AGENT: &str = concat!("flip/", env!("CARGO_PKG_VERSION"));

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
    /// The name in the server's certificate, if that is not the host of the URL.
    pub(crate) tls_name: Option<String>,
    pub(crate) accepts_any_certificate: bool,
    /// The files of the client certificate and its key.
    pub(crate) identity: Option<[String; 2]>,
    /// The maximum size of the response body, in bytes.
    pub(crate) max_response_len: usize,
    /// The number of lines after which the rest of the body is not awaited.
    pub(crate) lines: Option<usize>,
    /// The URL of an HTTP proxy.
    pub(crate) proxy: Option<String>,
    /// A Unix socket to connect to, instead of the host of the URL.
    pub(crate) unix_socket: Option<String>,
}

/// A connection by TCP or by a Unix socket.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A response with its whole body.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    pub(crate) body: Vec<u8>,
}

/// Sends a request, and reads the whole response.
pub(crate) async fn send(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let context = format!("http: {}", origin(&request.url));
    let timeout = request.timeout;

    let result = match tokio::time::timeout(timeout, send_without_timeout(request)).await {
        Ok(result) => result,
        Err(_elapsed) => Err(HttpErrorKind::Timeout.with(format!("no answer within {timeout:?}"))),
    };
    result.map_err(|error| error.context(&context))
}

/// Does the work of [`send`], without a time limit: connects, sends, and reads the response.
async fn send_without_timeout(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let target = Target::parse(&request.url).map_err(local_error)?;
    let proxy =
        request.proxy.as_deref().map(Target::parse).transpose().map_err(|why| local_error(why).of_proxy())?;
    // Before any connection, so that a missing file is reported even if the target is down.
    let tls_config =
        if target.is_tls { Some(tls_config(&request).await.map_err(local_error)?) } else { None };
    let HttpRequest { method, mut headers, body, tls_name, max_response_len, lines, unix_socket, .. } =
        request;

    let mut path = target.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let mut defaults =
        vec![("user-agent", Some(USER_AGENT.to_owned())), ("authorization", target.authorization.clone())];
    let stream: Box<dyn Stream> = match &proxy {
        None => match &unix_socket {
            Some(socket) => Box::new(connect_unix(socket).await?),
            None => Box::new(target.connect().await?),
        },
        Some(proxy) if proxy.is_tls => {
            return Err(local_error("expected a URL that begins with http://").of_proxy());
        }
        Some(proxy) if target.is_tls => Box::new(proxy.tunnel(&target).await.map_err(HttpError::of_proxy)?),
        Some(proxy) => {
            // Without a tunnel, the proxy reads the target from the request line.
            path = format!("http://{}{path}", target.authority);
            defaults.push(("proxy-authorization", proxy.authorization.clone()));
            Box::new(proxy.connect().await.map_err(HttpError::of_proxy)?)
        }
    };

    add_missing_headers(&mut headers, defaults);
    let request = build_request(&method, &path, &target.authority, &headers, body).map_err(local_error)?;

    let tls_name = tls_name.as_ref().unwrap_or(&target.host);
    let response = match tls_config {
        Some(config) => exchange(start_tls(stream, tls_name, config).await?, request).await,
        None => exchange(stream, request).await,
    };
    let (head, body) = response.map_err(describe_error).map_err(connection_error)?.into_parts();
    let headers =
        head.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
    let body = read_body(body, max_response_len, lines).await?;
    Ok(HttpResponse { status: head.status.as_u16(), headers, body })
}

/// Appends each default header that has a value, unless the caller has given that header.
fn add_missing_headers(headers: &mut Vec<(String, Vec<u8>)>, defaults: Vec<(&str, Option<String>)>) {
    for (name, value) in defaults {
        let is_given = headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name));
        if !is_given && let Some(value) = value {
            headers.push((name.to_owned(), value.into_bytes()));
        }
    }
}

async fn connect_unix(socket: &str) -> Result<UnixStream, HttpError> {
    UnixStream::connect(socket).await.map_err(|error| {
        // A socket is missing while its server restarts, so that is worth a retry.
        let is_lasting = matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput);
        let kind = if is_lasting { HttpErrorKind::Local } else { HttpErrorKind::Connection };
        kind.with(format!("cannot connect to {socket}: {error}"))
    })
}

async fn start_tls<S: Stream>(
    stream: S,
    host: &str,
    config: Arc<ClientConfig>,
) -> Result<TlsStream<S>, HttpError> {
    let name = tls::server_name(host).map_err(local_error)?;
    TlsConnector::from(config).connect(name, stream).await.map_err(|error| {
        let is_refusal = error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>());
        let kind = if is_refusal { HttpErrorKind::Tls } else { HttpErrorKind::Connection };
        kind.with(tls::describe_failed_handshake(host, &error))
    })
}

/// Returns the TLS settings for a request. The default ones, which trust the host's certificates
/// and have no client certificate, are cached.
async fn tls_config(request: &HttpRequest) -> Result<Arc<ClientConfig>, String> {
    static DEFAULT: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    let ca_file = request.ca_file.clone();
    let identity = request.identity.clone();
    let accepts_any = request.accepts_any_certificate;

    let is_default = ca_file.is_none() && identity.is_none() && !accepts_any;
    if is_default && let Some(config) = DEFAULT.get() {
        return Ok(Arc::clone(config));
    }

    let config = tokio::task::spawn_blocking(move || {
        let trust = match &ca_file {
            _ if accepts_any => TrustAnchors::AcceptAny,
            Some(file) => TrustAnchors::File(file),
            None => TrustAnchors::Host,
        };
        tls::with_identity(tls::client_config(trust)?, identity.as_ref())
    });
    let config = Arc::new(config.await.map_err(|error| error.to_string())??);
    Ok(if is_default { Arc::clone(DEFAULT.get_or_init(|| config)) } else { config })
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

#[cfg(test)]
mod tests {
    use super::*;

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
