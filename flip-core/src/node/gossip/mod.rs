//! Knowledge that all servers share: facts about items, flags, script facts and the key ring.

pub(crate) mod eligibility;
pub(crate) mod flags;
pub(crate) mod keys;
pub(crate) mod missing;
pub(crate) mod script_facts;
pub(crate) mod stated;

use std::collections::BTreeMap;

use crate::base::id::{ItemId, ShortId};
use crate::base::time::Time;
use crate::config::Config;
use crate::config::translation::Translation;
use crate::node::gossip::flags::Flags;
use crate::node::gossip::missing::MissingFacts;
use crate::node::gossip::script_facts::ScriptFacts;
use crate::node::gossip::stated::Spread;
use crate::rules::facts::Facts;
use crate::rules::lease::Row;

/// The facts and flags of all servers, and the state of their exchange.
pub(crate) struct Gossip {
    pub(crate) facts: Facts,
    pub(crate) flags: Flags,
    pub(crate) scripts: ScriptFacts,
    pub(crate) sync: Spread,
    pub(crate) missing: MissingFacts,
    /// Open connections of items that have moved: the server that still serves them, their number,
    /// and when the rest is ended.
    pub(crate) older: BTreeMap<ItemId, Vec<(ShortId, u32, Time)>>,
}

impl Gossip {
    /// Returns the empty state for a config with so many servers.
    pub(crate) fn new(servers: usize) -> Self {
        Self {
            facts: Facts::new(servers),
            flags: Flags::default(),
            scripts: ScriptFacts::default(),
            sync: Spread::default(),
            missing: MissingFacts::default(),
            older: BTreeMap::new(),
        }
    }

    /// Continues with another config, which has the items in `row`.
    pub(crate) fn translate(&mut self, to: &Translation, config: &Config, row: &Row) {
        let Self { facts, flags, scripts, sync, missing, older } = self;
        facts.translate(to);
        flags.keep(|server, item| {
            config.server_index(server).is_some() && item.is_none_or(|item| row.find(item).is_some())
        });
        scripts.translate(to);
        sync.translate(to);
        missing.translate(to);
        older.retain(|item, _| row.find(*item).is_some());
    }
}
