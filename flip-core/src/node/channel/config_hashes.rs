//! The content hash of the node's config, in each format that a server may use.
//!
//! The summed format costs next to nothing, so it is computed for each config. The formats of
//! earlier releases take a pass over all items, and are computed only when such a server needs one.

use std::sync::{Arc, OnceLock};

use crate::config::{Config, DigestFormat};

pub(crate) struct ContentHashes {
    /// The config as it was handed in, which lacks the removed items that are still being released.
    wanted: Arc<Config>,
    summed: u64,
    listed: OnceLock<u64>,
    of_a7e94e9: OnceLock<u64>,
}

impl ContentHashes {
    pub(crate) fn new(wanted: Arc<Config>) -> Self {
        let summed = wanted.content_hash_in_format(DigestFormat::Summed);
        Self { wanted, summed, listed: OnceLock::new(), of_a7e94e9: OnceLock::new() }
    }

    /// Switches to another config, unless it is the present one.
    pub(crate) fn update(&mut self, wanted: &Arc<Config>) {
        if !Arc::ptr_eq(&self.wanted, wanted) {
            *self = Self::new(Arc::clone(wanted));
        }
    }

    /// Makes the node act like a release that has only one format.
    #[cfg(test)]
    pub(crate) fn know_only(&mut self, format: DigestFormat) {
        let hash = self.in_format(format);
        (self.summed, self.listed, self.of_a7e94e9) = (hash, hash.into(), hash.into());
    }

    pub(crate) const fn summed(&self) -> u64 {
        self.summed
    }

    pub(crate) fn in_format(&self, format: DigestFormat) -> u64 {
        let cache = match format {
            DigestFormat::Summed => return self.summed,
            DigestFormat::Listed => &self.listed,
            DigestFormat::A7e94e9 => &self.of_a7e94e9,
        };
        *cache.get_or_init(|| self.wanted.content_hash_in_format(format))
    }
}
