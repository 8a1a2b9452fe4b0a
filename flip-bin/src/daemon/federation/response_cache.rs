//! Carries out each request to a federation only once. A server that gets no response from the
//! leader of a site sends its request again with the same id, and the leader then returns the
//! response to the original.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use super::leader::SiteLeader;
use super::{FederationRequest, FederationResponse};
use crate::shared::lock;

const MAX_CACHED_RESPONSES: usize = 64;
/// How often a duplicate request checks whether the original has its response.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The ids of recent requests, each with its response (`None` while it is being served).
#[derive(Default)]
pub(super) struct ResponseCache(Mutex<VecDeque<(u64, Option<FederationResponse>)>>);

/// The state of a request in the response cache.
enum RequestState {
    New,
    /// A duplicate whose original has no response yet.
    InProgress,
    /// A duplicate whose original has this response.
    Done(FederationResponse),
}

impl ResponseCache {
    /// Serves a request, or returns the cached response if it is a duplicate.
    pub(super) async fn serve_once(
        &self,
        leader: &SiteLeader,
        request: FederationRequest,
    ) -> FederationResponse {
        let id = request.id;
        // Zero marks a request that is harmless to repeat.
        if id == 0 {
            return leader.serve(request).await;
        }

        loop {
            match self.register_request(id) {
                RequestState::New => break,
                RequestState::InProgress => tokio::time::sleep(RESPONSE_POLL_INTERVAL).await,
                RequestState::Done(reply) => return reply,
            }
        }

        let reply = leader.serve(request).await;
        let mut cache = lock(&self.0);
        if let Some((_, response)) = cache.iter_mut().find(|(known, _)| *known == id) {
            *response = Some(reply.clone());
        }
        reply
    }

    /// Looks up a request in the cache, and adds it if it is new.
    fn register_request(&self, id: u64) -> RequestState {
        let mut cache = lock(&self.0);
        if let Some((_, response)) = cache.iter().find(|(known, _)| *known == id) {
            return response.clone().map_or(RequestState::InProgress, RequestState::Done);
        }

        cache.push_back((id, None));
        if cache.len() > MAX_CACHED_RESPONSES {
            cache.pop_front();
        }
        RequestState::New
    }
}
