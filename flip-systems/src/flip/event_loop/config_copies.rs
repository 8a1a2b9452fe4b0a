//! Makes the released [`Config`] of each model that the node runs, for systems, checks and events.
//!
//! A copy of 100,000 items would keep the loop from its renewals, and others still read the present
//! copy. So two copies take turns: the one before the present one gets the changes since.

use std::sync::Arc;

use flip_core::config::Config;
use flip_core::internal::Model;

use super::MAX_ITEMS_ON_LOOP;

/// The last two copies of a large config, each with its model.
#[derive(Default)]
pub(super) struct ConfigCopies {
    present: Option<(Arc<Model>, Arc<Config>)>,
    spare: Option<(Arc<Model>, Arc<Config>)>,
}

impl ConfigCopies {
    /// Returns the released form of the node's next config.
    pub(super) fn next(&mut self, model: Arc<Model>) -> Arc<Config> {
        // A slow reader may still have the spare copy.
        let spare = self.spare.take().and_then(|(model, config)| Some((model, Arc::into_inner(config)?)));
        let config = Arc::new(match spare {
            Some((before, spare)) => model.to_config_reusing(&before, spare),
            None => model.to_config(),
        });

        let is_large = model.item_count() > MAX_ITEMS_ON_LOOP;
        self.spare = std::mem::replace(&mut self.present, is_large.then(|| (model, Arc::clone(&config))));
        config
    }
}
