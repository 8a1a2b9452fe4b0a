//! The HTTP check: one HTTP/1.1 request on a new connection.

use std::sync::Arc;

use flip_core::CheckFault;
use flip_core::config::checks::{CheckEndpoint, CheckTls, HttpCheck};
use flip_core::internal::text::one_line;
use flip_runtime::text_file::{self, MAX_SECRET_BYTES};
use hyper::Response;
use hyper::header::{HeaderValue, USER_AGENT};
use rustls::ClientConfig;

use super::{run_blocking, tcp};
use crate::net::http::{self, ResponseBody};
use crate::net::tls::{self, TrustAnchors};

/// The maximum size of a body that is compared, in bytes.
const MAX_BODY_LEN: usize = 1 << 20;

/// Sends the check's request, and compares the status and the body of the response with the
/// expected ones. If the check `tests_a_role`, a service that answers differently has another role.
pub(super) async fn probe(check: &HttpCheck, tests_a_role: bool) -> Result<(), CheckFault> {
    let stream = tcp::connect(&check.to).await?;

    let host = host_header(check);
    let mut headers = check.headers.clone();
    if let Some(file) = check.token_file.clone() {
        let token = read_token(file).await?;
        headers.push(("authorization".to_owned(), format!("Bearer {}", token.trim())));
    }

    let mut request = http::build_request(&check.method, &check.path, &host, &headers, Vec::new())?;
    request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static("flip health check"));

    let response = match &check.tls {
        None => http::exchange(stream, request).await,
        Some(tls) => {
            let settings = tls.clone();
            let config = run_blocking(move || tls_config(&settings)).await?.map_err(CheckFault::NotAsked)?;
            let identity = check.identity.clone();
            let config = run_blocking(move || tls::with_identity(config, identity.as_ref())).await?;
            let config = config.map_err(CheckFault::NotAsked)?;
            let name = tls.name.as_deref().unwrap_or(&check.to.host);
            http::exchange(tls::handshake(stream, name, Arc::new(config)).await?, request).await
        }
    };
    let response = response.map_err(http::describe_error)?;

    // A refused login says nothing about the service's health, so the result is inconclusive
    // (`NotAsked`). Status 403 counts as a refused login only if the check sent credentials.
    // Without credentials, 403 may mean that the service's files are gone.
    let has_login = check.identity.is_some()
        || headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("authorization"));
    let is_refused = response.status() == 401 || (response.status() == 403 && has_login);
    let fault = if is_refused {
        CheckFault::NotAsked
    } else if tests_a_role {
        CheckFault::OtherRole
    } else {
        CheckFault::Failed
    };
    verify_response(check, response).await.map_err(fault)
}

async fn read_token(file: String) -> Result<String, CheckFault> {
    let token = run_blocking(move || {
        text_file::open(&file, MAX_SECRET_BYTES).map_err(|error| format!("cannot read {file}: {error}"))
    });
    token.await?.map_err(CheckFault::NotAsked)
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

fn host_header(check: &HttpCheck) -> String {
    let default_port = if check.tls.is_some() { 443 } else { 80 };
    let CheckEndpoint { host, port } = &check.to;
    let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    if *port == default_port { host } else { format!("{host}:{port}") }
}

fn describe_status_range((from, to): &(u16, u16)) -> String {
    if from == to { from.to_string() } else { format!("{from} to {to}") }
}

/// Returns the start of a body, for a message.
fn body_start(body: &[u8]) -> String {
    let start: String = String::from_utf8_lossy(body).chars().take(60).collect();
    one_line(&start)
}

async fn verify_response(check: &HttpCheck, response: Response<ResponseBody>) -> Result<(), String> {
    let code = response.status().as_u16();
    if !check.status.iter().any(|(from, to)| (*from..=*to).contains(&code)) {
        let expected: Vec<_> = check.status.iter().map(describe_status_range).collect();
        return Err(format!("HTTP status {code}, expected {}", expected.join(" or ")));
    }

    if check.body_equals.is_none() && check.body_contains.is_none() {
        return Ok(());
    }

    let body = http::read_body(response.into_body(), MAX_BODY_LEN, None).await.map_err(String::from)?;
    if let Some(expected) = &check.body_equals
        && body != expected.as_bytes()
    {
        return Err(format!("unexpected response body, starting with \"{}\"", body_start(&body)));
    }
    if let Some(part) = &check.body_contains
        && !body.windows(part.len()).any(|window| window == part.as_bytes())
    {
        let start = body_start(&body);
        return Err(format!(
            "the response body lacks the text of `body_contains`; it starts with \"{start}\""
        ));
    }
    Ok(())
}
