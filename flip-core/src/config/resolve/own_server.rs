//! Finds out which of the servers in a config file is the one that loads it. All servers may have
//! the same file, so the answer comes from `--id`, the key `id`, or the host name.

use crate::config::ConfigOverrides;
use crate::config::key_path::KeyPath;
use crate::config::nearest::nearest;
use crate::config::parsed::ParsedConfig;
use crate::config::problem::Problems;
use crate::config::raw::{abbreviate, format_names};
use crate::config::source::SourceLocation;

/// Finds this node's own server: `--id`, else `id`, else the host name or its first label.
pub(super) fn find_own_server(
    parsed: &ParsedConfig,
    overrides: &ConfigOverrides,
    problems: &mut Problems,
) -> Option<usize> {
    let in_servers = SourceLocation::new(parsed.servers_at.span, KeyPath::of_keys(&["servers"]));

    if let Some(id) = overrides.id {
        let Some(me) = parsed.server_position(id) else {
            let message = format!("found --id {}, expected the id of one of the servers", abbreviate(id));
            problems.error(&in_servers, message, unknown_server_help(parsed, id));
            return None;
        };
        if let Some(in_file) = &parsed.local.id
            && parsed.server_position(&in_file.value).is_none()
        {
            let message = format!("\"{in_file}\" is not listed in `servers`; using --id {id} instead");
            problems.warning(&in_file.at, message, unknown_server_help(parsed, &in_file.value));
        }
        return Some(me);
    }

    if let Some(id) = &parsed.local.id {
        let me = parsed.server_position(&id.value);
        if me.is_none() {
            let message = format!("found \"{id}\", expected the id of one of the servers");
            problems.error(&id.at, message, unknown_server_help(parsed, &id.value));
        }
        return me;
    }

    find_server_by_host_name(parsed, overrides.host_name, &in_servers, problems)
}

/// Finds the server whose id is the host name or its first label. Reports at `at` if there is none.
fn find_server_by_host_name(
    parsed: &ParsedConfig,
    host_name: Option<&str>,
    at: &SourceLocation,
    problems: &mut Problems,
) -> Option<usize> {
    let Some(host) = host_name else {
        let message = "cannot identify this server: neither `id` nor --id is set, and the host name is \
            unknown";
        problems.error(at, message, format!("use --id with one of {}", format_names(parsed.server_ids())));
        return None;
    };

    let label = first_label(host);
    if let Some(me) = parsed.server_position(host).or_else(|| parsed.server_position(label)) {
        return Some(me);
    }

    let name = abbreviate(host);
    let not_listed = if label == host {
        format!("the host name `{name}` is not in `servers`")
    } else {
        format!("neither the host name `{name}` nor `{}` is in `servers`", abbreviate(label))
    };
    let message = format!("cannot identify this server: `id` is not set, and {not_listed}");
    let help = format!("set `id` or --id to one of {}", format_names(parsed.server_ids()));
    problems.error(at, message, help);
    None
}

fn unknown_server_help(parsed: &ParsedConfig, id: &str) -> String {
    match nearest(id, parsed.server_ids()) {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("known servers: {}", format_names(parsed.server_ids())),
    }
}

/// Returns the name of a host without its domain.
pub(in crate::config) fn first_label(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}
