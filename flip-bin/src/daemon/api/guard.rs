//! The middleware around all routes. A client is an admin, who has full rights, or a reader.
//! `guard` takes these steps for each request:
//!
//! 1. Check the client's rights (`authorize`). A refused request is logged, but not audited.
//! 2. Run the handler. A reader's request first waits in a queue, so that it cannot overload flip.
//! 3. If the request was a change, emit an audit event with its result.
//! 4. If the response is a stream, end it when a reload revokes the client's token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, USER_AGENT, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::access::{AccessControl, ClientRole, TOKEN_HEADER};
use super::authorize::authorize;
use super::error::{ApiError, ApiResult};
use super::listen::ConnectionSlot;
use super::queue::RequestCost;
use super::{ApiState, json, readers, stream};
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
    let method_and_path = format!("{method} {}", request.uri().path());
    let reader_cost = reader_cost(&method, request.uri().path());
    let is_open_to_readers = reader_cost.is_some();
    let is_change = !is_open_to_readers && may_change_state(&method, request.uri().path());

    let (client, role) = match authorize(&peer, &request, is_open_to_readers) {
        Ok(client) => client,
        Err(error) => {
            log_refusal(&api, &peer, &method_and_path, &error, request.headers());
            return with_security_headers(add_auth_challenge(error.into_response(), request.headers()));
        }
    };
    request.extensions_mut().insert(role);
    let revocation = match &peer {
        ApiPeer::Remote { access, .. } => {
            Some(revocation(Arc::clone(access), request.headers().clone(), role))
        }
        ApiPeer::Local { .. } | ApiPeer::ReadOnly { .. } => None,
    };

    // A daemon that is stopping waits for this lock, so that the change still gets its response.
    let _in_flight = if is_change { Some(api.in_flight_changes.read().await) } else { None };
    let result = match (role, reader_cost, &peer) {
        (ClientRole::Read, Some(cost), _) => run_reader_request(&api, cost, request, next).await,
        (_, _, ApiPeer::Local { .. }) => Ok(next.run(request).await),
        _ => {
            // When all TCP slots are taken, the listener closes (evicts) older connections to make
            // room. An admin's connection must stay open.
            ConnectionSlot::exempt_from_eviction(request.extensions());
            // This is an admin over TCP, and so on the API's thread. Move to the event loop's
            // runtime, because tasks that a change starts, such as plugins, must run there.
            api.runtime.spawn(next.run(request)).await.map_err(|_| ApiError::shutting_down())
        }
    };
    let mut response = result.unwrap_or_else(IntoResponse::into_response);

    if is_change {
        let result = take_audit_result(&mut response);
        api.node.emit_audit_event(client, describe_peer(&peer), method_and_path, result).await;
    }
    if let Some(revocation) = revocation
        && stream::is_stream(&response)
    {
        response = stream::close_on(response, revocation);
    }
    with_security_headers(response)
}

/// Waits until the token of a request has lost its rights, and returns the error for the client.
async fn revocation(access: Arc<AccessControl>, headers: HeaderMap, role: ClientRole) -> ApiError {
    access.wait_until_revoked(&headers, role).await;
    ApiError::new(StatusCode::UNAUTHORIZED, "unauthorized", "stream closed: the token was revoked")
        .hint("open the stream again with a valid token")
}

/// Returns the cost of a request that readers may send, which selects their queue; `None` if only
/// admins may send it.
fn reader_cost(method: &Method, path: &str) -> Option<RequestCost> {
    match path.strip_prefix(FEDERATION_PREFIX) {
        // A request for the federation may be forwarded to another server.
        Some(path) => readers::cost_if_allowed(method, path).map(|_| RequestCost::Peers),
        None => readers::cost_if_allowed(method, path),
    }
}

fn may_change_state(method: &Method, path: &str) -> bool {
    let path = path.strip_prefix(FEDERATION_PREFIX).unwrap_or(path);
    // `flip run` and `flip check` change nothing. They use POST only because they have a body.
    !matches!(*method, Method::GET | Method::HEAD) && !path.starts_with("/v1/run/") && path != "/v1/check"
}

/// Counts an unauthorized request, and logs it unless there have been too many.
fn log_refusal(api: &ApiState, peer: &ApiPeer, what: &str, error: &ApiError, headers: &HeaderMap) {
    // The web page sends its token in `TOKEN_HEADER`. It first asks with an empty one, to see
    // whether a token is needed.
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
    if stream::is_stream(&response) {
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
        // The request comes from the web page, which gets 403 instead. After 401 a browser forgets
        // the password that it sent, which is for the proxy in front of this daemon.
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
