//! The messages that the leader of a site receives, and its responses. All travel as JSON.

use flip_core::internal::federation::SiteTransition;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A message to a site leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SiteMessage {
    /// From another site: apply this transition.
    Step(SiteTransition),
    /// From a server of the same site: a request of the API.
    Request(FederationRequest),
}

/// A request to the API of the federation.
#[derive(Debug, Serialize, Deserialize)]
pub struct FederationRequest {
    /// A random number by which the leader recognizes a repeated request, and carries it out only
    /// once. Zero marks a request that may be carried out again.
    #[serde(default)]
    pub id: u64,
    pub method: String,
    pub path: String,
    pub body: String,
    /// True if the client may only read. The response is then redacted.
    #[serde(default)]
    pub read_only: bool,
}

impl FederationRequest {
    /// Returns a request that is carried out once, however often it is repeated.
    pub fn new(method: &str, path: &str, body: String) -> Self {
        let mut id = [0; 8];
        // Without random bytes, a repeated request is carried out again.
        let _ = flip_runtime::os::entropy(&mut id);
        Self { id: u64::from_be_bytes(id), read_only: false, ..Self::new_read_only(method, path, body) }
    }

    /// Returns a request of a client that may only read. Such a request is harmless to repeat, so
    /// its response is not cached.
    pub fn new_read_only(method: &str, path: &str, body: String) -> Self {
        Self { id: 0, method: method.to_owned(), path: path.to_owned(), body, read_only: true }
    }
}

/// The response to a [`FederationRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FederationResponse {
    pub status: u16,
    pub body: String,
}

impl FederationResponse {
    /// Builds a 200 response from a success message, or a 409 from an error.
    pub(super) fn from_result(result: Result<String, String>) -> Self {
        let (status, body) = match result {
            Ok(done) => (200, serde_json::json!({ "done": done })),
            Err(why) => (409, serde_json::json!({"error": {"code": "refused", "message": why, "hint": ""}})),
        };
        Self { status, body: body.to_string() }
    }

    /// Parses the reply of a site's leader.
    pub(super) fn from_value(reply: Value) -> Result<Self, String> {
        serde_json::from_value(reply).map_err(|error| error.to_string())
    }

    /// The inverse of [`FederationResponse::from_result`].
    pub(super) fn to_result(&self) -> Result<String, String> {
        let body: Value = serde_json::from_str(&self.body).unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or(&self.body).to_owned();
        if self.status == 200 { Ok(text(&body["done"])) } else { Err(text(&body["error"]["message"])) }
    }
}
