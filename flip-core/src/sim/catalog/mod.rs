//! Clusters with a replicated catalog (P9): edits of operators, disks that are slow, tear, fill up
//! and get lost, and the checker for these.

mod disk;
mod draw;
mod judge;
mod operator;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::plan::{SimCase, SimPlan};
use super::protocol::SimProtocol;
use super::world::SimWorld;
use crate::base::time::Time;
use crate::catalog::{CatalogKey, CatalogRecord};
use crate::config::{ClusterKey, Config};
use crate::lifecycle::ServerFile;

use disk::SimCatalogFiles;
use judge::AcknowledgedEdit;
use operator::OpenRequest;
use text::ItemPool;

pub(super) use draw::draw;

/// How the catalogs of a plan are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogDiskPlan {
    /// Shortest and longest time that a write takes, in microseconds.
    pub write_us: (u64, u64),
}

/// One of the edits that are requested together. Items are positions in the list of all possible
/// items, counted modulo its length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SimEdit {
    /// Sets an item, whether it was there or not.
    Set {
        /// The item.
        item: usize,
        /// Makes this value differ from all others. Zero gives every item the same value, so that
        /// two items with it make no valid config.
        to: u32,
    },
    /// Removes an item.
    Remove {
        /// The item.
        item: usize,
    },
    /// Gives an item another home.
    Move {
        /// The item.
        item: usize,
        /// The number of a host, counted modulo the number of hosts.
        to: usize,
    },
    /// An edit that no config allows.
    Wrong,
}

/// The state of the catalogs of a world.
pub(super) struct SimCatalogs {
    pub(super) protocol: SimProtocol,
    /// The file of all hosts, in place of those that the simulator writes.
    user_file: Option<ServerFile>,
    plan: SimPlan,
    write: (Duration, Duration),
    pool: ItemPool,
    /// The files of each host.
    shelves: Vec<SimCatalogFiles>,
    /// Requests that are not answered yet, by asker.
    asked: BTreeMap<u64, OpenRequest>,
    /// Numbers askers, and values that operators make up.
    next: u64,
    /// All records that anybody ever made of a key.
    made: BTreeMap<CatalogKey, Vec<CatalogRecord>>,
    /// Values that were refused, as text.
    refused: BTreeSet<String>,
    acknowledged: Vec<AcknowledgedEdit>,
    /// Config files that were accepted: host, version and time.
    files: Vec<(usize, u64, Time)>,
    /// Disks that were lost: host and time.
    lost: Vec<(usize, Time)>,
    /// True once somebody has requested an edit or changed a file.
    touched: bool,
    /// Since when an operator sees that a host needs repair.
    problem_since: BTreeMap<usize, Time>,
    /// The highest version that a file had.
    version: u64,
}

/// The first asker of an edit. Lower numbers belong to other operators.
const FIRST_EDIT_REQUEST_ID: u64 = 1_000;

/// How long a write takes in a case that does not say so, in microseconds.
const DEFAULT_WRITE_US: (u64, u64) = (200, 3_000);

impl SimCatalogs {
    /// Gives every host the config file of a case, and an empty disk.
    pub(super) fn of_case(case: &SimCase, protocol: SimProtocol) -> Self {
        let plan = &case.plan;
        let pool = ItemPool::of(case);
        let (shortest, longest) = plan.catalog.map_or(DEFAULT_WRITE_US, |disks| disks.write_us);
        let shelves = (0..plan.servers).map(|me| SimCatalogFiles::new(pool.first_file(plan, me)));
        Self {
            protocol,
            user_file: None,
            write: (Duration::from_micros(shortest), Duration::from_micros(longest)),
            shelves: shelves.collect(),
            pool,
            plan: plan.clone(),
            asked: BTreeMap::new(),
            next: FIRST_EDIT_REQUEST_ID,
            made: BTreeMap::new(),
            refused: BTreeSet::new(),
            acknowledged: Vec::new(),
            files: Vec::new(),
            lost: Vec::new(),
            touched: false,
            problem_since: BTreeMap::new(),
            version: 1,
        }
    }

    /// Gives every host a user's own file instead of that of the case.
    pub(super) fn of_user(case: &SimCase, file: ServerFile) -> Self {
        Self { user_file: Some(file), ..Self::of_case(case, SimProtocol::default()) }
    }

    /// Returns the config with which all hosts of a case begin, and one with all possible items.
    pub(super) fn first_configs(&self) -> (Config, Config) {
        let load = |text: &str| {
            let mut config = text::load(text, &text::KEY).config;
            super::resolver::all_hosts(self.plan.servers).apply(&mut config);
            config
        };
        (load(&self.shelves[0].written.text(&self.pool, &self.plan)), load(&self.pool.universe(&self.plan)))
    }

    /// Reads the config file of a host, whose key file has this key.
    pub(super) fn server_file(&self, index: usize, key: &ClusterKey) -> ServerFile {
        let Some(user_file) = &self.user_file else {
            return text::load(&self.shelves[index].written.text(&self.pool, &self.plan), key);
        };

        let mut file = user_file.clone();
        file.config.me = index;
        file.config.key = key.clone();
        file.local.id = file.config.my().id.clone();
        file.local.key = key.clone();
        file
    }
}

impl SimWorld {
    /// Returns whether somebody has asked for a change of a catalog.
    pub(super) fn has_edited(&self) -> bool {
        self.catalogs.as_ref().is_some_and(|catalogs| catalogs.touched)
    }

    /// Returns whether the running daemons have different configs. They do while a change spreads,
    /// and if two files of one version differ.
    pub(super) fn configs_differ(&self) -> bool {
        if self.catalogs.is_none() && self.edited.is_none() {
            return false;
        }
        let mut contents =
            self.hosts.iter().filter_map(|host| host.node.as_ref()).map(|node| node.config().content_hash());
        let first = contents.next();
        contents.any(|content| Some(content) != first)
    }
}
