//! Tests with whole files: the results are configs, or rendered problems.

mod native;
mod original;
mod privileges;
mod problems;
mod released;
mod secrets;
mod trial;
mod values;

use super::key::{self, ClusterSecret};
use super::resolve::ClusterKeyOrigin;
use super::{ClusterKey, ConfigOverrides, ConfigProblem, ConfigSource, LoadedConfig};

/// Loads without Argon2, because one run of that takes longer than a thousand files.
fn load_quickly(text: &str, overrides: &ConfigOverrides) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    super::read::load_with(
        &ConfigSource { file: "cluster.json", text },
        overrides,
        ClusterKeyOrigin::Derive(quick_key),
    )
}

fn quick_key(secret: ClusterSecret, cluster_id: &str) -> Result<ClusterKey, argon2::Error> {
    match secret {
        ClusterSecret::Passphrase(text) => Ok(ClusterKey(blake3::derive_key(cluster_id, text))),
        ClusterSecret::Key(_) | ClusterSecret::None => key::derive(secret, cluster_id),
    }
}

/// Problems as `flip check` prints them.
fn render(problems: &[ConfigProblem]) -> String {
    problems.iter().map(|problem| format!("{problem}\n")).collect()
}
