//! Sends pings to greet and probe servers, and draws conclusions from the pongs.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use crate::base::event::CaseCause;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::membership::Membership;
use crate::node::membership::turns::Pace;
use crate::rules::loss::{InFlight, Purpose};
use crate::wire::message::{Message, Ping};

/// Largest number of servers that are greeted in one turn. A greeting makes two servers known to
/// each other. So if a large cluster starts all at once, a few turns cost half as much as greeting
/// everybody at once.
const GREETED: usize = 32;

impl Membership {
    /// Sends a ping to a server.
    pub(crate) fn ping(&mut self, cx: &mut Ctx, to: usize, purpose: Purpose) {
        if self.cases.contains_key(&to) && !cx.channel.ways.is_empty() {
            let addr = cx.addr_of(to);
            cx.channel.ways.doubt(addr, cx.now);
            cx.report_ways_to(addr);
        }
        let nonce = cx.rng.random();
        self.pings.sent(nonce, InFlight { to, sent: cx.now, purpose });
        let message = Message::Ping(self.ping_of(cx, to, nonce));
        cx.send(to, &message);
        self.ask_level(cx, to);
        cx.channel.outbox.pinged(to);
    }

    /// Starts to take turns with each other server, because all servers probe each other.
    pub(crate) fn begin_turns(&mut self, cx: &mut Ctx) {
        let interval = cx.config.timing.probe_interval;
        for server in cx.others() {
            let part = cx.rng.random_range(0.5..1.0);
            cx.timers.set_earlier(Timer::Turn(server), cx.now + interval.mul_f64(part));
        }
    }

    /// Ends all turns, because the SWIM layer probes the servers.
    pub(crate) fn end_turns(&mut self, cx: &mut Ctx) {
        self.turns.forget();
        for server in cx.others() {
            cx.timers.cancel(Timer::Turn(server));
            cx.timers.cancel(Timer::Answer(server));
        }
    }

    /// Returns the pace of the turns with a server.
    pub(crate) fn pace(&self, cx: &Ctx, server: usize) -> Pace {
        Pace {
            interval: cx.config.timing.probe_interval,
            round_trip: self.pings.round_trip(server).unwrap_or_default(),
            first: cx.config.me < server,
        }
    }

    /// Pings a server, because it is this node's turn or the server has missed its own.
    pub(crate) fn take_turn(&mut self, cx: &mut Ctx, server: usize) {
        if !self.view.is_up(server) {
            // Until it is up, it gets greetings.
            cx.timers.set(Timer::Turn(server), cx.now + cx.config.timing.probe_interval);
            return;
        }
        let (next, is_first) = self.turns.pings(server, self.pace(cx, server), cx.now);
        cx.timers.set(Timer::Turn(server), next);
        self.ping(cx, server, Purpose::Probe);
        if is_first {
            cx.timers.set(Timer::Answer(server), cx.now + cx.config.timing.open_after());
        }
    }

    /// Opens a case about a server if it did not answer the ping of a turn.
    pub(crate) fn look_for_answer(&mut self, cx: &mut Ctx, server: usize) {
        if let Some(sent) = self.turns.look(server)
            && self.view.is_up(server)
            && self.pings.last_pong(server).is_none_or(|pong| pong < sent)
        {
            self.open_case(cx, server, CaseCause::ProbeFailed);
        }
    }

    /// Notes the ping of another server, which proves that it is alive, and plans the next turn.
    pub(crate) fn note_ping(&mut self, cx: &mut Ctx, server: usize) {
        if cx.timers.has(&Timer::Turn(server)) {
            let proven = self.proven(server);
            if let Some(due) = self.turns.is_pinged(server, self.pace(cx, server), proven, cx.now) {
                cx.timers.set(Timer::Turn(server), due);
            }
        }
    }

    /// Opens a case after an unanswered probe of the SWIM layer, unless the server was heard since.
    /// A probe from before a stall does not count, because it may have been answered during the
    /// stall.
    pub(crate) fn on_probe_failed(&mut self, cx: &mut Ctx, server: usize, sent: Time) {
        if self.distrust_before.is_none_or(|stall| sent >= stall)
            && self.last_heard(server).is_none_or(|heard| heard < sent)
        {
            self.open_case(cx, server, CaseCause::ProbeFailed);
        }
    }

    /// Greets servers that are not up. This never ends, but the pauses grow.
    pub(crate) fn greet(&mut self, cx: &mut Ctx) {
        if self.leaving.is_some() {
            return;
        }
        if self.removal.is_cut_off() && cx.now > cx.started {
            self.ask_if_removed(cx);
        } else if self.startup_until(cx, cx.now).is_none() && (!self.view.all_up() || self.is_removed()) {
            self.ask_the_silent(cx);
        }
        let mut missing: Vec<_> = match self.view.all_up() {
            true => Vec::new(),
            false => cx.others().filter(|server| !self.view.is_up(*server)).collect(),
        };
        missing.shuffle(&mut cx.rng);
        missing.truncate(GREETED);
        for server in &missing {
            self.ping(cx, *server, Purpose::Probe);
        }
        if !missing.is_empty() {
            cx.greet_elsewhere(&missing);
        }
        let jitter = cx.rng.random_range(0.8..1.2);
        cx.timers.set(Timer::Greet, cx.now + self.greeting_pause.mul_f64(jitter));
        self.greeting_pause = (self.greeting_pause * 2).min(limits::GREETING_PAUSE);
    }

    /// Plans a greeting at once, because something has changed.
    pub(crate) fn greet_soon(&mut self, cx: &mut Ctx) {
        self.greeting_pause = Duration::from_millis(50);
        cx.timers.set(Timer::Greet, cx.now);
    }

    /// Takes in a pong, and closes the case about its sender.
    pub(crate) fn on_pong(&mut self, cx: &mut Ctx, server: usize, pong: Ping) {
        let Some(ping) = self.pings.answered(pong.nonce, server, cx.now) else { return };
        cx.tally.round_trips.add(cx.now.since(ping.sent));
        if self.turns.answered(server, ping.sent) {
            cx.timers.cancel(Timer::Answer(server));
        }
        let record = self.records.at(server);
        record.proven = record.proven.max(Some(ping.sent));
        if record.asked.take().is_some() {
            cx.news.items = true;
        }
        match ping.purpose {
            Purpose::Probe | Purpose::Case => {}
            Purpose::Contact(subject) => {
                // The server may have lost its vote since it was pinged.
                let votes = cx.config.voters.contains(&server);
                if let Some(case) = self.cases.get_mut(&subject).filter(|_| votes) {
                    case.contact_answered(server, ping.sent);
                }
            }
        }
        // Only a pong to a nonce of this node proves life, and only of the generation that sent it.
        if pong.generation >= self.view.get(server).generation {
            self.close_case(cx, server);
        }
    }
}
