//! Access rules for read-only clients: the routes that they may request, and how responses are
//! redacted for them.
//!
//! A reader is a client of the read-only socket, one with a token from `read_token_file`, or one
//! without a token where TCP needs none. All have the same rights.
//!
//! Readers learn names, states, and that something fails. They get no settings, and no text that a
//! check, a hook, a script or the config parser wrote, because such a text may quote a setting.

use axum::http::Method;
use flip_core::plan::Plan;
use flip_core::record::Record;
use flip_core::status::{CheckStatus, FailureStatus, ItemStatus, MemberStatus, Status};
use flip_core::why::{ItemExplanation, PlacementObstacle, WaitReason};

use super::queue::RequestCost;
use crate::shared::api::ResourcesResponse;

/// The routes for readers, each with all paths below it. Any other route needs full rights. The
/// cost selects the queue in which a reader's request waits.
const READER_ROUTES: [(&str, RequestCost); 21] = [
    ("/", RequestCost::Free),
    ("/openapi.json", RequestCost::Free),
    ("/version", RequestCost::Free),
    ("/v1/events", RequestCost::Free),
    ("/healthz", RequestCost::Liveness),
    ("/readyz", RequestCost::Readiness),
    ("/metrics", RequestCost::Loop),
    ("/v1/status", RequestCost::Loop),
    ("/v1/members", RequestCost::Loop),
    ("/v1/items", RequestCost::Loop),
    ("/v1/systems", RequestCost::Loop),
    ("/v1/keys", RequestCost::Loop),
    ("/v1/moves", RequestCost::Loop),
    ("/v1/why", RequestCost::Loop),
    ("/v1/plan", RequestCost::Loop),
    ("/ips", RequestCost::Loop),
    ("/endpoints", RequestCost::Loop),
    ("/v1/outages", RequestCost::Peers),
    ("/v1/resources", RequestCost::Peers),
    ("/v1/stops", RequestCost::Peers),
    ("/v1/sites", RequestCost::Peers),
];

/// Replaces a text that readers do not get.
const REDACTED: &str = "details require root or an admin token";

/// The event kinds whose `error` is flip's own text about a link or a disk, and needs no redaction.
const PUBLIC_ERRORS: [&str; 3] = ["usable", "same_mac", "catalog_not_stored"];

/// Returns the cost of a request that readers may send; `None` if they may not.
pub fn cost_if_allowed(method: &Method, path: &str) -> Option<RequestCost> {
    let (_, cost) = READER_ROUTES.into_iter().find(|(route, _)| route_covers(route, path))?;
    let is_probe = matches!(cost, RequestCost::Liveness | RequestCost::Readiness);
    match *method {
        Method::GET | Method::HEAD => Some(cost),
        Method::OPTIONS if is_probe => Some(cost),
        Method::POST if path == "/v1/plan" => Some(cost),
        _ => None,
    }
}

/// Returns whether `path` is `route` or below it. The route `/` covers only itself.
fn route_covers(route: &str, path: &str) -> bool {
    let Some(rest) = path.strip_prefix(route) else { return false };
    rest.is_empty() || (route != "/" && rest.starts_with('/'))
}

/// Removes what readers may not see from a part of a response.
pub trait Redact {
    fn redact(&mut self);
}

impl Redact for String {
    fn redact(&mut self) {
        REDACTED.clone_into(self);
    }
}

impl Redact for serde_json::Map<String, serde_json::Value> {
    fn redact(&mut self) {
        self.clear();
    }
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(T::redact);
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(T::redact);
    }
}

impl Redact for CheckStatus {
    fn redact(&mut self) {
        self.error.redact();
    }
}

impl Redact for FailureStatus {
    fn redact(&mut self) {
        self.error.redact();
    }
}

impl Redact for ResourcesResponse {
    fn redact(&mut self) {
        self.resources.iter_mut().for_each(|resource| resource.reason.redact());
    }
}

impl Redact for ItemStatus {
    fn redact(&mut self) {
        self.checks.redact();
        self.failure.redact();
    }
}

impl Redact for MemberStatus {
    fn redact(&mut self) {
        self.troubles.values_mut().for_each(String::redact);
    }
}

impl Redact for Status {
    fn redact(&mut self) {
        // Two fields hold foreign text that is quoted elsewhere: the problems that servers report,
        // and the config parser's error.
        let problems = self.members.iter().flat_map(|member| member.troubles.values());
        let invalid = self.catalog.iter().flat_map(|catalog| &catalog.invalid);
        let mut quoted: Vec<_> = problems.chain(invalid).filter(|text| !text.is_empty()).cloned().collect();

        self.items.redact();
        self.members.redact();
        if let Some(catalog) = &mut self.catalog {
            catalog.invalid.redact();
        }

        // Hints and other sentences in the status quote those texts after a colon. Replace the
        // longest text first, since one may contain another.
        quoted.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        quoted.dedup();

        let exposed = self.exposed.iter_mut().flatten().map(|exposed| &mut exposed.text);
        let details = self.hint_details.iter_mut().map(|hint| &mut hint.trouble);
        for sentence in exposed.chain(details).chain(&mut self.hints) {
            for text in &quoted {
                *sentence = sentence.replace(&format!(": {text}"), &format!(": {REDACTED}"));
            }
        }
        self.summary = self.in_one_line();
    }
}

impl Redact for ItemExplanation {
    fn redact(&mut self) {
        self.checks.redact();
        self.failure.redact();
        for candidate in &mut self.servers {
            for obstacle in &mut candidate.against {
                match obstacle {
                    PlacementObstacle::Unhealthy { checks, trouble } => {
                        for failed in checks {
                            failed.error.redact();
                        }
                        // For the responding server, `trouble` is only a link problem, which is
                        // public. For other servers, it may quote a check or a hook.
                        if candidate.server != self.node {
                            trouble.redact();
                        }
                    }
                    PlacementObstacle::HooksFailing { error } => error.redact(),
                    _ => {}
                }
            }
        }
        for wait in &mut self.waits {
            if let WaitReason::Retry { error, .. } = wait {
                error.redact();
            }
        }
    }
}

impl Redact for Plan {
    fn redact(&mut self) {
        self.against.iter_mut().for_each(redact_from_parenthesis);
    }
}

impl Redact for Record {
    fn redact(&mut self) {
        if !PUBLIC_ERRORS.contains(&&*self.kind) {
            self.error.redact();
        }
        // The text of these events quotes a foreign text, as in `not reloaded: <parser error>`.
        match &*self.kind {
            "asked" | "reloaded" => redact_after_colon(self.text.to_mut()),
            "standby" => redact_from_parenthesis(self.text.to_mut()),
            _ => {}
        }
    }
}

/// Redacts what follows the first colon of a sentence.
fn redact_after_colon(sentence: &mut String) {
    if let Some((fact, _)) = sentence.split_once(": ") {
        *sentence = format!("{fact}: {REDACTED}");
    }
}

/// Redacts a sentence from its first parenthesis on, where it starts to quote the problems of other
/// servers.
fn redact_from_parenthesis(sentence: &mut String) {
    if let Some((fact, _)) = sentence.split_once(" (") {
        *sentence = format!("{fact} ({REDACTED})");
    }
}

#[cfg(test)]
mod tests {
    use flip_core::hint::OperatorHint;
    use flip_core::status::CatalogStatus;

    use super::*;

    #[test]
    fn readers_may_ask_only_for_what_is_listed() {
        for (method, path, is_allowed) in [
            (Method::GET, "/", true),
            (Method::HEAD, "/v1/items/10.0.0.1/24", true),
            (Method::POST, "/v1/plan", true),
            (Method::OPTIONS, "/readyz/", true),
            (Method::OPTIONS, "/v1/status", false),
            (Method::POST, "/v1/keys", false),
            (Method::POST, "/v1/run/one", false),
            (Method::GET, "/v1/catalog", false),
            (Method::GET, "//v1/catalog", false),
            (Method::GET, "/v1/statuses", false),
        ] {
            assert_eq!(cost_if_allowed(&method, path).is_some(), is_allowed, "{method} {path}");
        }
    }

    #[test]
    fn the_reason_against_a_catalog_is_redacted_in_its_hint_too() {
        let mut status: Status =
            serde_json::from_str(include_str!("../../commands/top/status.json")).unwrap();
        let why = "system web: found \"SECRET\"";
        status.catalog = Some(CatalogStatus { invalid: Some(why.to_owned()), ..CatalogStatus::default() });
        status.add_hint(&OperatorHint::new(format!("cannot apply the latest changes here: {why}; still")));
        status.redact();
        let json = serde_json::to_string(&status).unwrap();
        assert!(json.contains("cannot apply the latest changes here") && !json.contains("SECRET"), "{json}");
    }

    #[test]
    fn an_event_about_exposed_items_names_them_without_the_problems_of_servers() {
        let mut record = Record::standby("web is on a, with no standby (b: SECRET (x))".to_owned(), true);
        record.redact();
        assert_eq!(record.text, format!("web is on a, with no standby ({REDACTED})"));
    }
}
