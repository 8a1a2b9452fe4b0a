//! The membership: which servers are up, and whether this node sees a quorum of them.

pub(crate) mod cases;
pub(crate) mod config_skew;
pub(crate) mod contact;
pub(crate) mod damping;
pub(crate) mod duplicate;
pub(crate) mod electorates;
pub(crate) mod holders;
pub(crate) mod leaving;
pub(crate) mod levels;
pub(crate) mod paths;
pub(crate) mod probing;
pub(crate) mod records;
pub(crate) mod removed;
pub(crate) mod signs;
pub(crate) mod stall;
pub(crate) mod turns;
pub(crate) mod verdicts;
pub(crate) mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::coverage::reached;
use crate::base::id::{Peer, ShortId};
use crate::base::time::Time;
use crate::config::Config;
use crate::config::translation::Translation;
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::membership::cases::Case;
use crate::node::membership::duplicate::Accusers;
use crate::node::membership::electorates::FormerElectorates;
use crate::node::membership::leaving::Leaving;
use crate::node::membership::records::ServerRecords;
use crate::node::membership::removed::Outside;
use crate::node::membership::stall::StallQuestions;
use crate::node::membership::turns::Turns;
use crate::node::membership::witness::Witness;
use crate::rules::ballot::Ballots;
use crate::rules::loss::Pings;
use crate::rules::swim::Swim;
use crate::rules::view::{Life, View};
use crate::wire::message::About;

impl Membership {
    /// Creates the membership of a node that has seen no other server yet.
    pub(crate) fn new(swim: Swim, config: &Config, seed: &[u8; 32], now: Time) -> Self {
        Self {
            swim,
            view: View::new(config.servers.len(), now),
            ballots: Ballots::default(),
            pings: Pings::default(),
            cases: BTreeMap::new(),
            ballot_seq: 0,
            records: ServerRecords::default(),
            apart: BTreeSet::new(),
            witness: Witness::default(),
            turns: Turns::default(),
            greeting_pause: Duration::from_millis(50),
            distrust_before: None,
            alone_since: None,
            asking: StallQuestions::default(),
            has_quorum: false,
            ever_had_quorum: false,
            first_quorum: None,
            leaving: None,
            removal: Outside::new(seed),
            accusers: Accusers::default(),
            formers: FormerElectorates::default(),
        }
    }

    /// Continues with another config.
    pub(crate) fn translate(&mut self, cx: &Ctx, to: &Translation) {
        let Self {
            swim: _,
            view,
            ballots,
            pings,
            cases,
            ballot_seq: _,
            records,
            apart,
            witness: _,
            turns,
            greeting_pause: _,
            distrust_before: _,
            alone_since: _,
            asking: _,
            has_quorum: _,
            ever_had_quorum: _,
            first_quorum: _,
            leaving,
            removal: _,
            accusers,
            formers: _,
        } = self;
        view.translate(to, cx.now);
        ballots.translate(to);
        pings.translate(to);
        to.by_server(cases);
        cases.values_mut().for_each(|case| case.translate(to));
        records.translate(to);
        *apart = records.with_other_config(cx);
        turns.translate(to);
        if let Some(waiting) = leaving.as_mut().and_then(|leaving| leaving.waiting.as_mut()) {
            to.set_of_servers(waiting);
        }
        accusers.translate(to);
    }

    /// Starts to look for the other servers. `everybody` is true if all servers probe each other.
    pub(crate) fn begin(&mut self, cx: &mut Ctx, everybody: bool) {
        self.view.alive(cx.config.me, cx.generation, cx.now);
        cx.timers.set(Timer::Greet, cx.now);
        if cx.config.servers.len() < 2 {
            return;
        }
        if everybody {
            self.begin_turns(cx);
        }
        cx.timers.set(Timer::Digest, cx.now + cx.config.timing.digest_interval);
        cx.timers.set(Timer::Paths, cx.now + cx.grace());
        self.wait_for_unseen(cx);
    }

    /// Looks for servers that are new in the config. Restarts the SWIM layer if its members or the
    /// timings have changed.
    pub(crate) fn join_new_servers(&mut self, cx: &mut Ctx, old: &Config) {
        let ids = |config: &Config| -> BTreeSet<ShortId> {
            config.servers.iter().filter(|server| !server.retired).map(|server| server.short).collect()
        };
        let (before, after) = (ids(old), ids(&cx.config));
        if before == after && old.timing == cx.config.timing {
            return;
        }
        let named: Vec<_> = cx.others().filter(|server| !cx.config.servers[*server].retired).collect();
        let is = |server: &&usize, up: bool| match self.view.get(**server).life {
            Life::Up => up,
            Life::Down | Life::Left => !up,
            Life::Unknown => false,
        };
        let peers = |up: bool| -> Vec<Peer> {
            named.iter().filter(|server| is(server, up)).map(|server| self.peer(cx, *server)).collect()
        };
        let (up, over) = (peers(true), peers(false));
        let over = over.into_iter().filter(|peer| peer.generation > 0);
        let everybody = self.everybody_probed(cx);
        let rng = StdRng::from_seed(cx.rng.random());
        self.swim.begin_anew((&cx.config.timing, everybody), up.into_iter(), over, rng, cx.now);
        if everybody && cx.config.servers.len() > 1 {
            self.begin_turns(cx);
        } else {
            self.end_turns(cx);
        }
        if cx.config.servers.len() > 1 && !cx.timers.has(&Timer::Digest) {
            cx.timers.set(Timer::Digest, cx.now + cx.config.timing.digest_interval);
        }
        if self.leaving.is_none() && after.iter().any(|server| !before.contains(server)) {
            reached!("adopt: a server is new");
            self.wait_for_unseen(cx);
            self.greet_soon(cx);
        }
    }

    pub(crate) fn about(&self, cx: &Ctx, server: usize) -> About {
        About { id: cx.config.servers[server].short.0, generation: self.view.get(server).generation }
    }

    pub(crate) fn peer(&self, cx: &Ctx, server: usize) -> Peer {
        Peer { id: cx.config.servers[server].short, generation: self.view.get(server).generation }
    }

    pub(crate) fn up_others(&self, cx: &Ctx) -> Vec<usize> {
        cx.others().filter(|server| self.view.is_up(*server)).collect()
    }
}

/// The knowledge of a node about the other servers, and about its own place among them.
pub(crate) struct Membership {
    pub(crate) swim: Swim,
    pub(crate) view: View,
    ballots: Ballots,
    pub(crate) pings: Pings,
    pub(crate) cases: BTreeMap<usize, Case>,
    ballot_seq: u32,
    records: ServerRecords,
    /// The servers that work with another config. This is asked for each item.
    apart: BTreeSet<usize>,
    pub(crate) witness: Witness,
    turns: Turns,
    greeting_pause: Duration,
    /// When the last stall of this node was noticed. Pongs from before do not prove contact.
    distrust_before: Option<Time>,
    /// Since when this node has seen no quorum in its current session.
    alone_since: Option<Time>,
    asking: StallQuestions,
    pub(crate) has_quorum: bool,
    pub(crate) ever_had_quorum: bool,
    /// When this node first saw a quorum.
    pub(crate) first_quorum: Option<Time>,
    pub(crate) leaving: Option<Leaving>,
    pub(crate) removal: Outside,
    accusers: Accusers,
    pub(crate) formers: FormerElectorates,
}
