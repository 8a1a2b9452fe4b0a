//! The questions after a takeover: decides which member is asked about an address, when, and what
//! follows from the answer. This is pure logic, driven with the time.
//!
//! ```text
//!            announced      no answer, or not on that network: the next member
//!            ┌────────▶ asking ◀───────────┐
//!  taken ────┘             │ ├─────────────┘
//!                          │ └ another hardware address answers ─▶ announced again ─▶ asked again
//!                          ▼ ours answers
//!                      confirmed
//! ```
//!
//! After some announcements in vain, it is only asked again from time to time, until nobody else
//! answers.
//!
//! Announcements are not acknowledged. The former holder may still answer, a switch may send frames
//! to its old port, or a filter may drop them; from here, all of this looks fine. So a member on
//! the same network resolves the address again, and reports the hardware address that answered.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::{Time, limits};

use crate::linux::interfaces::Mac;

/// The time between the first announcement and the first question. In a planned move the former
/// holder has released the address by then.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(500);
/// How long a member may take to answer. Its search is shorter, even for many addresses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long until the next question after another hardware address has answered.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// How long until all members are asked again after none of them had an answer.
const NEXT_ROUND_DELAY: Duration = Duration::from_secs(5);
/// The same after that has happened several times.
const SLOW_RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often the address is announced against another hardware address, and how often all members
/// are asked if none sees one.
const MAX_ATTEMPTS: u32 = 3;
/// Questions are sent at multiples of this time, so that many addresses fit into one message.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The first byte of messages.
const FORMAT_VERSION: u8 = 1;

/// A member's answer about an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResolveResult {
    /// The member has no interface on that network.
    NotOnLink,
    /// The hardware addresses that answered; empty if there were none.
    Responders(Vec<Mac>),
}

/// The consequence of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TakeoverCheckOutcome {
    /// Only our own hardware address answered.
    Confirmed,
    /// Another hardware address answered.
    WrongMac {
        mac: Mac,
        /// True if the address is announced again, followed by another question.
        again: bool,
    },
}

/// The addresses that have to be confirmed, by key.
#[derive(Debug, Default)]
pub(crate) struct TakeoverChecks<K> {
    pending: BTreeMap<K, PendingTakeoverCheck>,
    /// No question is due before this time. With many addresses, looking at each of them in every
    /// turn would take most of the time.
    earliest_due: Time,
    /// The number of the last question. An answer repeats it, so that a late one cannot be mistaken
    /// for the answer to another question.
    last_request_id: u32,
}

#[derive(Debug)]
struct PendingTakeoverCheck {
    /// When to ask the next member, because there is no question yet or the last one got no answer.
    due: Time,
    in_flight: Option<(usize, u32)>,
    /// The members that had no answer in this round.
    tried: Vec<usize>,
    rounds: u32,
    /// How often another hardware address answered.
    wrong_mac_count: u32,
}

impl<K: Copy + Ord> TakeoverChecks<K> {
    /// Starts to ask about an address that was announced.
    pub(crate) fn start(&mut self, key: K, now: Time) {
        let ask = PendingTakeoverCheck {
            due: round_up_to_batch(now + FIRST_CHECK_DELAY),
            in_flight: None,
            tried: Vec::new(),
            rounds: 0,
            wrong_mac_count: 0,
        };
        self.earliest_due = if self.pending.is_empty() { ask.due } else { self.earliest_due.min(ask.due) };
        self.pending.insert(key, ask);
    }

    /// Returns whether this address still has to be confirmed.
    pub(crate) fn is_pending(&self, key: K) -> bool {
        self.pending.contains_key(&key)
    }

    /// Stops asking about an address.
    pub(crate) fn stop(&mut self, key: K) {
        self.pending.remove(&key);
    }

    /// Returns when [`TakeoverChecks::poll_requests`] may have new questions.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        (!self.pending.is_empty()).then_some(self.earliest_due)
    }

    /// Returns the questions that are due, by member and number. `members` are those that are up
    /// and can be asked, in order of preference.
    pub(super) fn poll_requests(&mut self, members: &[usize], now: Time) -> BTreeMap<(usize, u32), Vec<K>> {
        if self.pending.is_empty() || self.earliest_due > now {
            return BTreeMap::new();
        }
        let mut questions: BTreeMap<usize, Vec<K>> = BTreeMap::new();
        for (key, ask) in self.pending.iter_mut().filter(|(_, ask)| ask.due <= now) {
            if let Some((silent, _)) = ask.in_flight.take() {
                ask.tried.push(silent);
            }
            match members.iter().find(|member| !ask.tried.contains(*member)) {
                Some(member) => {
                    questions.entry(*member).or_default().push(*key);
                    ask.due = round_up_to_batch(now + RESPONSE_TIMEOUT);
                }
                None => {
                    ask.tried.clear();
                    ask.rounds = ask.rounds.saturating_add(1);
                    ask.due = round_up_to_batch(now + NEXT_ROUND_DELAY);
                }
            }
        }
        self.pending.retain(|_, ask| ask.rounds < MAX_ATTEMPTS || ask.wrong_mac_count > 0);
        self.earliest_due = self.pending.values().map(|ask| ask.due).min().unwrap_or_default();
        let mut numbered = BTreeMap::new();
        for (member, keys) in questions {
            self.last_request_id = self.last_request_id.wrapping_add(1);
            for key in &keys {
                if let Some(ask) = self.pending.get_mut(key) {
                    ask.in_flight = Some((member, self.last_request_id));
                }
            }
            numbered.insert((member, self.last_request_id), keys);
        }
        numbered
    }

    /// Asks again later, because it is not known yet whose hardware address a member has seen.
    pub(super) fn retry_later(&mut self, key: K, from: usize, number: u32, now: Time) {
        if let Some(ask) = self.pending.get_mut(&key).filter(|ask| ask.in_flight == Some((from, number))) {
            ask.in_flight = None;
            ask.due = round_up_to_batch(now + RECHECK_DELAY);
            self.earliest_due = self.earliest_due.min(ask.due);
        }
    }

    /// Takes a member's answer. Returns `None` if another member has to be asked, if the answer
    /// does not match a question, or if another host still answers, as was said before.
    pub(super) fn handle_response(
        &mut self,
        key: K,
        from: usize,
        number: u32,
        answer: &ResolveResult,
        ours: Mac,
        now: Time,
    ) -> Option<TakeoverCheckOutcome> {
        let ask = self.pending.get_mut(&key).filter(|ask| ask.in_flight == Some((from, number)))?;
        let seen = match answer {
            ResolveResult::Responders(seen) if !seen.is_empty() => seen,
            ResolveResult::NotOnLink | ResolveResult::Responders(_) => {
                ask.due = now;
                self.earliest_due = self.earliest_due.min(now);
                return None;
            }
        };
        let Some(other) = seen.iter().find(|mac| **mac != ours) else {
            self.pending.remove(&key);
            return Some(TakeoverCheckOutcome::Confirmed);
        };
        ask.wrong_mac_count = ask.wrong_mac_count.saturating_add(1);
        ask.in_flight = None;
        let again = ask.wrong_mac_count < MAX_ATTEMPTS;
        ask.due = round_up_to_batch(now + if again { RECHECK_DELAY } else { SLOW_RECHECK_INTERVAL });
        self.earliest_due = self.earliest_due.min(ask.due);
        (ask.wrong_mac_count <= MAX_ATTEMPTS).then_some(TakeoverCheckOutcome::WrongMac { mac: *other, again })
    }
}

/// Returns the first tick that is not before this time.
pub(crate) fn round_up_to_batch(at: Time) -> Time {
    let tick = BATCH_INTERVAL.as_nanos() as u64;
    Time::from_nanos(at.as_nanos().div_ceil(tick).saturating_mul(tick))
}

/// Encodes the questions about these addresses.
pub(crate) fn encode_request(number: u32, addresses: &[IpAddr]) -> Vec<Vec<u8>> {
    pack_messages(&encode_header(number), addresses.iter().map(|ip| encode_address(*ip)))
}

/// Decodes a question.
pub(crate) fn decode_request(message: &[u8]) -> Option<(u32, Vec<IpAddr>)> {
    let (number, mut rest) = decode_header(message)?;
    let mut found = Vec::new();
    while !rest.is_empty() {
        found.push(decode_address(&mut rest)?);
    }
    Some((number, found))
}

/// Encodes the answers.
pub(super) fn encode_response(number: u32, answers: &[(IpAddr, ResolveResult)]) -> Vec<Vec<u8>> {
    let one = |(ip, answer): &(IpAddr, ResolveResult)| {
        let mut bytes = encode_address(*ip);
        match answer {
            ResolveResult::NotOnLink => bytes.push(u8::MAX),
            ResolveResult::Responders(seen) => {
                let seen = &seen[..seen.len().min(MAX_RESPONDERS)];
                bytes.push(seen.len() as u8);
                bytes.extend(seen.iter().flat_map(|mac| mac.0));
            }
        }
        bytes
    };
    pack_messages(&encode_header(number), answers.iter().map(one))
}

/// How many hardware addresses one answer contains; more would give no further information.
pub(crate) const MAX_RESPONDERS: usize = 3;

/// Decodes the answers in a message.
pub(crate) fn decode_response(message: &[u8]) -> Option<(u32, Vec<(IpAddr, ResolveResult)>)> {
    let (number, mut rest) = decode_header(message)?;
    let mut found = Vec::new();
    while !rest.is_empty() {
        let ip = decode_address(&mut rest)?;
        let (count, after) = rest.split_first()?;
        rest = after;
        let answer = if *count == u8::MAX {
            ResolveResult::NotOnLink
        } else {
            let (seen, after) = rest.split_at_checked(usize::from(*count) * 6)?;
            rest = after;
            ResolveResult::Responders(seen.as_chunks::<6>().0.iter().map(|mac| Mac(*mac)).collect())
        };
        found.push((ip, answer));
    }
    Some((number, found))
}

/// Packs entries into as few bus messages as possible, each of which begins with `header`.
pub(crate) fn pack_messages(header: &[u8], entries: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    let mut message = header.to_vec();
    for entry in entries {
        if message.len() + entry.len() > limits::MAX_USER_MESSAGE_LEN {
            messages.push(std::mem::replace(&mut message, header.to_vec()));
        }
        message.extend(entry);
    }
    messages.push(message);
    messages
}

fn encode_header(number: u32) -> Vec<u8> {
    [&[FORMAT_VERSION][..], &number.to_be_bytes()].concat()
}

fn decode_header(message: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = message.strip_prefix(&[FORMAT_VERSION])?.split_first_chunk::<4>()?;
    Some((u32::from_be_bytes(*number), rest))
}

pub(crate) fn encode_address(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => [&[4][..], &ip.octets()].concat(),
        IpAddr::V6(ip) => [&[6][..], &ip.octets()].concat(),
    }
}

pub(crate) fn decode_address(rest: &mut &[u8]) -> Option<IpAddr> {
    let (family, after) = rest.split_first()?;
    let (ip, after) = match family {
        4 => after.split_first_chunk::<4>().map(|(ip, after)| (IpAddr::from(*ip), after)),
        6 => after.split_first_chunk::<16>().map(|(ip, after)| (IpAddr::from(*ip), after)),
        _ => None,
    }?;
    *rest = after;
    Some(ip)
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

    fn asked(questions: &BTreeMap<(usize, u32), Vec<u32>>) -> Vec<(usize, Vec<u32>)> {
        questions.iter().map(|((member, _), keys)| (*member, keys.clone())).collect()
    }

    fn number(questions: &BTreeMap<(usize, u32), Vec<u32>>) -> u32 {
        questions.keys().next().expect("a question").1
    }

    #[test]
    fn the_next_member_is_asked_and_its_word_counts() {
        let mut proofs = TakeoverChecks::default();
        assert_eq!(proofs.next_deadline(), None);
        for key in [5, 6] {
            proofs.start(key, AT);
        }
        assert_eq!(proofs.next_deadline(), Some(AT + FIRST_CHECK_DELAY));
        assert!(proofs.poll_requests(&[2, 3, 0], AT).is_empty(), "not yet");
        let now = AT + FIRST_CHECK_DELAY;
        let questions = proofs.poll_requests(&[2, 3, 0], now);
        assert_eq!(asked(&questions), [(2, vec![5, 6])], "one message for both");
        let n = number(&questions);
        assert_eq!(proofs.handle_response(5, 3, n, &seen(&[OURS]), OURS, now), None, "it was not asked");
        assert_eq!(proofs.handle_response(5, 2, n + 1, &seen(&[OURS]), OURS, now), None, "another question");
        assert_eq!(
            proofs.handle_response(5, 2, n, &seen(&[OURS]), OURS, now),
            Some(TakeoverCheckOutcome::Confirmed)
        );
        assert_eq!(proofs.handle_response(5, 2, n, &seen(&[OURS]), OURS, now), None, "said once");
        proofs.stop(6);
        assert_eq!(proofs.next_deadline(), None);
    }

    /// Addresses that were announced shortly after each other share one question.
    #[test]
    fn questions_are_gathered() {
        let mut proofs = TakeoverChecks::default();
        for key in 0..100u32 {
            proofs.start(key, AT + Duration::from_micros(10) * (key + 1));
        }
        let first = proofs.next_deadline().unwrap();
        assert_eq!(first, AT + FIRST_CHECK_DELAY + BATCH_INTERVAL);
        assert_eq!(asked(&proofs.poll_requests(&[1], first)), [(1, (0..100).collect())]);
    }

    #[test]
    fn who_is_silent_elsewhere_or_saw_nobody_is_passed_over() {
        let answers = [None, Some(ResolveResult::NotOnLink), Some(seen(&[]))];
        for answer in answers {
            let mut proofs = TakeoverChecks::default();
            proofs.start(1, AT);
            let mut now = AT + FIRST_CHECK_DELAY;
            for member in [3, 0, 2] {
                let questions = proofs.poll_requests(&[3, 0, 2], now);
                assert_eq!(asked(&questions), [(member, vec![1])], "{answer:?}");
                match &answer {
                    Some(answer) => {
                        assert_eq!(
                            proofs.handle_response(1, member, number(&questions), answer, OURS, now),
                            None
                        );
                        assert_eq!(proofs.next_deadline(), Some(now), "at once");
                    }
                    None => now += RESPONSE_TIMEOUT,
                }
            }
            // This repeats several times, and then the address stays unconfirmed.
            for _ in 1..MAX_ATTEMPTS {
                assert!(proofs.poll_requests(&[3, 0, 2], now).is_empty());
                now += NEXT_ROUND_DELAY;
                for _ in 0..3 {
                    assert_eq!(proofs.poll_requests(&[3, 0, 2], now).len(), 1);
                    now += RESPONSE_TIMEOUT;
                }
            }
            assert!(proofs.poll_requests(&[3, 0, 2], now).is_empty());
            assert_eq!(proofs.next_deadline(), None);
        }
    }

    #[test]
    fn where_another_answers_it_is_asked_again() {
        let mut proofs = TakeoverChecks::default();
        proofs.start(1, AT);
        let mut now = AT + FIRST_CHECK_DELAY;
        for time in 1..=MAX_ATTEMPTS {
            let questions = proofs.poll_requests(&[4], now);
            assert_eq!(asked(&questions), [(4, vec![1])]);
            let outcome = proofs.handle_response(1, 4, number(&questions), &seen(&[OURS, OTHER]), OURS, now);
            let again = time < MAX_ATTEMPTS;
            assert_eq!(
                outcome,
                Some(TakeoverCheckOutcome::WrongMac { mac: OTHER, again }),
                "one too many is enough"
            );
            let pause = if again { RECHECK_DELAY } else { SLOW_RECHECK_INTERVAL };
            now += pause;
            assert!(proofs.poll_requests(&[4], now - Duration::from_millis(500)).is_empty());
            assert_eq!(proofs.next_deadline(), Some(now));
        }
        // The same outcome is not told twice, and nobody forgets it while no member has an answer.
        let n = number(&proofs.poll_requests(&[4], now));
        assert_eq!(proofs.handle_response(1, 4, n, &seen(&[OURS, OTHER]), OURS, now), None);
        now += SLOW_RECHECK_INTERVAL;
        for _ in 0..=MAX_ATTEMPTS {
            assert!(proofs.poll_requests(&[], now).is_empty());
            now += NEXT_ROUND_DELAY;
        }
        let n = number(&proofs.poll_requests(&[4], now));
        assert_eq!(
            proofs.handle_response(1, 4, n, &seen(&[OURS]), OURS, now),
            Some(TakeoverCheckOutcome::Confirmed)
        );
        assert_eq!(proofs.next_deadline(), None);
        // This time the right one answers soon.
        proofs.start(1, now);
        now += FIRST_CHECK_DELAY;
        let n = number(&proofs.poll_requests(&[4], now));
        assert_eq!(
            proofs.handle_response(1, 4, n, &seen(&[OTHER]), OURS, now),
            Some(TakeoverCheckOutcome::WrongMac { mac: OTHER, again: true })
        );
        now += RECHECK_DELAY;
        let n = number(&proofs.poll_requests(&[4], now));
        assert_eq!(
            proofs.handle_response(1, 4, n, &seen(&[OURS]), OURS, now),
            Some(TakeoverCheckOutcome::Confirmed)
        );
    }

    #[test]
    fn a_member_that_saw_an_unknown_host_is_asked_again() {
        let mut proofs = TakeoverChecks::default();
        proofs.start(1, AT);
        let now = AT + FIRST_CHECK_DELAY;
        let n = number(&proofs.poll_requests(&[4], now));
        proofs.retry_later(1, 4, n, now);
        assert_eq!(proofs.next_deadline(), Some(now + RECHECK_DELAY));
        assert_eq!(
            proofs.handle_response(1, 4, n, &seen(&[OTHER]), OURS, now),
            None,
            "that question is over"
        );
        assert_eq!(asked(&proofs.poll_requests(&[4], now + RECHECK_DELAY)), [(4, vec![1])]);
    }

    #[test]
    fn without_members_nobody_is_asked() {
        let mut proofs = TakeoverChecks::default();
        proofs.start(1, AT);
        let mut now = AT + FIRST_CHECK_DELAY;
        for _ in 0..MAX_ATTEMPTS {
            assert!(proofs.poll_requests(&[], now).is_empty());
            now += NEXT_ROUND_DELAY;
        }
        assert_eq!(proofs.next_deadline(), None);
    }

    #[test]
    fn messages_come_back_and_damage_is_noticed() {
        let mut addresses: Vec<IpAddr> = (0..250u8).map(|n| [192, 0, 2, n].into()).collect();
        addresses.push("2001:db8::1".parse().unwrap());
        let messages = encode_request(77, &addresses);
        assert!(
            messages.len() == 2
                && messages.iter().all(|message| message.len() <= limits::MAX_USER_MESSAGE_LEN)
        );
        let back: Vec<_> = messages.iter().flat_map(|m| decode_request(m).unwrap().1).collect();
        assert_eq!(back, addresses);
        let answers = vec![
            (addresses[0], ResolveResult::NotOnLink),
            (addresses[1], seen(&[])),
            (addresses[250], seen(&[OURS, OTHER])),
        ];
        let message = encode_response(78, &answers).concat();
        assert_eq!(decode_response(&message), Some((78, answers.clone())));
        for end in 0..message.len() {
            if let Some((_, found)) = decode_response(&message[..end]) {
                assert!(found.len() < answers.len() && found[..] == answers[..found.len()], "cut to {end}");
            }
            for value in [0, 1, 4, 6, 254, 255] {
                let mut damaged = message.clone();
                damaged[end] = value;
                let _ = (decode_response(&damaged), decode_request(&damaged));
            }
        }
        let many: Vec<_> = addresses.iter().map(|ip| (*ip, seen(&[OURS; 9]))).collect();
        let messages = encode_response(1, &many);
        assert!(messages.iter().all(|message| message.len() <= limits::MAX_USER_MESSAGE_LEN));
        assert_eq!(decode_response(&messages[0]).unwrap().1[0].1, seen(&[OURS; MAX_RESPONDERS]));
    }
}
