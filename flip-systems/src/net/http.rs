//! HTTP requests of scripts and of pools: one connection each, no proxy and no redirects, so that
//! the answer comes from the requested server.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::net::tls::{self, TrustAnchors};

/// A request.
pub(crate) struct HttpRequest {
    pub(crate) method: String,
    pub(crate) url: String,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    pub(crate) body: Vec<u8>,
    pub(crate) timeout: Duration,
    /// A file of certificates to trust, instead of the host's.
    pub(crate) ca_file: Option<String>,
    /// The files of a certificate and its key, to show to the server.
    pub(crate) identity: Option<[String; 2]>,
    /// How many bytes the body of the answer may have.
    pub(crate) max_response_len: usize,
}

/// The answer.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    pub(crate) body: Vec<u8>,
}

/// Sends a request, and reads the whole answer.
pub(crate) async fn send(ask: HttpRequest) -> Result<HttpResponse, String> {
    let (url, timeout) = (origin(&ask.url), ask.timeout);
    match tokio::time::timeout(timeout, exchange(ask)).await {
        Ok(Ok(answered)) => Ok(answered),
        Ok(Err(error)) => Err(format!("http: {url}: {error}")),
        Err(_) => Err(format!("http: {url}: no answer within {timeout:?}")),
    }
}

/// Returns the scheme, host and port of a URL, for errors. All other parts may be secrets, and errors
/// reach the log and the other servers.
fn origin(url: &str) -> String {
    let origin = url.parse::<Uri>().ok().and_then(|uri| {
        let port = uri.port().map(|port| format!(":{port}")).unwrap_or_default();
        Some(format!("{}://{}{port}", uri.scheme_str()?, uri.host()?))
    });
    origin.unwrap_or_else(|| "`url`".to_owned())
}

async fn exchange(ask: HttpRequest) -> Result<HttpResponse, String> {
    let uri: Uri = ask.url.parse().map_err(|error| format!("not a URL: {error}"))?;
    let host = uri.host().ok_or("expected a whole URL, like http://host/path")?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let tls = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        _ => return Err("expected a URL that begins with http:// or https://".to_owned()),
    };
    let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
    let (request, longest) = (request(&ask, &uri)?, ask.max_response_len);
    let stream =
        TcpStream::connect((host, port)).await.map_err(|error| format!("cannot connect: {error}"))?;
    if !tls {
        return send_on_stream(stream, request, longest).await;
    }
    let client = tls_config(ask.ca_file, ask.identity).await?;
    send_on_stream(tls::handshake(stream, host, client).await?, request, longest).await
}

fn request(ask: &HttpRequest, uri: &Uri) -> Result<Request<Full<Bytes>>, String> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut request = Request::builder().method(ask.method.as_str()).uri(path);
    for (name, value) in &ask.headers {
        request = request.header(name.as_str(), value.as_slice());
    }
    let mut request = request
        .body(Full::new(Bytes::from(ask.body.clone())))
        .map_err(|error| format!("cannot send the request: {error}"))?;
    if !request.headers().contains_key(HOST) {
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let authority = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
        let value = HeaderValue::from_str(authority).map_err(|error| error.to_string())?;
        request.headers_mut().insert(HOST, value);
    }
    Ok(if ask.body.is_empty() { with_content_length(request) } else { request })
}

async fn send_on_stream(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Full<Bytes>>,
    longest: usize,
) -> Result<HttpResponse, String> {
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    let talk = async {
        let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, longest)
            .collect()
            .await
            .map_err(|error| format!("the body: {error} (at most {longest} bytes)"))?;
        let headers = parts.headers.iter();
        Ok(HttpResponse {
            status: parts.status.as_u16(),
            headers: headers.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect(),
            body: body.to_bytes().to_vec(),
        })
    };
    tokio::pin!(talk);
    // Polled within this future, so that dropping it closes the connection.
    tokio::select! {
        biased;
        answered = &mut talk => answered,
        ended = connection => match ended {
            Ok(()) => talk.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

/// Returns the TLS settings for the certificates of a file, or for those of this host, which are
/// built once.
async fn tls_config(
    ca_file: Option<String>,
    identity: Option<[String; 2]>,
) -> Result<Arc<ClientConfig>, String> {
    static HOST: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    if ca_file.is_none()
        && identity.is_none()
        && let Some(client) = HOST.get()
    {
        return Ok(Arc::clone(client));
    }
    let made = tokio::task::spawn_blocking(move || {
        if let Some([certificate, key]) = identity {
            let client =
                tls::client_config(ca_file.as_deref().map_or(TrustAnchors::Host, TrustAnchors::File))?;
            return tls::with_identity(client, &certificate, &key).map(Arc::new);
        }
        match ca_file {
            None => Ok(Arc::clone(HOST.get_or_init({
                let client = Arc::new(tls::client_config(TrustAnchors::Host)?);
                move || client
            }))),
            Some(file) => tls::client_config(TrustAnchors::File(&file)).map(Arc::new),
        }
    });
    made.await.map_err(|error| error.to_string())?
}

/// Adds `Content-Length: 0` to a request without a body if its method has one; some servers refuse
/// the request otherwise.
pub(crate) fn with_content_length<B>(mut request: Request<B>) -> Request<B> {
    if [Method::POST, Method::PUT, Method::PATCH].contains(request.method()) {
        request.headers_mut().entry(CONTENT_LENGTH).or_insert(HeaderValue::from_static("0"));
    }
    request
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
