//! Finds out whether this server was removed from the cluster. It may have been down, stopped or
//! cut off when it was removed. The others then refuse its messages, so it seems to be cut off, and
//! its items would stay on two hosts for ever. So a node without a quorum asks the voters by
//! stream, like a server that wants to join ([`crate::wire::join`]).
//!
//! ```text
//!           sees no quorum, and a voter with a quorum does not know it
//!  member ──────────────────────────────────────────────────────────────▶ removed: holds nothing
//!    ▲                                                                       │
//!    └───────────────── sees a quorum, or a voter knows it ──────────────────┘
//! ```
//!
//! Several servers that were removed at once (`--force`) may be a quorum of the config that they
//! still have. So a node with a quorum asks the silent voters, too. One that does not know it has
//! to show the edit that removed it: its config may be the wrong one.
//!
//! A removed server keeps running: it may have been started before the others have the config that
//! names it.
//!
//! The others may also know this server and look for it at an address that it had before. Then it
//! asks them to change its address in the config.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::ShortId;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{self, Key};
use crate::config::VOTES;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::join::{Answer, Question, Said, Way, Wish, open, seal};
use crate::wire::message::{Exchange, Leave};

/// The answers to the question whether this server is in the cluster.
pub(crate) struct Outside {
    dice: StdRng,
    /// True if this node sees no quorum, or no other server.
    cut_off: bool,
    asked: BTreeMap<ShortId, PlaceQuestion>,
    /// When a voter with a quorum last said that it does not know this server.
    unknown: Option<Time>,
    /// When a server last said that it knows this one.
    known: Option<Time>,
    /// Servers that have not learned yet that this one released items.
    untold: BTreeSet<ShortId>,
    /// True if this server had another address before it started.
    pub(crate) moved: bool,
    /// A server that has shown the edit that removed this one.
    by: Option<ShortId>,
}

/// The state of the questions to one server.
struct PlaceQuestion {
    attempt: [u8; 16],
    challenge: [u8; 16],
    /// True if the last question stated that items were released.
    told: bool,
    /// True if the server knows this one. The next question asks for the new address.
    knows: bool,
    /// True if the next question asks for the edit that removed this server.
    proof: bool,
    /// When this node asked last while it saw a quorum.
    last: Option<Time>,
}

impl Outside {
    /// Creates the state of a node that has not asked yet. Its random numbers are derived from the
    /// node's `seed`, and leave those of the node as they are.
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        let seed = blake3::derive_key("flip questions of outsiders v1", seed);
        Self {
            dice: StdRng::from_seed(seed),
            cut_off: true,
            asked: BTreeMap::new(),
            unknown: None,
            known: None,
            untold: BTreeSet::new(),
            moved: false,
            by: None,
        }
    }

    pub(crate) const fn is_cut_off(&self) -> bool {
        self.cut_off
    }
}

/// Returns the entry with which a server asks for a new address. The others ignore all other keys of
/// a server that they know. If they have removed it meanwhile, the invalid key keeps it out.
fn new_address(here: SocketAddr) -> String {
    json!({ "ip": here.ip(), "port": here.port(), VOTES: "as before" }).to_string()
}

impl Membership {
    /// Returns true while the cluster continues without this server, which then holds nothing.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.by.is_some() || self.removal.cut_off && self.removal.unknown.is_some()
    }

    /// Asks the silent voters whether they have removed this server, though it sees a quorum.
    pub(crate) fn ask_the_silent(&mut self, cx: &mut Ctx) {
        let silent = cx.config.voters.iter().filter(|voter| **voter != cx.config.me);
        let silent = silent.filter(|voter| !self.view.is_up(**voter));
        let shorts: BTreeSet<_> = silent.map(|voter| cx.config.servers[*voter].short).collect();
        for short in shorts.into_iter().chain(self.removal.by) {
            let last = self.removal.asked.get(&short).and_then(|asked| asked.last);
            if last.is_none_or(|last| cx.now.since(last) >= limits::PLACE_MEMORY) {
                self.ask_one_if_removed(cx, short);
                if let Some(asked) = self.removal.asked.get_mut(&short) {
                    asked.last = Some(cx.now);
                }
            }
        }
    }

    /// Asks the voters if so many of them are silent that this server may have been removed.
    pub(crate) fn suspect_removal(&mut self, cx: &mut Ctx) {
        let is_heard = |voter: &&usize| **voter != cx.config.me && !self.cases.contains_key(*voter);
        let heard = cx.config.voters.iter().filter(is_heard).filter(|voter| self.view.is_up(**voter));
        if heard.count() + usize::from(cx.is_voter()) < cx.config.quorum {
            self.ask_if_removed(cx);
        }
    }

    /// Asks the voters whether they know this server. The question also states that items were
    /// released, if the receiver has not learned that yet.
    pub(crate) fn ask_if_removed(&mut self, cx: &mut Ctx) {
        let voters = cx.config.voters.iter().filter(|voter| **voter != cx.config.me);
        let mut asked: BTreeSet<_> = voters.map(|voter| cx.config.servers[*voter].short).collect();
        asked.extend(&self.removal.untold);
        for short in asked {
            self.ask_one_if_removed(cx, short);
        }
    }

    /// Asks one server whether it knows this one.
    pub(crate) fn ask_one_if_removed(&mut self, cx: &mut Ctx, short: ShortId) {
        let Some(server) = cx.config.server_index(short) else {
            self.removal.untold.remove(&short);
            return;
        };
        let let_go = self.removal.untold.contains(&short);
        let dice = &mut self.removal.dice;
        let fresh = || PlaceQuestion {
            attempt: dice.random(),
            challenge: [0; 16],
            told: false,
            knows: false,
            proof: false,
            last: None,
        };
        let asked = self.removal.asked.entry(short).or_insert_with(fresh);
        asked.told = let_go;
        let id = cx.config.my().id.clone();
        let wish = if asked.proof && !let_go {
            Wish::Page(Some((catalog::bucket(Key::Server(id).hash()), None)))
        } else if asked.knows && !let_go && self.removal.moved {
            Wish::Enter { id, entry: new_address(cx.here()) }
        } else {
            Wish::Known { id, let_go }
        };
        let question = Question { attempt: asked.attempt, challenge: asked.challenge, wish };
        let key = cx.channel.seals.ring().active_key();
        let random = self.removal.dice.random();
        let data = seal(key, &cx.config.cluster_id, Way::Question, &question, random);
        cx.open_stream(server, data);
    }

    /// Takes in the answer of a server to such a question. Returns the part of its catalog that
    /// shows whether this server was removed, if it was asked for.
    pub(crate) fn on_removal_answer(&mut self, cx: &mut Ctx, frame: &[u8]) -> Option<(ShortId, Exchange)> {
        let opened =
            open::<Answer>(cx.channel.seals.ring().keys(), &cx.config.cluster_id, Way::Answer, frame);
        let (_, Answer { attempt, said }) = opened?;
        let mut all = self.removal.asked.iter_mut();
        let (short, asked) = all.find(|(_, asked)| asked.attempt == attempt)?;
        let (short, told) = (*short, asked.told);
        match said {
            Said::Challenge(challenge) => {
                if std::mem::replace(&mut asked.challenge, challenge) != challenge {
                    self.ask_one_if_removed(cx, short);
                }
            }
            Said::Entered => {
                if self.removal.moved {
                    // The next question is another one.
                    (asked.attempt, asked.knows) = (self.removal.dice.random(), !asked.knows);
                }
                self.removal.untold.remove(&short);
                self.removal.known = Some(cx.now);
                let was = self.is_removed();
                self.removal.unknown = None;
                self.removal.by.take_if(|by| *by == short);
                cx.news.reach |= was;
            }
            Said::Unknown { quorum } => {
                if told {
                    self.removal.untold.remove(&short);
                    if let Some(server) = cx.config.server_index(short) {
                        self.on_leave_ack(cx, server, Leave { generation: cx.generation });
                    }
                }
                // A single voter may have a wrong config, so the recent answer of another one
                // prevails.
                let asked =
                    self.removal.asked.get_mut(&short).filter(|_| quorum && self.removal.by.is_none());
                if let Some(asked) = asked {
                    asked.proof = true;
                    self.ask_one_if_removed(cx, short);
                }
                let lately = self.removal.known.is_some_and(|at| cx.now.since(at) < limits::PLACE_MEMORY);
                if quorum && !lately && self.leaving.is_none() {
                    let was = self.is_removed();
                    self.removal.unknown = Some(cx.now);
                    self.report_removal(cx, was);
                }
            }
            Said::Refused { .. } => (asked.attempt, asked.knows) = (self.removal.dice.random(), false),
            Said::Page(page) => return std::mem::take(&mut asked.proof).then_some((short, page)),
            Said::Wait | Said::Answered(_) => {}
        }
        None
    }

    /// Notes that a server has shown the edit that removed this one.
    pub(crate) fn note_removal(&mut self, cx: &mut Ctx, by: ShortId) {
        let was = self.is_removed();
        self.removal.by = Some(by);
        self.report_removal(cx, was);
    }

    /// Reports that the cluster continues without this server. `was` is true if that was so before.
    pub(crate) fn report_removal(&mut self, cx: &mut Ctx, was: bool) {
        if self.is_removed() && !was {
            reached!("outside: the cluster goes on without this server");
            cx.event(Event::Outside);
            cx.news.reach = true;
        }
    }

    /// Notes whether this node is cut off: it sees no quorum, or no other server.
    pub(crate) fn note_isolation(&mut self, cx: &mut Ctx, cut_off: bool) {
        if std::mem::replace(&mut self.removal.cut_off, cut_off) == cut_off {
            return;
        }
        if !cut_off {
            (self.removal.unknown, self.removal.known) = (None, None);
            self.removal.untold.clear();
            return;
        }
        self.removal.unknown.take_if(|at| cx.now.since(*at) > limits::PLACE_MEMORY);
        self.report_removal(cx, false);
        self.greet_soon(cx);
    }

    /// Lets the other servers know that a removed server has released an item. They ignore its
    /// facts, and have to announce the item again, because neighbours still send to this host.
    pub(crate) fn note_release(&mut self, cx: &mut Ctx) {
        if self.is_removed() {
            self.removal.untold = cx.others().map(|server| cx.config.servers[server].short).collect();
            self.greet_soon(cx);
        }
    }

    /// Repeats by stream that this node releases its items, because servers that do not acknowledge
    /// its goodbye may not know it.
    pub(crate) fn report_release(&mut self, cx: &mut Ctx, waiting: &BTreeSet<usize>) {
        let waiting = waiting.iter().map(|server| cx.config.servers[*server].short);
        self.removal.untold = waiting.collect();
        for short in self.removal.untold.clone() {
            self.ask_one_if_removed(cx, short);
        }
    }
}
