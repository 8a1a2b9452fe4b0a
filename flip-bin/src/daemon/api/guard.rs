//! The middleware around all routes: it authenticates and authorizes each request, and emits an
//! audit event for each change. A client is an admin, who has full rights, or a reader, who may
//! only look.
//!
//! | request | who may send it |
//! | --- | --- |
//! | over the Unix socket `flip.sock` | everybody who can open the socket |
//! | `/healthz` and `/readyz`, which reveal no secret | everybody, in any form that load balancers send |
//! | the page at `/`, which has no data itself | everybody |
//! | the routes of [`readers`] | every user of the host by the read-only socket; any token; without configured tokens, everybody on this host |
//! | all others | a token of `token_file` |
//!
//! Over TCP, two checks protect against browser attacks: `Host` must name this server (DNS
//! rebinding), and `Origin` must not be another site (CSRF). Where no token is needed, a wrong one
//! is ignored: it may be a proxy's password.
//!
//! A wrong `Flip-Token` gets 403 instead of 401, so that a browser keeps its proxy password.
//! Unauthorized requests get no audit event. They are logged: the first 20, then every thousandth.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_TYPE, HOST, ORIGIN, USER_AGENT, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::access::{AccessControl, AuthResult, ClientRole, TOKEN_HEADER};
use super::error::{ApiError, ApiResult};
use super::listen::ConnectionSlot;
use super::queue::RequestCost;
use super::{ApiState, json, readers};
use crate::shared::api::FEDERATION_PREFIX;

/// Refused requests beyond this number are logged only once per thousand.
const MAX_LOGGED_REFUSALS: u64 = 20;

/// The connection on which a request arrived.
#[derive(Clone, Debug)]
pub enum ApiPeer {
    /// The Unix socket with full rights.
    Local { uid: u32, pid: Option<i32> },
    /// The read-only Unix socket, open to every user of the host.
    ReadOnly { uid: u32 },
    /// TCP.
    Remote { addr: SocketAddr, tls: bool, access: Arc<AccessControl> },
}

/// The result of a change, for its audit event.
#[derive(Clone, Debug)]
pub struct AuditResult(pub Result<String, String>);

impl AuditResult {
    /// Adds this result to a response, where the guard finds it.
    pub fn attach(self, response: impl IntoResponse) -> Response {
        (Extension(self), response).into_response()
    }
}

/// Checks a request, runs its handler, and audits the result. Handlers find the client's
/// `ClientRole` in the extensions of the request.
pub async fn guard(State(api): State<ApiState>, mut request: Request, next: Next) -> Response {
    let Some(peer) = request.extensions().get::<ApiPeer>().cloned() else {
        // Cannot happen: every listener adds the peer.
        return ApiError::forbidden("cannot identify the client").into_response();
    };

    let method = request.method().clone();
    let what = format!("{method} {}", request.uri().path());
    let full_path = request.uri().path();
    let path = full_path.strip_prefix(FEDERATION_PREFIX).unwrap_or(full_path);

    // The cost selects the queue for a reader's request; `None` means that only admins may send it.
    // A federation request costs `Peers`, because it may be forwarded to another server.
    let cost = readers::cost_if_allowed(&method, path)
        .map(|cost| if path == full_path { cost } else { RequestCost::Peers });

    // `flip run` changes nothing. It uses POST only because it has a body.
    let is_change =
        cost.is_none() && !matches!(method, Method::GET | Method::HEAD) && !path.starts_with("/v1/run/");

    let (client, role) = match authorize(&peer, &request, cost) {
        Ok(client) => client,
        Err(error) => {
            log_refusal(&api, &peer, &what, &error, request.headers());
            return with_security_headers(add_auth_challenge(error.into_response(), request.headers()));
        }
    };
    request.extensions_mut().insert(role);

    // A daemon that is stopping waits for this lock, so that the change still gets its response.
    let _in_flight = if is_change { Some(api.in_flight_changes.read().await) } else { None };
    let result = match (role, cost, &peer) {
        (ClientRole::Read, Some(cost), _) => run_reader_request(&api, cost, request, next).await,
        (_, _, ApiPeer::Local { .. }) => Ok(next.run(request).await),
        _ => {
            ConnectionSlot::exempt_from_eviction(request.extensions());
            // This is an admin over TCP, and so on the API's thread. Move to the event loop's
            // runtime, because tasks that a change starts, such as plugins, must run there.
            api.runtime.spawn(next.run(request)).await.map_err(|_| ApiError::shutting_down())
        }
    };
    let mut response = result.unwrap_or_else(IntoResponse::into_response);

    if is_change {
        let result = take_audit_result(&mut response);
        api.node.asked(client, describe_peer(&peer), what, result).await;
    }
    with_security_headers(response)
}

/// Counts an unauthorized request, and logs it unless there have been too many.
fn log_refusal(api: &ApiState, peer: &ApiPeer, what: &str, error: &ApiError, headers: &HeaderMap) {
    // The page asks without a token first, to see whether one is needed.
    let is_page_probe = headers.get(TOKEN_HEADER).is_some_and(HeaderValue::is_empty);
    if is_page_probe {
        return;
    }

    let refused = api.refused_requests.fetch_add(1, Ordering::Relaxed);
    // A few refusals point to a mistake, many to an attack. Neither may fill the disk.
    if refused < MAX_LOGGED_REFUSALS || refused.is_multiple_of(1000) {
        tracing::warn!(from = %describe_peer(peer), %what, refused = refused + 1, "API: {}", error.message);
    }
}

/// Takes the result that the handler attached to a response. Without one, the status is the result.
fn take_audit_result(response: &mut Response) -> Result<String, String> {
    let status = response.status();
    match response.extensions_mut().remove::<AuditResult>() {
        Some(AuditResult(result)) => result,
        None if status.is_success() => Ok(status.to_string()),
        None => Err(status.to_string()),
    }
}

/// Runs a reader's request through the queue for its cost.
async fn run_reader_request(api: &ApiState, cost: RequestCost, request: Request, next: Next) -> ApiResult {
    // A slow body must not hold up the queue.
    let (head, body) = request.into_parts();
    let body = json::read_body(Request::from_parts(head.clone(), body)).await?;
    let extensions = head.extensions.clone();
    let response = api.queues.run(cost, next.run(Request::from_parts(head, Body::from(body)))).await?;
    // A stream is meant to stay open, and the number of streams has its own limit.
    if response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream") {
        ConnectionSlot::exempt_from_eviction(&extensions);
    }
    Ok(response)
}

/// Adjusts the authentication challenge of a 401 response to the client.
fn add_auth_challenge(mut response: Response, request_headers: &HeaderMap) -> Response {
    if response.status() != StatusCode::UNAUTHORIZED {
        return response;
    }
    if request_headers.contains_key(TOKEN_HEADER) {
        // After 401 a browser forgets the password that it sent, which is for the proxy in front of
        // this daemon.
        *response.status_mut() = StatusCode::FORBIDDEN;
        response.headers_mut().remove(WWW_AUTHENTICATE);
    } else if !is_browser(request_headers) {
        response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"flip\""));
    }
    response
}

/// Returns whether the client is a browser: all call themselves Mozilla, and most send
/// `Sec-Fetch-Mode`. Other clients are offered Basic as well as Bearer, because many send a
/// password only after that challenge. A browser would open its own login dialog over the page, and
/// then add the password to cross-site requests too.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
    agent.starts_with(b"Mozilla/") || headers.contains_key("sec-fetch-mode")
}

fn with_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn describe_peer(peer: &ApiPeer) -> String {
    match peer {
        ApiPeer::Local { .. } | ApiPeer::ReadOnly { .. } => "the Unix socket".to_owned(),
        ApiPeer::Remote { addr, .. } => addr.to_string(),
    }
}

/// Returns the name and the role of the client, or an error if it lacks the right. `cost` is `None`
/// for a request that readers may not send.
fn authorize(
    peer: &ApiPeer,
    request: &Request,
    cost: Option<RequestCost>,
) -> Result<(String, ClientRole), ApiError> {
    let is_read = cost.is_some();
    let anybody = || Ok(("anybody".to_owned(), ClientRole::Read));
    let (tls, access) = match peer {
        ApiPeer::Local { uid, pid: Some(pid) } => {
            return Ok((format!("user {uid}, process {pid}"), ClientRole::Admin));
        }
        ApiPeer::Local { uid, pid: None } => return Ok((format!("user {uid}"), ClientRole::Admin)),
        // Probes skip the `Host` check below: load balancers send the name of their service as
        // `Host`, or HTTP/1.0 without one.
        _ if is_read && is_health_probe(request.uri().path()) => return anybody(),
        ApiPeer::ReadOnly { uid } if is_read => return Ok((format!("user {uid}"), ClientRole::Read)),
        ApiPeer::ReadOnly { .. } => {
            let message = "this user may only read the status, items and events";
            return Err(ApiError::forbidden(message).hint("run this as root, or as the daemon's user"));
        }
        ApiPeer::Remote { tls, access, .. } => (*tls, access),
    };

    let headers = request.headers();
    let host = check_host(headers, access)?;
    check_origin(headers, host, tls)?;

    if is_read && request.uri().path() == "/" {
        return anybody();
    }

    let unauthorized = |message: &str| {
        ApiError::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
            .hint("send the header Authorization: Bearer TOKEN, with a token from admin.token_file")
    };
    match access.authenticate(headers) {
        AuthResult::Valid(name, role) if is_read || role == ClientRole::Admin => {
            Ok((format!("token {name}"), role))
        }
        AuthResult::Valid(name, _) => {
            let message = format!("token {name} is read-only and has no access to the settings");
            Err(ApiError::forbidden(message).hint("use a token from admin.token_file"))
        }
        // No token is configured, so an invalid one is not meant for flip: it is a proxy's
        // password.
        _ if is_read && access.allows_anonymous_read() => anybody(),
        _ if !is_read && !access.has_admin_token() => {
            let message = "admin access is disabled on this address, because admin.token_file is not set";
            Err(ApiError::forbidden(message).hint("set admin.token_file, or use the Unix socket"))
        }
        AuthResult::Missing => Err(unauthorized("the request has no token")),
        AuthResult::Invalid => Err(unauthorized("the token is invalid")),
    }
}

/// Returns whether a load balancer probes the health of this server or of its site.
fn is_health_probe(path: &str) -> bool {
    let path = path.strip_prefix(FEDERATION_PREFIX).unwrap_or(path);
    matches!(path.strip_suffix('/').unwrap_or(path), "/healthz" | "/readyz")
}

/// Checks the host name in a request. A page that reaches this server by DNS rebinding sends its
/// own name.
fn check_host<'h>(headers: &'h HeaderMap, access: &AccessControl) -> Result<&'h str, ApiError> {
    let mut given = headers.get_all(HOST).iter();
    let host = match (given.next(), given.next()) {
        (Some(host), None) => host.to_str().ok(),
        _ => None,
    };
    let refuse = |message: String| ApiError::new(StatusCode::MISDIRECTED_REQUEST, "wrong_host", message);
    let Some((host, authority)) = host.and_then(|host| Some((host, host.parse::<Authority>().ok()?))) else {
        return Err(refuse("expected exactly one Host header with the name of this server".to_owned()));
    };

    let name = authority.host().trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
    let own = flip_systems::flip::files::host_name().to_ascii_lowercase();
    let is_own = name == own || own.split('.').next() == Some(&name);
    let is_known =
        name.parse::<IpAddr>().is_ok() || name == "localhost" || is_own || access.admin.hosts.contains(&name);
    if is_known {
        return Ok(host);
    }
    Err(refuse(format!("the requested host {name:?} is not a known name of this server"))
        .hint("use the server's IP address, or add the name to admin.hosts"))
}

/// Checks that the request does not come from a page of another site.
fn check_origin(headers: &HeaderMap, host: &str, tls: bool) -> Result<(), ApiError> {
    let own = format!("{}://{host}", if tls { "https" } else { "http" });
    if headers.get(ORIGIN).is_none_or(|origin| origin.as_bytes().eq_ignore_ascii_case(own.as_bytes())) {
        return Ok(());
    }
    Err(ApiError::new(StatusCode::FORBIDDEN, "wrong_origin", "cross-origin requests are not allowed")
        .hint(format!("the allowed origin is {own}")))
}
