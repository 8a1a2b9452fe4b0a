//! Parses the URL of a server or a proxy, and opens a TCP connection to it: directly, or through a
//! proxy's tunnel.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::error::{HttpError, HttpErrorKind, connection_error};
use crate::net::tcp;

const MAX_PROXY_RESPONSE_LEN: usize = 16 * 1024;

/// The parts of a URL that a connection needs.
pub(super) struct Target {
    pub(super) uri: Uri,
    pub(super) is_tls: bool,
    /// Without the brackets of an IPv6 address.
    pub(super) host: String,
    port: u16,
    /// The value of the `Host` header.
    pub(super) authority: String,
    /// The user and the password in the URL, as the value of an `Authorization` header.
    pub(super) authorization: Option<String>,
}

impl Target {
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|error| format!("not a URL: {error}"))?;
        let authority = uri.authority().ok_or("expected an absolute URL, such as http://host/path")?;
        let is_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err("expected a URL that begins with http:// or https://".to_owned()),
        };

        let (authorization, host_and_port) = match authority.as_str().rsplit_once('@') {
            Some((login, rest)) => (Some(basic_authorization(login)), rest),
            None => (None, authority.as_str()),
        };
        Ok(Self {
            is_tls,
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
            authority: host_and_port.to_owned(),
            authorization,
            uri,
        })
    }

    pub(super) async fn connect(&self) -> Result<TcpStream, HttpError> {
        tcp::connect(&self.host, self.port).await.map_err(|error| {
            let is_local = tcp::is_local_error(&error);
            let kind = if is_local { HttpErrorKind::Local } else { HttpErrorKind::Connection };
            kind.with(format!("cannot connect: {error}"))
        })
    }

    /// Asks this proxy for a tunnel to `target` (RFC 9110, CONNECT).
    pub(super) async fn tunnel(&self, target: &Self) -> Result<TcpStream, HttpError> {
        let mut stream = self.connect().await?;
        let to = format!("{}:{}", target.uri.host().unwrap_or_default(), target.port);
        let login = self.authorization.as_ref().map(|login| format!("Proxy-Authorization: {login}\r\n"));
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
