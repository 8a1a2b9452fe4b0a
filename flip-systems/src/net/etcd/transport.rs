//! The HTTP requests of the etcd client: tries the members of the etcd cluster in turn, logs in,
//! and turns responses into values or errors. Version 3 of the API is reached through etcd's JSON
//! gateway.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flip_core::internal::Secret;
use flip_core::internal::text::one_line;
use flip_runtime::text_file::{self, MAX_SECRET_BYTES};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Etcd;
use crate::net::http::{self, HttpRequest, HttpResponse};

/// The time limit for one request. For version 2, etcd hashes the password on each request, which
/// is slow on a busy server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of a response, in bytes.
const MAX_RESPONSE_LEN: usize = 16 << 20;

/// The credentials for both versions of the API. Each version has users of its own.
#[derive(Clone)]
pub(super) struct EtcdCredentials {
    /// `None` if authentication is disabled for version 3.
    token: Option<Secret<String>>,
    /// The `Authorization` header for version 2.
    basic: Secret<String>,
}

// `Etcd` has `Debug` in its released API.
impl std::fmt::Debug for EtcdCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EtcdCredentials").finish_non_exhaustive()
    }
}

impl Etcd {
    /// Tries the request on one member after the other, until it succeeds.
    pub(super) async fn try_members<T>(
        &mut self,
        request: impl AsyncFn(&Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut why = "no etcd endpoint is configured".to_owned();
        for _ in 0..self.pool.etcd.len() {
            let attempt = async {
                if self.pool.login.is_some() && self.credentials.is_none() {
                    self.credentials = Some(self.log_in().await?);
                }
                request(self).await
            };
            match attempt.await {
                Ok(result) => return Ok(result),
                Err(error) => why = error,
            }

            self.member = (self.member + 1) % self.pool.etcd.len();
            // The failure may be an expired token, so the next attempt logs in again.
            self.credentials = None;
        }
        Err(why)
    }

    async fn log_in(&self) -> Result<EtcdCredentials, String> {
        #[derive(Deserialize)]
        struct AuthenticateResponse {
            token: String,
        }

        let Some([user, file]) = self.pool.login.clone() else {
            return Err("no etcd user is configured".to_owned());
        };
        let path = file.clone();
        let content = tokio::task::spawn_blocking(|| text_file::open(path, MAX_SECRET_BYTES)).await;
        let content = content.map_err(|error| error.to_string())?;
        let password = content.map_err(|error| format!("cannot read the password file {file}: {error}"))?;
        let password = password.trim_end_matches(['\r', '\n']);

        let body = json!({ "name": user, "password": password });
        let response = self.request("POST", "/v3/auth/authenticate", body.to_string()).await?;
        // Version 2 may need a login even if version 3 has none.
        let token = if is_authentication_disabled(response.status, &response.body) {
            None
        } else {
            Some(Secret::new(parse_response::<AuthenticateResponse>(&response)?.token))
        };

        let basic = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
        Ok(EtcdCredentials { token, basic: Secret::new(basic) })
    }

    /// Sends a request of version 3.
    pub(super) async fn request_v3<T: serde::de::DeserializeOwned>(
        &self,
        path: &str,
        body: &str,
    ) -> Result<T, String> {
        parse_response(&self.request("POST", path, body.to_owned()).await?)
    }

    pub(super) async fn request(
        &self,
        method: &str,
        path: &str,
        body: String,
    ) -> Result<HttpResponse, String> {
        let is_v2 = path.starts_with("/v2/");
        let content_type = if is_v2 { "application/x-www-form-urlencoded" } else { "application/json" };
        let mut headers = vec![("Content-Type".to_owned(), content_type.as_bytes().to_vec())];
        if let Some(credentials) = &self.credentials {
            let authorization = if is_v2 { Some(&credentials.basic) } else { credentials.token.as_ref() };
            if let Some(value) = authorization {
                headers.push(("Authorization".to_owned(), value.expose().as_bytes().to_vec()));
            }
        }

        http::send(HttpRequest {
            method: method.to_owned(),
            url: format!("{}{path}", self.pool.etcd[self.member]),
            headers,
            body: body.into_bytes(),
            timeout: REQUEST_TIMEOUT,
            ca_file: self.pool.ca_file.clone(),
            identity: self.pool.identity.clone(),
            max_response_len: MAX_RESPONSE_LEN,
            ..HttpRequest::default()
        })
        .await
        .map_err(String::from)
    }
}

pub(super) fn parse_response<T: serde::de::DeserializeOwned>(response: &HttpResponse) -> Result<T, String> {
    if response.status != 200 {
        return Err(describe_unexpected(response));
    }
    serde_json::from_slice(&response.body).map_err(|_| describe_unexpected(response))
}

/// Returns whether the response to a login says that version 3 has no authentication. The HTTP
/// status for that is 412 or 400, depending on the build of etcd.
fn is_authentication_disabled(status: u16, body: &[u8]) -> bool {
    const GRPC_FAILED_PRECONDITION: u64 = 9;
    let json = serde_json::from_slice::<Value>(body);
    status == 412 || json.is_ok_and(|json| json["code"] == GRPC_FAILED_PRECONDITION)
}

/// Describes an unexpected response.
pub(super) fn describe_unexpected(response: &HttpResponse) -> String {
    let body = String::from_utf8_lossy(&response.body);
    let excerpt: String = body.trim().chars().take(100).collect();
    let help = match (response.status, serde_json::from_slice::<Value>(&response.body)) {
        // Without the JSON gateway, etcd responds with a plain 404 page.
        (404, Err(_)) => {
            "; the etcd JSON gateway is not available: set `enable-grpc-gateway: true` in the etcd config \
             file, and use etcd 3.4 or later"
        }
        _ => "",
    };
    format!("etcd returned HTTP {}: {}{help}", response.status, one_line(&excerpt))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_authentication_is_known_by_its_grpc_code() {
        assert!(is_authentication_disabled(400, br#"{"code": 9}"#));
        assert!(is_authentication_disabled(412, br#"{"code": 9}"#));
        assert!(!is_authentication_disabled(400, br#"{"code": 3}"#), "a wrong password");
        assert!(!is_authentication_disabled(200, br#"{"token": "t"}"#));
    }
}
