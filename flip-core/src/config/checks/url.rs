//! Reads the URL of an `http` check or of an etcd endpoint: scheme, host, port, and path with query
//! (RFC 3986 §3). A URL with credentials or a fragment is rejected.

use super::CheckEndpoint;

/// The parts of a URL.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::config) struct CheckUrl {
    pub tls: bool,
    pub endpoint: CheckEndpoint,
    /// Path and query.
    pub path: String,
}

/// Parses a URL.
///
/// # Errors
/// Returns the help text for the error.
pub(in crate::config) fn parse(text: &str) -> Result<CheckUrl, &'static str> {
    if text.bytes().any(|byte| !byte.is_ascii_graphic()) {
        return Err("percent-encode spaces and non-ASCII characters, for example %20 for a space");
    }

    let (scheme, rest) = text.split_once("://").ok_or("for example: http://127.0.0.1:8080/health")?;
    let tls = match scheme {
        "http" => false,
        "https" => true,
        _ => return Err("only http:// and https:// are supported"),
    };
    if rest.contains('#') {
        return Err("remove the fragment (#…) from the URL");
    }

    let authority_end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(authority_end);
    let default_port = if tls { 443 } else { 80 };
    let endpoint = parse_authority(authority, default_port)?;

    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    Ok(CheckUrl { tls, endpoint, path })
}

/// Parses `HOST` or `HOST:PORT`. An IPv6 address is in brackets.
fn parse_authority(authority: &str, default_port: u16) -> Result<CheckEndpoint, &'static str> {
    const BRACKETS_HELP: &str = "put an IPv6 address in brackets: [fd00::1]";
    if authority.contains('@') {
        return Err(
            "credentials in the URL are not supported; use \"headers\": {\"Authorization\": \"Basic …\"}",
        );
    }

    let (host, after_host) = match authority.strip_prefix('[') {
        Some(rest) => {
            let (host, after_host) = rest.split_once(']').ok_or(BRACKETS_HELP)?;
            host.parse::<std::net::Ipv6Addr>().map_err(|_| BRACKETS_HELP)?;
            (host, after_host)
        }
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    if host.is_empty() {
        return Err("specify a host, for example http://127.0.0.1/");
    }

    let port = if after_host.is_empty() {
        default_port
    } else {
        parse_port(after_host).ok_or("the port must be a number from 1 to 65535")?
    };
    Ok(CheckEndpoint { host: host.to_owned(), port })
}

/// Parses `:PORT`.
fn parse_port(text: &str) -> Option<u16> {
    let digits = text.strip_prefix(':')?;
    // `parse` alone would accept a plus sign.
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().filter(|port| *port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls() {
        for (text, tls, host, port, path) in [
            ("http://127.0.0.1", false, "127.0.0.1", 80, "/"),
            ("http://127.0.0.1:8080/health?deep=1", false, "127.0.0.1", 8080, "/health?deep=1"),
            ("https://db.example", true, "db.example", 443, "/"),
            ("https://[fd00::1]:8443/x", true, "fd00::1", 8443, "/x"),
            ("http://[::1]?q", false, "::1", 80, "/?q"),
        ] {
            let to = CheckEndpoint { host: host.into(), port };
            assert_eq!(parse(text), Ok(CheckUrl { tls, endpoint: to, path: path.into() }), "{text}");
        }
        for text in [
            "",
            "127.0.0.1",
            "ftp://a/",
            "http://",
            "http:///x",
            "http://a:0/",
            "http://a:65536/",
            "http://a:+1/",
            "http://a:/",
            "http://[fd00::1/",
            "http://[a]/",
            "http://[::1]x/",
            "http://u:p@a/",
            "http://a/#x",
            "http://a/ b",
            "http://ä/",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
