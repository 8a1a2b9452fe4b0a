//! Asks the servers that may hold the items of a change about that change. There are two
//! questions: a [precheck](super::precheck) before the change is stored, and a
//! [verification](super::verification) after that. This file carries them, and `respond` answers
//! them. This server answers its own questions like any other.
//!
//! A question is repeated until its inquiry ends. A server is *silent* if it is down, or does
//! not answer in time.

mod respond;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use self::respond::PendingAnswer;
pub(super) use self::respond::ProposedConfig;
use super::ReplicaManager;
use super::precheck::Precheck;
use super::verification::Verification;
use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::{Effect, HostFindings, HostInspection};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::wire::inquiry::{Answer, INQUIRY_KIND, InquiryMessage, Question};
use crate::wire::long::LongMessage;

/// The first pause before a question is repeated. It doubles up to the second.
const FIRST_REPEAT_DELAY: Duration = Duration::from_millis(20);
const MAX_REPEAT_DELAY: Duration = Duration::from_millis(250);
/// How much longer that pause is for each byte of the question. A repetition replaces a question
/// that is still on its way.
const PER_BYTE_REPEAT_DELAY: Duration = Duration::from_micros(1);

/// The latest answer of each server, by its id.
pub(super) type Answers = SortedMap<String, Answer>;

/// The inquiries of this server, and those of others that it is answering.
#[derive(Default)]
pub(super) struct Inquiries {
    /// True if the driver carries out `Effect::InspectHost`. Only such a server asks.
    pub(super) inspects_host: bool,
    /// One precheck runs at a time, so that each sees the result of the one before.
    pub(super) precheck: Option<Precheck>,
    /// By the id of the command.
    pub(super) verifications: SortedMap<u64, Verification>,
    /// For each server, the id of its last precheck, and the answer once it is known.
    answered: SortedMap<ServerHash, (u64, Option<Answer>)>,
    inspections: SortedMap<u64, Inspection>,
    next_id: u64,
}

/// What becomes of the result of an `Effect::InspectHost`.
pub(super) enum Inspection {
    Answer(Box<PendingAnswer>),
    /// It is about the new definitions of items that this server holds, in this config.
    Redefinitions(Arc<Config>),
}

/// One question to several servers.
pub(super) struct Inquiry {
    id: u64,
    pub(super) question: Question,
    /// The ids of the servers that may hold one of the items.
    pub(super) servers: BTreeSet<String>,
    pub(super) answers: Answers,
    repeat_at: Time,
    repeat_delay: Duration,
}

impl Inquiries {
    /// Numbers the inquiries from the generation on, so that no peer takes one for a repetition
    /// from an earlier run.
    pub(super) fn new(generation: u64) -> Self {
        Self { next_id: generation << 20, ..Self::default() }
    }

    const fn take_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(1);
        self.next_id
    }

    /// Returns an inquiry that is due at once.
    pub(super) fn open(&mut self, question: Question, servers: BTreeSet<String>) -> Inquiry {
        Inquiry {
            id: self.take_id(),
            question,
            servers,
            answers: Answers::new(),
            repeat_at: Time::ZERO,
            repeat_delay: FIRST_REPEAT_DELAY,
        }
    }

    /// Has the driver find out what this host lacks for some items of a config.
    pub(super) fn inspect_host(&mut self, cx: &mut Ctx, inspection: HostInspection, purpose: Inspection) {
        let id = self.take_id();
        self.inspections.insert(id, purpose);
        cx.emit(Effect::InspectHost { id, inspection });
    }

    fn record_answer(&mut self, id: u64, server: String, answer: Answer) {
        let prechecks = self.precheck.iter_mut().map(|precheck| &mut precheck.inquiry);
        let verifications = self.verifications.values_mut().map(|verification| &mut verification.inquiry);
        if let Some(inquiry) = prechecks.chain(verifications).find(|inquiry| inquiry.id == id) {
            inquiry.answers.insert(server, answer);
        }
    }

    fn due(&self) -> Option<Time> {
        let precheck = self.precheck.iter().map(Precheck::due);
        precheck.chain(self.verifications.values().filter_map(Verification::due)).min()
    }
}

impl Inquiry {
    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    pub(super) const fn repeat_at(&self) -> Time {
        self.repeat_at
    }

    /// Returns the positions of those of its servers that can answer, this one included.
    pub(super) fn reachable(&self, base: &LowerLayers) -> Vec<usize> {
        let servers = self.servers.iter().filter_map(|id| base.cx.config.servers.with_id(id));
        servers.filter(|server| can_answer(base, *server)).collect()
    }

    pub(super) fn has_answer_of(&self, cx: &Ctx, server: usize) -> bool {
        self.answers.contains_key(&cx.config.servers[server].id)
    }

    /// Sends the question to these servers, except this one, and sets the time to repeat it.
    pub(super) fn send(&mut self, cx: &mut Ctx, servers: &[usize]) {
        let message = InquiryMessage::Question(self.id, self.question.clone());
        let me = cx.config.me;
        for server in servers.iter().filter(|server| **server != me) {
            send(cx, *server, message.clone());
        }

        let len = u32::try_from(message.encode().len()).unwrap_or(u32::MAX);
        self.repeat_at = cx.now + self.repeat_delay + PER_BYTE_REPEAT_DELAY * len;
        self.repeat_delay = MAX_REPEAT_DELAY.min(self.repeat_delay * 2);
    }
}

impl ReplicaManager {
    pub(crate) const fn enable_host_inspection(&mut self) {
        self.replica.inquiries.inspects_host = true;
    }

    /// Takes the steps of the inquiries that are due, and sets the timer for the next one.
    pub(crate) fn poll_inquiries(&mut self, base: &mut LowerLayers, items: &mut Items) {
        // The end of one inquiry may open the next.
        while self.inquiries_due().is_some_and(|due| due <= base.cx.now) {
            self.advance_inquiries(base, items);
        }
        base.cx.timers.set_or_cancel(NodeTimer::Inquiry, self.inquiries_due());
    }

    fn inquiries_due(&self) -> Option<Time> {
        self.replica.inquiries.due().into_iter().chain(self.adoption.redefinitions.due()).min()
    }

    fn advance_inquiries(&mut self, base: &mut LowerLayers, items: &Items) {
        self.advance_precheck(base, items);
        self.advance_verifications(base, items);
        self.inspect_redefinitions(base, items);
    }

    pub(crate) fn on_inquiry(
        &mut self,
        base: &mut LowerLayers,
        items: &Items,
        server: usize,
        message: InquiryMessage,
    ) {
        match message {
            // Catalogs of different clusters must not mix, and a node with a fixed config has none.
            InquiryMessage::Question(..) if !self.shares_catalog_with(base, server) => {}
            InquiryMessage::Question(id, question) => self.respond(base, items, server, id, question),
            InquiryMessage::Answer(id, answer) => {
                self.replica.inquiries.record_answer(id, base.cx.server_name(server), answer);
                self.advance_inquiries(base, items);
            }
        }
    }

    /// Handles the result of an `Effect::InspectHost`.
    pub(crate) fn on_host_inspected(
        &mut self,
        base: &mut LowerLayers,
        items: &mut Items,
        id: u64,
        findings: HostFindings,
    ) {
        match self.replica.inquiries.inspections.remove(&id) {
            Some(Inspection::Answer(pending)) => {
                self.finish_answer(base, *pending, findings);
                self.advance_inquiries(base, items);
            }
            Some(Inspection::Redefinitions(config)) => {
                self.on_redefinitions_inspected(base, items, &config, findings.problems);
            }
            None => {}
        }
    }

    fn deliver_answer(&mut self, cx: &mut Ctx, to: usize, id: u64, answer: Answer) {
        if to == cx.config.me {
            self.replica.inquiries.record_answer(id, cx.server_name(to), answer);
        } else {
            send(cx, to, InquiryMessage::Answer(id, answer));
        }
    }
}

/// Returns whether a server is this one, or is up.
pub(super) fn can_answer(base: &LowerLayers, server: usize) -> bool {
    server == base.cx.config.me || base.members.view.is_up(server)
}

/// Sends a message by the means that its length needs. One that is too long for all of them is
/// dropped, so its receiver counts as silent.
fn send(cx: &mut Ctx, server: usize, message: InquiryMessage) {
    let content = message.encode();
    if content.len() <= limits::MAX_CATALOG_DATAGRAM_LEN {
        cx.send_content(server, INQUIRY_KIND, &content);
    } else if content.len() <= limits::MAX_CATALOG_RESPONSE_LEN {
        let expects_response = false;
        cx.send_long_request(server, LongMessage::Inquiry(message), expects_response);
    }
}
