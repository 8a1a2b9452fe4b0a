//! Decides whether a client may send a request. The guard (the middleware around all routes) calls
//! `authorize`. A client is an admin, who has full rights, or a reader.
//!
//! | request | who may send it |
//! | --- | --- |
//! | over the Unix socket `flip.sock` | everybody who can open the socket |
//! | `/healthz` and `/readyz`, which reveal no secret | everybody, in any form that load balancers send |
//! | the page at `/`, which has no data itself | everybody |
//! | the routes of `readers.rs` | every user of the host by the read-only socket; any token; without configured tokens, everybody on this host |
//! | all others | a token of `token_file` |
//!
//! Over TCP, two checks protect against browser attacks: `Host` must name this server (DNS
//! rebinding), and `Origin` must not be another site (CSRF). Where no token is needed, a wrong one
//! is ignored: it may be a proxy's password.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};

use super::access::{AccessControl, AuthResult, ClientRole};
use super::error::ApiError;
use super::guard::ApiPeer;
use crate::shared::api::FEDERATION_PREFIX;

/// Returns the client's name for the audit event and its role, or an error if it lacks the right.
pub(super) fn authorize(
    peer: &ApiPeer,
    request: &Request,
    is_open_to_readers: bool,
) -> Result<(String, ClientRole), ApiError> {
    let anybody = || Ok(("anybody".to_owned(), ClientRole::Read));
    let (tls, access) = match peer {
        ApiPeer::Local { uid, pid: Some(pid) } => {
            return Ok((format!("user {uid}, process {pid}"), ClientRole::Admin));
        }
        ApiPeer::Local { uid, pid: None } => return Ok((format!("user {uid}"), ClientRole::Admin)),
        // Probes skip the `Host` check below: load balancers send the name of their service as
        // `Host`, or HTTP/1.0 without one.
        _ if is_open_to_readers && is_health_probe(request.uri().path()) => return anybody(),
        ApiPeer::ReadOnly { uid } if is_open_to_readers => {
            return Ok((format!("user {uid}"), ClientRole::Read));
        }
        ApiPeer::ReadOnly { .. } => {
            let message = "this user may only read the status, items and events";
            return Err(ApiError::forbidden(message).hint("run this as root, or as the daemon's user"));
        }
        ApiPeer::Remote { tls, access, .. } => (*tls, access),
    };

    // Only requests over TCP get here.
    let headers = request.headers();
    let host = check_host(headers, access)?;
    check_origin(headers, host, tls)?;

    if is_open_to_readers && request.uri().path() == "/" {
        return anybody();
    }

    let unauthorized = |message: &str| {
        ApiError::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
            .hint("send the header Authorization: Bearer TOKEN, with a token from admin.token_file")
    };
    match access.authenticate(headers) {
        AuthResult::Valid(name, role) if is_open_to_readers || role == ClientRole::Admin => {
            Ok((format!("token {name}"), role))
        }
        AuthResult::Valid(name, _) => {
            let message = format!("token {name} is read-only and has no access to the settings");
            Err(ApiError::forbidden(message).hint("use a token from admin.token_file"))
        }
        // No token is configured, so an invalid one is not meant for flip: it is a proxy's
        // password.
        _ if is_open_to_readers && access.allows_anonymous_read() => anybody(),
        _ if !is_open_to_readers && !access.has_admin_token() => {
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
