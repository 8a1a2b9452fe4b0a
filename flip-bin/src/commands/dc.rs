//! `flip dc`: adds, removes and lists the sites of a federation. A site is typically in one data
//! centre.

use std::time::Duration;

use flip_core::internal::federation::ADDITION_TIMEOUT_MS;
use flip_core::status::FederationStatus;
use hyper::Method;
use serde_json::json;

use crate::cli::{DcCommand, InspectArgs};
use crate::client::ApiClient;
use crate::commands::operate::send_command;
use crate::commands::output::{print, print_line};
use crate::commands::status::table::{SiteDetail, write_sites};
use crate::commands::table::{YELLOW, colourize, use_colour};
use crate::shared::outcome::Outcome;
use crate::shared::percent_encode;

/// How long a change of the sites may take.
const SITE_CHANGE_TIMEOUT: Duration = Duration::from_millis(ADDITION_TIMEOUT_MS + 20_000);

pub fn run(command: DcCommand) -> Outcome {
    match command {
        DcCommand::Add { site, daemon } => {
            send_command(&daemon, Method::POST, "/v1/sites", Some(json!(site)), SITE_CHANGE_TIMEOUT)
        }
        DcCommand::Remove { name, daemon } => {
            let path = format!("/v1/sites/{}", percent_encode(&name));
            send_command(&daemon, Method::DELETE, &path, None, SITE_CHANGE_TIMEOUT)
        }
        DcCommand::List(args) => show(&args, SiteDetail::Brief),
        DcCommand::Status(args) => show(&args, SiteDetail::WithItems),
    }
}

fn show(args: &InspectArgs, detail: SiteDetail) -> Outcome {
    let text = ApiClient::from_args(&args.daemon)?.get_text("/v1/sites")?;
    if args.json {
        return print_line(text.trim_end());
    }
    print(&render(&serde_json::from_str(&text)?, detail, use_colour()))
}

/// Formats the sites as a table. `WithItems` also adds the state of this site, and hints.
fn render(sites: &FederationStatus, detail: SiteDetail, colour: bool) -> String {
    let mut out = String::new();
    if detail == SiteDetail::WithItems {
        let leader = &sites.voice;
        out.push_str(&format!("site {} is {}; its leader is {leader}\n\n", sites.site, sites.state));
    }
    write_sites(&mut out, sites, detail, colour);
    if detail == SiteDetail::WithItems && !sites.hints.is_empty() {
        for hint in &sites.hints {
            out.push_str(&format!("\n{}", colourize(hint, Some(YELLOW), colour)));
        }
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use flip_core::status::SiteStatus;

    use super::*;

    #[test]
    fn the_table_says_where_global_items_are() {
        let site = |name: &str, state: &str, items: &[&str]| SiteStatus {
            name: name.into(),
            address: "10.0.0.1:9610".into(),
            state: state.into(),
            since_ms: 5,
            items: items.iter().map(ToString::to_string).collect(),
        };
        let sites = FederationStatus {
            site: "a".into(),
            state: "member".into(),
            voice: "web1".into(),
            sites: vec![site("a", "up", &["ip/10.0.0.9"]), site("b", "down", &[])],
            hints: vec!["add a third one".into()],
        };
        assert_eq!(
            render(&sites, SiteDetail::WithItems, false),
            "site a is member; its leader is web1\n\n\
             SITE  ADDRESS        STATE  GLOBAL ITEMS\n\
             a     10.0.0.1:9610  up     ip/10.0.0.9\n\
             b     10.0.0.1:9610  down\n\n\
             add a third one\n"
        );
        assert!(render(&sites, SiteDetail::Brief, false).ends_with("b     10.0.0.1:9610  down\n"));
    }
}
