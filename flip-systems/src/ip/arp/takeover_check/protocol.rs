//! The takeover check: decides which member is asked to resolve an address, when, and what follows
//! from its response. Pure logic: time is an argument.
//!
//! ```text
//!            announced      no result, or not on that network: the next member
//!            ┌────────▶ checking ◀─────────┐
//!  taken ────┘             │ ├─────────────┘
//!                          │ └ another MAC address replies ─▶ announced again ─▶ checked again
//!                          ▼ only ours replies
//!                      confirmed
//! ```
//!
//! After another MAC address has replied three times, the address is not announced again. The check
//! is then repeated every ten seconds, until no other host replies.
//!
//! Announcements are not acknowledged. The former holder may still answer, a switch may send frames
//! to its old port, or a filter may drop them; the server that announces cannot see any of this. So
//! a member on the same network resolves the address again, and reports the MAC address that
//! answered.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::Time;

use super::message::ResolveResult;
use crate::linux::interfaces::Mac;

/// The time between the first announcement and the first request. In a planned move the former
/// holder has released the address by then.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(500);
/// How long a member may take to answer. Its probes take less, even for many addresses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long until the next request after another MAC address has answered.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// The delay before a new round after no member had a result.
const NEXT_ROUND_DELAY: Duration = Duration::from_secs(5);
/// The time between checks once another MAC address has answered [`MAX_WRONG_MAC_REPORTS`] times.
const SLOW_RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How many results with another MAC address are reported.
const MAX_WRONG_MAC_REPORTS: u32 = 3;
/// How many times all members are asked while none of them has a result.
const MAX_ROUNDS: u32 = 3;
/// Requests are sent at multiples of this time, so that many addresses fit into one message.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TakeoverCheckOutcome {
    /// Only our own MAC address answered.
    Confirmed,
    /// Another MAC address answered.
    WrongMac {
        mac: Mac,
        /// True if the address is announced again, followed by another request.
        announce_again: bool,
    },
}

/// The addresses that have to be confirmed, by key.
#[derive(Debug, Default)]
pub(crate) struct TakeoverChecks<K> {
    pending: BTreeMap<K, PendingTakeoverCheck>,
    /// No request is due before this time. With many addresses, looking at each of them in every
    /// turn would take most of the time.
    earliest_due: Time,
    /// The id of the last request. A response repeats it, so that a late one cannot be matched to
    /// another request.
    last_request_id: u32,
}

#[derive(Debug, Default)]
struct PendingTakeoverCheck {
    /// When to ask the next member, because no request was sent yet or the last one timed out.
    due: Time,
    /// The member that was asked, and the id of that request.
    in_flight: Option<(usize, u32)>,
    /// The members that had no result in this round.
    tried: Vec<usize>,
    /// How many times all members were asked without a result.
    rounds: u32,
    /// How often another MAC address answered.
    wrong_mac_count: u32,
}

impl<K: Copy + Ord> TakeoverChecks<K> {
    /// Starts the check of an address that was announced.
    pub(crate) fn start(&mut self, key: K, now: Time) {
        let due = round_up_to_batch(now + FIRST_CHECK_DELAY);
        self.earliest_due = if self.pending.is_empty() { due } else { self.earliest_due.min(due) };
        self.pending.insert(key, PendingTakeoverCheck { due, ..PendingTakeoverCheck::default() });
    }

    /// Returns whether this address still has to be confirmed.
    pub(crate) fn is_pending(&self, key: K) -> bool {
        self.pending.contains_key(&key)
    }

    pub(crate) fn stop(&mut self, key: K) {
        self.pending.remove(&key);
    }

    /// Returns when [`TakeoverChecks::poll_requests`] may have new requests.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        (!self.pending.is_empty()).then_some(self.earliest_due)
    }

    /// Returns the requests that are due, by member and request id. `members` are those that are up
    /// and can be asked, in order of preference.
    pub(super) fn poll_requests(&mut self, members: &[usize], now: Time) -> BTreeMap<(usize, u32), Vec<K>> {
        if self.pending.is_empty() || self.earliest_due > now {
            return BTreeMap::new();
        }

        let mut requests: BTreeMap<usize, Vec<K>> = BTreeMap::new();
        for (key, check) in self.pending.iter_mut().filter(|(_, check)| check.due <= now) {
            if let Some((silent, _)) = check.in_flight.take() {
                check.tried.push(silent);
            }
            match members.iter().find(|member| !check.tried.contains(*member)) {
                Some(member) => {
                    requests.entry(*member).or_default().push(*key);
                    check.due = round_up_to_batch(now + RESPONSE_TIMEOUT);
                }
                None => {
                    check.tried.clear();
                    check.rounds = check.rounds.saturating_add(1);
                    check.due = round_up_to_batch(now + NEXT_ROUND_DELAY);
                }
            }
        }

        // A check that no member can answer is given up, unless another host was seen.
        self.pending.retain(|_, check| check.rounds < MAX_ROUNDS || check.wrong_mac_count > 0);
        self.earliest_due = self.pending.values().map(|check| check.due).min().unwrap_or_default();
        self.assign_request_ids(requests)
    }

    /// Gives each member's request an id, and records it in the checks that wait for it.
    fn assign_request_ids(&mut self, requests: BTreeMap<usize, Vec<K>>) -> BTreeMap<(usize, u32), Vec<K>> {
        let mut numbered = BTreeMap::new();
        for (member, keys) in requests {
            self.last_request_id = self.last_request_id.wrapping_add(1);
            for key in &keys {
                if let Some(check) = self.pending.get_mut(key) {
                    check.in_flight = Some((member, self.last_request_id));
                }
            }
            numbered.insert((member, self.last_request_id), keys);
        }
        numbered
    }

    /// Asks again later, because a member has seen a MAC address that may yet turn out to be that
    /// of an ARP proxy.
    pub(super) fn retry_later(&mut self, key: K, from: usize, request_id: u32, now: Time) {
        if let Some(check) = self.pending.get_mut(&key)
            && check.in_flight == Some((from, request_id))
        {
            check.in_flight = None;
            check.due = round_up_to_batch(now + RECHECK_DELAY);
            self.earliest_due = self.earliest_due.min(check.due);
        }
    }

    /// Handles a member's result. Returns `None` if another member has to be asked, if the response
    /// matches no request, or if the wrong MAC address has been reported often enough.
    pub(super) fn handle_response(
        &mut self,
        key: K,
        from: usize,
        request_id: u32,
        result: &ResolveResult,
        own_mac: Mac,
        now: Time,
    ) -> Option<TakeoverCheckOutcome> {
        let check = self.pending.get_mut(&key).filter(|check| check.in_flight == Some((from, request_id)))?;
        let seen = match result {
            ResolveResult::Responders(seen) if !seen.is_empty() => seen,
            ResolveResult::NotOnLink | ResolveResult::Responders(_) => {
                // The request times out at once, so the next member is asked.
                check.due = now;
                self.earliest_due = self.earliest_due.min(now);
                return None;
            }
        };

        let Some(other) = seen.iter().find(|mac| **mac != own_mac) else {
            self.pending.remove(&key);
            return Some(TakeoverCheckOutcome::Confirmed);
        };

        check.wrong_mac_count = check.wrong_mac_count.saturating_add(1);
        check.in_flight = None;
        let announce_again = check.wrong_mac_count < MAX_WRONG_MAC_REPORTS;
        check.due =
            round_up_to_batch(now + if announce_again { RECHECK_DELAY } else { SLOW_RECHECK_INTERVAL });
        self.earliest_due = self.earliest_due.min(check.due);

        if check.wrong_mac_count > MAX_WRONG_MAC_REPORTS {
            return None;
        }
        Some(TakeoverCheckOutcome::WrongMac { mac: *other, announce_again })
    }
}

/// Rounds up to a multiple of [`BATCH_INTERVAL`].
pub(crate) fn round_up_to_batch(at: Time) -> Time {
    let tick = BATCH_INTERVAL.as_nanos() as u64;
    Time::from_nanos(at.as_nanos().div_ceil(tick).saturating_mul(tick))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Time = Time::from_millis(1_000_000);
    const OURS: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const OTHER: Mac = Mac([2, 0, 0, 0, 0, 2]);

    fn seen(macs: &[Mac]) -> ResolveResult {
        ResolveResult::Responders(macs.to_vec())
    }

    fn asked(requests: &BTreeMap<(usize, u32), Vec<u32>>) -> Vec<(usize, Vec<u32>)> {
        requests.iter().map(|((member, _), keys)| (*member, keys.clone())).collect()
    }

    fn request_id(requests: &BTreeMap<(usize, u32), Vec<u32>>) -> u32 {
        requests.keys().next().expect("a question").1
    }

    #[test]
    fn only_the_matching_response_counts() {
        let mut checks = TakeoverChecks::default();
        assert_eq!(checks.next_deadline(), None);
        for key in [5, 6] {
            checks.start(key, AT);
        }
        assert_eq!(checks.next_deadline(), Some(AT + FIRST_CHECK_DELAY));
        assert!(checks.poll_requests(&[2, 3, 0], AT).is_empty(), "not yet");
        let now = AT + FIRST_CHECK_DELAY;
        let requests = checks.poll_requests(&[2, 3, 0], now);
        assert_eq!(asked(&requests), [(2, vec![5, 6])], "one message for both");
        let n = request_id(&requests);
        assert_eq!(checks.handle_response(5, 3, n, &seen(&[OURS]), OURS, now), None, "it was not asked");
        assert_eq!(checks.handle_response(5, 2, n + 1, &seen(&[OURS]), OURS, now), None, "another question");
        assert_eq!(
            checks.handle_response(5, 2, n, &seen(&[OURS]), OURS, now),
            Some(TakeoverCheckOutcome::Confirmed)
        );
        assert_eq!(checks.handle_response(5, 2, n, &seen(&[OURS]), OURS, now), None, "reported once");
        checks.stop(6);
        assert_eq!(checks.next_deadline(), None);
    }

    /// Addresses that were announced shortly after each other share one request.
    #[test]
    fn requests_are_batched() {
        let mut checks = TakeoverChecks::default();
        for key in 0..100u32 {
            checks.start(key, AT + Duration::from_micros(10) * (key + 1));
        }
        let first = checks.next_deadline().unwrap();
        assert_eq!(first, AT + FIRST_CHECK_DELAY + BATCH_INTERVAL);
        assert_eq!(asked(&checks.poll_requests(&[1], first)), [(1, (0..100).collect())]);
    }

    #[test]
    fn members_without_a_result_are_skipped() {
        let results = [None, Some(ResolveResult::NotOnLink), Some(seen(&[]))];
        for result in results {
            let mut checks = TakeoverChecks::default();
            checks.start(1, AT);
            let mut now = AT + FIRST_CHECK_DELAY;
            for member in [3, 0, 2] {
                let requests = checks.poll_requests(&[3, 0, 2], now);
                assert_eq!(asked(&requests), [(member, vec![1])], "{result:?}");
                match &result {
                    Some(result) => {
                        assert_eq!(
                            checks.handle_response(1, member, request_id(&requests), result, OURS, now),
                            None
                        );
                        assert_eq!(checks.next_deadline(), Some(now), "at once");
                    }
                    None => now += RESPONSE_TIMEOUT,
                }
            }
            // This repeats several times, and then the address stays unconfirmed.
            for _ in 1..MAX_ROUNDS {
                assert!(checks.poll_requests(&[3, 0, 2], now).is_empty());
                now += NEXT_ROUND_DELAY;
                for _ in 0..3 {
                    assert_eq!(checks.poll_requests(&[3, 0, 2], now).len(), 1);
                    now += RESPONSE_TIMEOUT;
                }
            }
            assert!(checks.poll_requests(&[3, 0, 2], now).is_empty());
            assert_eq!(checks.next_deadline(), None);
        }
    }

    #[test]
    fn a_wrong_mac_is_checked_again() {
        let mut checks = TakeoverChecks::default();
        checks.start(1, AT);
        let mut now = AT + FIRST_CHECK_DELAY;
        for time in 1..=MAX_WRONG_MAC_REPORTS {
            let requests = checks.poll_requests(&[4], now);
            assert_eq!(asked(&requests), [(4, vec![1])]);
            let outcome =
                checks.handle_response(1, 4, request_id(&requests), &seen(&[OURS, OTHER]), OURS, now);
            let announce_again = time < MAX_WRONG_MAC_REPORTS;
            assert_eq!(
                outcome,
                Some(TakeoverCheckOutcome::WrongMac { mac: OTHER, announce_again }),
                "one too many is enough"
            );
            let pause = if announce_again { RECHECK_DELAY } else { SLOW_RECHECK_INTERVAL };
            now += pause;
            assert!(checks.poll_requests(&[4], now - Duration::from_millis(500)).is_empty());
            assert_eq!(checks.next_deadline(), Some(now));
        }
        // The same outcome is not reported twice, and nobody forgets it while no member has an
        // answer.
        let n = request_id(&checks.poll_requests(&[4], now));
        assert_eq!(checks.handle_response(1, 4, n, &seen(&[OURS, OTHER]), OURS, now), None);
        now += SLOW_RECHECK_INTERVAL;
        for _ in 0..=MAX_ROUNDS {
            assert!(checks.poll_requests(&[], now).is_empty());
            now += NEXT_ROUND_DELAY;
        }
        let n = request_id(&checks.poll_requests(&[4], now));
        assert_eq!(
            checks.handle_response(1, 4, n, &seen(&[OURS]), OURS, now),
            Some(TakeoverCheckOutcome::Confirmed)
        );
        assert_eq!(checks.next_deadline(), None);
        // This time the right one answers soon.
        checks.start(1, now);
        now += FIRST_CHECK_DELAY;
        let n = request_id(&checks.poll_requests(&[4], now));
        assert_eq!(
            checks.handle_response(1, 4, n, &seen(&[OTHER]), OURS, now),
            Some(TakeoverCheckOutcome::WrongMac { mac: OTHER, announce_again: true })
        );
        now += RECHECK_DELAY;
        let n = request_id(&checks.poll_requests(&[4], now));
        assert_eq!(
            checks.handle_response(1, 4, n, &seen(&[OURS]), OURS, now),
            Some(TakeoverCheckOutcome::Confirmed)
        );
    }

    #[test]
    fn a_member_that_saw_an_unknown_host_is_asked_again() {
        let mut checks = TakeoverChecks::default();
        checks.start(1, AT);
        let now = AT + FIRST_CHECK_DELAY;
        let n = request_id(&checks.poll_requests(&[4], now));
        checks.retry_later(1, 4, n, now);
        assert_eq!(checks.next_deadline(), Some(now + RECHECK_DELAY));
        assert_eq!(
            checks.handle_response(1, 4, n, &seen(&[OTHER]), OURS, now),
            None,
            "that question is over"
        );
        assert_eq!(asked(&checks.poll_requests(&[4], now + RECHECK_DELAY)), [(4, vec![1])]);
    }

    #[test]
    fn without_members_nobody_is_asked() {
        let mut checks = TakeoverChecks::default();
        checks.start(1, AT);
        let mut now = AT + FIRST_CHECK_DELAY;
        for _ in 0..MAX_ROUNDS {
            assert!(checks.poll_requests(&[], now).is_empty());
            now += NEXT_ROUND_DELAY;
        }
        assert_eq!(checks.next_deadline(), None);
    }
}
