//! The cluster-wide settings in a config file with `bootstrap_expect`.
//!
//! Such a file lists no servers, only seeds, at which the servers find each other and choose the
//! founders (`rules::join::bootstrap`). These settings, with the founders as `servers`, become the
//! file layer of that cluster. Later changes of the settings have no effect, and cause a warning.

use serde_json::{Map, Value, json};

use super::file::{FileLayer, canonical_json, parse_value};
use super::migration::EDITION_KEY;
use crate::config::{BOOTSTRAP_EXPECT, SeedAddress, reference};

const MISMATCH: &str = "ignoring `cluster` and the timings in the config file: they differ from the \
    cluster's, and apply only when it is bootstrapped; to change them, edit and load a `flip export`";

/// The settings that a file with `bootstrap_expect` gives to a new cluster.
#[derive(Clone, Debug)]
pub struct BootstrapSettings {
    pub(crate) expect: usize,
    settings: Map<String, Value>,
    /// True if the settings come from the library's builder, so that messages name the builder's
    /// options instead of keys of a file.
    pub(crate) is_library: bool,
}

impl BootstrapSettings {
    /// Takes the settings from a valid file for joining; none if it has no `bootstrap_expect`.
    pub(super) fn of(mut root: Map<String, Value>) -> Option<Self> {
        let expect = usize::try_from(root.remove(BOOTSTRAP_EXPECT)?.as_u64()?).ok()?;
        root.retain(|key, _| reference::keys_at(&["bootstrap", "timings"]).contains(&key.as_str()));
        Some(Self { expect, settings: root, is_library: false })
    }

    /// Returns a hash of these settings and the set of the seeds. Seeds bootstrap together only if
    /// their hashes are equal.
    pub(crate) fn digest(&self, seeds: &[SeedAddress]) -> [u8; 32] {
        let mut seeds = seeds.to_vec();
        seeds.sort_by(|a, b| (&a.host, a.port).cmp(&(&b.host, b.port)));
        seeds.dedup();

        let seeds: Vec<_> = seeds.iter().map(|seed| (&seed.host, seed.port)).collect();
        let all = json!([self.expect, seeds, canonical_json(&json!(self.settings))]);
        blake3::hash(all.to_string().as_bytes()).into()
    }

    /// Returns the first file layer, given each server's id and entry; none if it is too long.
    pub(crate) fn first_file<'a>(&self, all: impl Iterator<Item = (&'a str, &'a str)>) -> Option<FileLayer> {
        let mut root = json!(self.settings);
        root["servers"] = all.map(|(id, entry)| (id, parse_value(entry))).collect();
        FileLayer::new(0, &root)
    }

    /// Returns a warning if the cluster's file layer has other settings than these.
    pub(crate) fn mismatch(&self, file: &FileLayer) -> Option<String> {
        let Value::Object(mut running) = parse_value(&file.text) else { return None };
        running.remove("servers");

        let mut settings = self.settings.clone();
        settings.remove(EDITION_KEY);
        running.remove(EDITION_KEY);
        (running != settings).then(|| MISMATCH.to_owned())
    }
}
