//! Finds keys of a config that neither flip nor a system's scripts read. A script lists its own keys
//! under `settings`.

use flip_core::config::{self, Config, ConfigProblem, ConfigSource, Severity, reference};

use super::Scripts;

/// Returns a warning for each such key in the `config` of a system or in one of its items.
pub(crate) fn unknown_keys(
    source: &ConfigSource<'_>,
    config: &Config,
    scripts: &Scripts,
) -> Vec<ConfigProblem> {
    let mut warnings = Vec::new();
    let mut root = None;
    for system in &config.systems {
        let hooks = &system.hooks;
        let names = [&system.alive, &system.down]
            .into_iter()
            .chain([&hooks.via, &hooks.pool, &hooks.post].into_iter().flatten());
        let lists: Option<Vec<_>> =
            names.filter_map(|name| scripts.get(name)).map(|script| script.shape.settings.clone()).collect();
        // A script without a list may read any key.
        let Some(mut settings) = lists.filter(|lists| !lists.is_empty()).map(|lists| lists.concat()) else {
            continue;
        };
        settings.sort();
        settings.dedup();
        let root = root.get_or_insert_with(|| config::to_json(source.text).unwrap_or_default());
        let given = &root["cluster"]["system"][&system.name];
        let items = given["data"].as_array().into_iter().flatten().zip(0..);
        let items =
            items.map(|(item, at)| (format!("data/{at}"), item, &["items", "ip-items", "addresses"][..]));
        for (path, object, sections) in
            items.chain([("config".to_owned(), &given["config"], &["settings"][..])])
        {
            let own = reference::keys_at(sections);
            let keys = object.as_object().into_iter().flat_map(|object| object.keys());
            for key in keys.filter(|key| !settings.contains(key) && !own.contains(&key.as_str())) {
                let path: Vec<_> = ["cluster", "system", &system.name]
                    .into_iter()
                    .chain(path.split('/'))
                    .chain([key.as_str()])
                    .collect();
                let message = format!("unknown key `{key}`: neither flip nor the system's script reads it");
                let help = format!("the script's settings are: {}", settings.join(", "));
                warnings.push(ConfigProblem::at(source, Severity::Warning, &path, &message, Some(&help)));
            }
        }
    }
    warnings
}
