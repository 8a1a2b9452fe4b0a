//! Check by one HTTP/1.1 request on a connection of its own: no pool, no proxy, no redirect.

use std::sync::Arc;

use flip_core::CheckFault;
use flip_core::config::checks::{CheckTls, HttpCheck};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HOST, USER_AGENT};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{run_blocking, tcp};
use crate::net::http::with_content_length;
use crate::net::one_line;
use crate::net::tls::{self, TrustAnchors};

/// How many bytes of a body are read.
const MAX_BODY_LEN: usize = 1 << 20;
/// How many header fields an answer may have.
const MAX_HEADERS: usize = 1000;

pub(super) async fn probe(check: &HttpCheck) -> Result<(), CheckFault> {
    let stream = tcp::connect(&check.to).await?;
    match &check.tls {
        None => exchange(stream, check).await?,
        Some(tls) => {
            let settings = tls.clone();
            let client = run_blocking(move || tls_config(&settings)).await??;
            let name = tls.name.as_deref().unwrap_or(&check.to.host);
            exchange(tls::handshake(stream, name, Arc::new(client)).await?, check).await?;
        }
    }
    Ok(())
}

fn tls_config(tls: &CheckTls) -> Result<ClientConfig, String> {
    let trust = match (&tls.ca_file, tls.verify) {
        (_, false) => TrustAnchors::AcceptAny,
        (Some(file), true) => TrustAnchors::File(file),
        (None, true) => TrustAnchors::Host,
    };
    let mut client = tls::client_config(trust)?;
    client.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(client)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    check: &HttpCheck,
) -> Result<(), String> {
    // As lenient as browsers: what they take is well.
    let client = http1::Builder::new()
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .max_headers(MAX_HEADERS)
        .clone();
    let (mut sender, connection) =
        client.handshake(TokioIo::new(stream)).await.map_err(|error| describe_error(&error))?;
    let request = request(check)?;
    let answered = async {
        let response = sender.send_request(request).await.map_err(|error| describe_error(&error))?;
        verify_response(check, response).await
    };
    // Both are dropped together when the run is over, and the connection is closed.
    tokio::pin!(answered, connection);
    tokio::select! {
        biased;
        result = &mut answered => result,
        // The whole answer may have arrived already.
        _ended = &mut connection => answered.await,
    }
}

fn request(check: &HttpCheck) -> Result<Request<Empty<Bytes>>, String> {
    let default = if check.tls.is_some() { 443 } else { 80 };
    let host = match check.to.host.contains(':') {
        true => format!("[{}]", check.to.host),
        false => check.to.host.clone(),
    };
    let host = if check.to.port == default { host } else { format!("{host}:{}", check.to.port) };
    let mut request = Request::builder().method(check.method.as_str()).uri(check.path.as_str());
    let given = |name: &str| check.headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name));
    if !given("host") {
        request = request.header(HOST, host);
    }
    if !given("user-agent") {
        request = request.header(USER_AGENT, "flip health check");
    }
    for (name, value) in &check.headers {
        request = request.header(name, value);
    }
    let request = request.body(Empty::new());
    request.map(with_content_length).map_err(|error| format!("cannot make the request: {error}"))
}

async fn verify_response(check: &HttpCheck, response: Response<Incoming>) -> Result<(), String> {
    let code = response.status().as_u16();
    if !check.status.iter().any(|(from, to)| (*from..=*to).contains(&code)) {
        let range = |(from, to): &(u16, u16)| {
            if from == to { from.to_string() } else { format!("{from} to {to}") }
        };
        let expected: Vec<_> = check.status.iter().map(range).collect();
        return Err(format!("answered {code}, expected {}", expected.join(" or ")));
    }
    if check.body_equals.is_none() && check.body_contains.is_none() {
        return Ok(());
    }
    let body = Limited::new(response.into_body(), MAX_BODY_LEN).collect().await;
    let body = body
        .map_err(|error| format!("cannot read the body (at most {MAX_BODY_LEN} bytes): {error}"))?
        .to_bytes();
    let begins = || {
        let text = String::from_utf8_lossy(&body);
        one_line(&text.chars().take(60).collect::<String>())
    };
    if let Some(expected) = &check.body_equals
        && body != expected.as_bytes()
    {
        return Err(format!("the body is not what was expected; it begins with \"{}\"", begins()));
    }
    if let Some(part) = &check.body_contains
        && !body.windows(part.len()).any(|window| window == part.as_bytes())
    {
        return Err(format!("the body does not contain \"{part}\"; it begins with \"{}\"", begins()));
    }
    Ok(())
}

/// Describes an error of hyper by its cause, which says more than the error itself.
fn describe_error(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("no HTTP answer: {error}: {cause}"),
        None => format!("no HTTP answer: {error}"),
    }
}
