//! `docs/events.md`, from a record of each kind and the doc comments of events, fields and reasons.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::HookAction;
use flip_core::config::{ConfigOverrides, ConfigSource, load};
use flip_core::event::ItemState::{Acquiring, Active, Failing, Releasing, Standby, Unclean};
use flip_core::event::{AbstainReason, CaseCause, Event, Reason, Refusal, Transport};
use flip_core::id::{CheckRef, ItemRef};
use flip_core::record::Record;
use serde_json::json;

use super::{Page, code, code_list, read};

const EVENTS: &str = "flip-core/src/base/event.rs";
const RECORD: &str = "flip-core/src/report/record.rs";
const CONSTRUCTORS: &str = "flip-core/src/report/record/describe.rs";
/// The fields that the table of kinds does not list.
const COMMON_FIELDS: [&str; 5] = ["seq", "wall_ms", "kind", "level", "text"];

/// Each kind that has the field `on`, with the meanings of true and of false.
const MEANINGS_OF_ON: [[&str; 3]; 15] = [
    ["asked", "the request succeeded", "the request failed"],
    ["conflict", "flip gives the address up", "flip keeps the address, and announces it again"],
    ["drained", "the server was drained", "the server was undrained"],
    [
        "drift",
        "the item is on this host, but should not be",
        "the item should be on this host, but is missing",
    ],
    ["health", "the check became healthy", "the check became unhealthy"],
    ["inactive", "the server is unfit for items", "the server has withdrawn this `reason`"],
    ["lease", "this server got the lease", "the lease ended"],
    ["reloaded", "the reload succeeded", "the reload failed"],
    ["same_mac", "another host uses the MAC address", "that conflict is over"],
    ["site", "the site is up", "the site is down"],
    ["standby", "some items have no server that could take over", "all items can fail over again"],
    ["still_answered", "flip has stopped waiting, and takes the address", "flip waits"],
    ["transport", "UDP or TCP is blocked", "it passes again"],
    ["unclean", "the item may still be on that server", "the item is confirmed as released"],
    ["usable", "this server can hold the item again", "this server cannot hold the item"],
];

/// Users rely on these kinds, so this list may only grow.
const KINDS: [&str; 49] = [
    "abstained",
    "answered_by_other",
    "asked",
    "ballot_cast",
    "case_closed",
    "case_opened",
    "catalog_conflict",
    "catalog_file",
    "catalog_invalid",
    "catalog_not_stored",
    "check_failed",
    "clock_differs",
    "config_changed",
    "config_differs",
    "confirmed",
    "conflict",
    "declared_down",
    "drained",
    "drift",
    "duplicate_id",
    "health",
    "hook_failed",
    "inactive",
    "isolated",
    "item",
    "kept",
    "keys_changed",
    "lease",
    "member_down",
    "member_left",
    "member_up",
    "outcast",
    "outside",
    "post_failed",
    "quorum_seen",
    "reannounced",
    "refused",
    "reloaded",
    "returning",
    "same_mac",
    "site",
    "stalled",
    "standby",
    "started",
    "still_answered",
    "suspended",
    "transport",
    "unclean",
    "usable",
];

/// Returns one event of each kind, and both values of flags that say whether something began or
/// ended.
fn one_of_each() -> Vec<Event> {
    let item = ItemRef { system: 0, item: 1 };
    let check = CheckRef { system: 0, item: None, check: 0 };
    let from = ([192, 0, 2, 9], 2200).into();
    let ms = Duration::from_millis;
    let both = [true, false];
    let mut all = vec![
        Event::Started { generation: 7 },
        Event::MemberUp { server: 1, generation: 3 },
        Event::MemberDown { server: 1, generation: 3, voters: vec![0, 2] },
        Event::MemberLeft { server: 1, generation: 3 },
        Event::CaseOpened { server: 1, cause: CaseCause::PortUnreachable },
        Event::CaseClosed { server: 1, after: Duration::from_micros(1_234_567) },
        Event::BallotCast { server: 1, ballots: 1, quorum: 2 },
        Event::Abstained { server: 1, reason: AbstainReason::NoContact },
        Event::DeclaredDown { old: 7, new: 8 },
        Event::ClockDiffers { server: 1, ppm: -31_400 },
        Event::Isolated,
        Event::QuorumSeen,
        Event::Stalled { late: ms(70) },
        Event::DuplicateId { server: 1, from },
        Event::ConfigDiffers { server: 1 },
        Event::ConfigChanged { what: "item shop added".into() },
        Event::Outcast,
        Event::Outside,
        Event::CatalogFile { version: 3, from: Some(1), ended: vec!["item ip/10.0.0.9".into()] },
        Event::CatalogConflict { server: 1, version: 3 },
        Event::CatalogInvalid { why: "item 7: no address".into() },
        Event::CatalogNotStored { why: "no space left on device".into() },
        Event::HookFailed {
            item,
            action: HookAction::Alive,
            error: "no such device".into(),
            failures: 2,
            retry_in: ms(500),
        },
        Event::PostFailed { system: 0, error: "x".into() },
        Event::Reloaded { result: Ok("1 script".into()) },
        Event::Reloaded { result: Err("dns.lua:3: syntax error".into()) },
        Event::Reannounced { item },
        Event::Kept { item },
        Event::Confirmed { item, by: 2 },
        Event::AnsweredByOther { item, by: 2, mac: [2, 0, 0, 0, 0, 0xfe] },
        Event::Usable { item, trouble: Some("eth0 has no carrier".into()) },
        Event::Usable { item, trouble: None },
        Event::SameMac { item, with: Some("10.0.0.254 has it".into()) },
        Event::SameMac { item, with: None },
        Event::Returning { item, after: ms(1000) },
        Event::Suspended { by: ms(5000) },
        Event::CheckFailed { check, error: "refused".into(), failures: 1, fall: 3 },
        Event::CheckFailed { check, error: "refused".into(), failures: 4, fall: 3 },
        Event::CheckFailed { check, error: "cannot run".into(), failures: 0, fall: 3 },
        Event::KeysChanged { ids: vec![1, 0xab], active: 0xab },
        Event::Refused { from, why: Refusal::OwnId },
    ];
    for to in [Acquiring, Active, Releasing, Standby, Failing, Unclean] {
        all.push(Event::Item { item, from: Standby, to, reason: Reason::Failover });
    }
    for on in both {
        all.push(Event::Drift { item, present: on, times: 2 });
        all.push(Event::Transport { server: 1, transport: Transport::Tcp, blocked: on });
        all.push(Event::Conflict { item, with: "02:00:00:00:00:07".into(), give_up: on });
        let by = on.then_some(2);
        all.push(Event::StillAnswered { item, by, mac: [2, 0, 0, 0, 0, 7], taken: on });
        all.push(Event::Lease { item, held: on });
        all.push(Event::Drained { server: 2, drained: on });
        all.push(Event::Inactive { server: 2, reason: "disk".into(), inactive: on });
        all.push(Event::Unclean { server: 2, item, unclean: on });
        all.push(Event::Health { check, healthy: on });
        let result =
            if on { Ok("web1 is drained".to_owned()) } else { Err("there is no server web9".to_owned()) };
        let (by, from) = ("token ann".to_owned(), "192.0.2.7:50000".to_owned());
        all.push(Event::Asked { by, from, what: "POST /v1/drain/a".to_owned(), result });
    }
    all
}

/// Returns sample records, each with the name of the variant or function that documents it.
fn samples() -> Vec<(String, Record)> {
    let server = |n: u8| json!({"ip": format!("10.0.0.{n}"), "systems": ["m"]});
    let checks = json!([{"type": "tcp", "port": 443}]);
    let system =
        json!({"alive": "memory_up", "down": "memory_down", "data": ["mail", "shop"], "checks": checks});
    let servers = json!({"web1": server(1), "web2": server(2), "web3": server(3)});
    let text = json!({"servers": servers, "cluster": {"system": {"m": system}}}).to_string();
    let overrides = ConfigOverrides { id: Some("web1"), ..ConfigOverrides::default() };
    let config = load(&ConfigSource { file: "cluster.json", text: &text }, &overrides).unwrap().config;

    let mut samples = Vec::new();
    for event in one_of_each() {
        let variant = format!("{event:?}").split(' ').next().unwrap().to_owned();
        samples.push((variant, Record::new(&event, &config, 1, 1_763_000_000_000)));
    }
    samples.extend([true, false].map(|up| ("site".to_owned(), Record::site("dc-2", up))));
    for (text, is_fault) in [("…", true), ("…", false), ("", false)] {
        samples.push(("standby".to_owned(), Record::standby(text.to_owned(), is_fault)));
    }
    samples
}

/// Returns the members of the block that begins with `head`, such as an enum, each with the first
/// paragraph of its doc comment.
fn documented_members(path: &str, head: &str) -> Vec<(String, String)> {
    let source = read(path);
    let (_, block) =
        source.split_once(&format!("{head} {{\n")).unwrap_or_else(|| panic!("{path} has no {head}"));
    let (mut members, mut comment) = (Vec::new(), Vec::new());
    for line in block.lines().take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    ")) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim());
        } else if line.starts_with(char::is_alphabetic) {
            let mut words = line.split([' ', ',', ':', '(']);
            let name = words.find(|word| !["pub", "fn"].contains(word)).unwrap();
            let paragraph: Vec<_> = comment.drain(..).take_while(|text| !text.is_empty()).collect();
            members.push((name.to_owned(), paragraph.join(" ")));
        }
    }
    members
}

/// Adds the table of an enum whose variants appear in records in snake case.
fn add_words(page: &mut Page, name: &str, head: [&str; 2]) {
    let snake_case = |variant: &str| {
        let letters = variant.chars().map(|c| if c.is_uppercase() { format!("_{c}") } else { c.to_string() });
        letters.collect::<String>()[1..].to_lowercase()
    };
    let variants = documented_members(EVENTS, &format!("pub enum {name}"));
    page.table(head, variants.into_iter().map(|(variant, about)| [code(&snake_case(&variant)), about]));
}

/// Returns the row of a kind, from its description and its samples.
fn kind_row(about: String, records: &[&Record]) -> [String; 4] {
    let (mut messages, mut fields) = (Vec::new(), Vec::new());
    for record in records {
        let json = serde_json::to_value(record).unwrap();
        let on = record.on.map(|on| format!(", `on={on}`")).unwrap_or_default();
        messages.push(format!("*{}*{on}: {}", json["level"].as_str().unwrap(), record.text));
        for field in json.as_object().unwrap().keys() {
            if !COMMON_FIELDS.contains(&field.as_str()) && !fields.contains(field) {
                fields.push(field.clone());
            }
        }
    }
    [code(&records[0].kind), about, messages.join("<br>"), code_list(fields)]
}

#[test]
fn the_page_of_events_is_current() {
    let samples = samples();
    let mut kinds = BTreeMap::new();
    let constructors = documented_members(CONSTRUCTORS, "impl Record");
    for (name, about) in documented_members(EVENTS, "pub enum Event").into_iter().chain(constructors) {
        let records: Vec<_> =
            samples.iter().filter(|(of, _)| *of == name).map(|(_, record)| record).collect();
        assert!(!records.is_empty(), "add a sample of {name}");
        kinds.insert(&records[0].kind, kind_row(about, &records));
    }

    let mut page = Page::new("Events", "flip-core's `Event` and `Record`");
    page.add(
        "An event records one thing that a server's daemon did or noticed, such as a failed health \
         check or an address\n\
         that has moved. This page lists all kinds of events and their fields, for those who read the \
         log or process it\n\
         with a program. The log of `--log json`, [`flip events`](commands.md#flip-events) and the \
         [API](api.md#get-v1events) show the\n\
         same events.\n\n\
         `flip events --json` prints one event on each line. In this one, web1 and web3 have agreed \
         that web2 is down:",
    );
    let (_, example) = samples.iter().find(|(_, record)| record.kind == "member_down").unwrap();
    page.add(format!("```json\n{}\n```", serde_json::to_string(example).unwrap()));
    page.add(
        "Programs should go by `kind`, which stays the same between releases, and not by `text`. Some \
         kinds have two\n\
         outcomes, such as a check that became healthy or unhealthy. [The field `on`](#the-field-on) \
         tells them apart.",
    );
    page.add(super::SEE_GLOSSARY);
    page.add(
        "## Kinds\n\n\
         The third column has one line for each form of the event: its `level` in italics, the value \
         of `on` if the kind\n\
         has that field, and its `text`. The last column lists the [fields](#fields) that it has \
         besides the common ones.",
    );
    page.table(["kind", "what happened", "level and example of `text`", "fields"], kinds.into_values());
    page.add(format!(
        "## Fields\n\nEvery event has {}. Other fields are left out if they have no value.",
        code_list(COMMON_FIELDS)
    ));
    let fields = documented_members(RECORD, "pub struct Record");
    page.table(["field", "meaning"], fields.into_iter().map(|(name, about)| [code(&name), about]));
    page.add(
        "### The field `on`\n\n`on` is true or false, and its meaning depends on the kind of the event.",
    );
    let meanings = MEANINGS_OF_ON.map(|[kind, yes, no]| [code(kind), yes.to_owned(), no.to_owned()]);
    page.table(["kind", "`on` is true", "`on` is false"], meanings);
    for (_, record) in &samples {
        let is_explained = MEANINGS_OF_ON.iter().any(|row| record.kind == row[0]);
        assert_eq!(record.on.is_some(), is_explained, "the meaning of `on` in {}", record.kind);
    }
    page.add("## States of an item\n\nThese are the values of `from` and `to` in an `item` event.");
    add_words(&mut page, "ItemState", ["state", "on this server"]);
    page.add(
        "## Reasons\n\n\
         The first table has the values of `reason` and `cause` in an `item` event. \"It\" is the \
         item there.\n\n\
         A move makes two `item` events on a server. The first one, when the hook starts, has the \
         reason for the move,\n\
         such as `failover`. The second one, when the hook has finished, has `hook_done` as its \
         `reason`, and the reason\n\
         for the move as its `cause`.\n\n\
         [Scripts](lua.md) get the same values as `flip.reason`, with three exceptions: `start` \
         stands for `home`,\n\
         `member_down` for `failover`, and `member_left` for `leave`.",
    );
    add_words(&mut page, "Reason", ["reason", "why the item comes or goes"]);
    page.add(
        "The next tables have the `reason` of three other kinds. The *window* of a case is the \
         time in which\n\
         this server pings the suspect. The *witness* is an outside address that it pings to\n\
         [test its own network](production.md#two-servers).",
    );
    add_words(&mut page, "CaseCause", ["`reason` of `case_opened`", "why the server is suspected"]);
    add_words(&mut page, "AbstainReason", ["`reason` of `abstained`", "why this server does not vote"]);
    add_words(&mut page, "Refusal", ["`reason` of `refused`", "why the datagram is refused"]);
    page.assert_current("docs/events.md");

    let text = read("docs/events.md");
    let words = Reason::ALL.map(Reason::name).into_iter().chain(CaseCause::ALL.map(CaseCause::name));
    for word in
        words.chain(AbstainReason::ALL.map(AbstainReason::name)).chain(Refusal::ALL.map(Refusal::name))
    {
        assert!(text.contains(&format!("\n| `{word}` |")), "{word} is not its variant in snake case");
    }
}

#[test]
fn every_kind_is_stable_and_comes_back_from_json() {
    let mut kinds = Vec::new();
    for (_, record) in samples() {
        let json = serde_json::to_string(&record).unwrap();
        assert_eq!(serde_json::from_str::<Record>(&json).unwrap(), record, "{json}");
        assert!(!json.contains("null"), "what is not there is left out: {json}");
        assert!(!record.text.is_empty() && record.line().starts_with(record.text.as_ref()), "{json}");
        assert!(record.bytes() > size_of::<Record>() / 2);
        kinds.push(record.kind.into_owned());
    }
    kinds.sort();
    kinds.dedup();
    assert_eq!(kinds, KINDS);
}
