//! The released form of [`ComposedModel`], which has a [`Config`].

use std::sync::Arc;

use super::ComposedModel;
use crate::catalog::{Catalog, CatalogKey, InvalidCatalog, LocalSettings};
use crate::config::Config;

/// The config of a catalog on one server, with the state needed to patch it.
#[derive(Clone, Debug)]
pub struct ComposedConfig {
    model: ComposedModel,
    config: Arc<Config>,
}

impl ComposedConfig {
    /// Builds the whole config.
    ///
    /// # Errors
    /// As [`config`](crate::catalog::config).
    pub fn new(catalog: &Catalog, local: &LocalSettings) -> Result<Self, InvalidCatalog> {
        ComposedModel::new(catalog, local).map(Self::of_model)
    }

    /// Returns the config after `keys` changed in the catalog.
    ///
    /// # Errors
    /// As [`config`](crate::catalog::config).
    pub fn after<'k>(
        &'k self,
        catalog: &Catalog,
        local: &LocalSettings,
        keys: impl IntoIterator<Item = &'k CatalogKey>,
    ) -> Result<Self, InvalidCatalog> {
        let model = self.model.after(catalog, local, keys)?;
        if Arc::ptr_eq(model.config(), self.model.config()) {
            return Ok(Self { model, config: Arc::clone(&self.config) });
        }
        Ok(Self::of_model(model))
    }

    fn of_model(model: ComposedModel) -> Self {
        Self { config: Arc::new(model.config().to_config()), model }
    }

    /// Returns the config.
    #[must_use]
    pub const fn config(&self) -> &Arc<Config> {
        &self.config
    }

    /// Records that these keys changed and the config does not have the changes yet.
    pub fn outdate(&mut self, keys: impl IntoIterator<Item = CatalogKey>) {
        self.model.outdate(keys);
    }

    /// Returns whether the config has all changes.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.model.is_current()
    }
}
