//! The content hash of the node's config, in each format that a server may use.
//!
//! The summed format costs next to nothing, so it is computed for each config. The listed
//! one takes a pass over all items, and is computed only when a server needs it.

use std::sync::{Arc, OnceLock};

use crate::config::{Config, DigestFormat};

pub(crate) struct ContentHashes {
    /// The config as it was handed in, which lacks the removed items that are still being released.
    wanted: Arc<Config>,
    summed: u64,
    listed: OnceLock<u64>,
}

impl ContentHashes {
    pub(crate) fn new(wanted: Arc<Config>) -> Self {
        let summed = wanted.content_hash_in_format(DigestFormat::Summed);
        Self { wanted, summed, listed: OnceLock::new() }
    }

    /// Switches to another config, unless it is the present one.
    pub(crate) fn update(&mut self, wanted: &Arc<Config>) {
        if !Arc::ptr_eq(&self.wanted, wanted) {
            *self = Self::new(Arc::clone(wanted));
        }
    }

    pub(crate) const fn summed(&self) -> u64 {
        self.summed
    }

    pub(crate) fn in_format(&self, format: DigestFormat) -> u64 {
        match format {
            DigestFormat::Summed => self.summed,
            DigestFormat::Listed => *self.listed.get_or_init(|| self.wanted.content_hash_in_format(format)),
        }
    }
}
