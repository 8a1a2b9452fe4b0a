//! Reads the URL of an `http` check: scheme, host, port and path (RFC 3986 §3). A check does not
//! use the other parts.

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
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    if authority.contains('@') {
        return Err(
            "credentials in the URL are not supported; use \"headers\": {\"Authorization\": \"Basic …\"}",
        );
    }
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => {
            let (host, port) = rest.split_once(']').ok_or("put an IPv6 address in brackets: [fd00::1]")?;
            host.parse::<std::net::Ipv6Addr>().map_err(|_| "put an IPv6 address in brackets: [fd00::1]")?;
            (host, port)
        }
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    if host.is_empty() {
        return Err("specify a host, for example http://127.0.0.1/");
    }
    let digits = port.strip_prefix(':').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let port = match digits.map(str::parse) {
        None if port.is_empty() && tls => 443,
        None if port.is_empty() => 80,
        Some(Ok(port)) if port > 0 => port,
        _ => return Err("the port must be a number from 1 to 65535"),
    };
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    Ok(CheckUrl { tls, endpoint: CheckEndpoint { host: host.to_owned(), port }, path })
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
