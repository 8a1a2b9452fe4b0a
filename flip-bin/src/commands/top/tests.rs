//! Screens of `flip top` at 80 columns and 24 lines, and the effects of keys.

use flip_core::event::ItemState;
use flip_core::status::{CaseStatus, FederationStatus, HolderStatus, MemberState, SiteStatus, Status};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::KeyCode;
use serde_json::json;

use super::draw::draw;
use super::model::{KeyEffect, TopModel, TopPane, TopPopup, TopRequest};

/// Returns a status of three servers and four items; `db` is moving away from the third server.
fn status() -> Status {
    let text = include_str!("status.json");
    serde_json::from_str(text).unwrap()
}

fn model() -> TopModel {
    let mut model = TopModel::default();
    model.set_status(status());
    model.push_event("12:00:00.000Z".to_owned(), "started node=a".to_owned());
    model.push_event("12:00:01.250Z".to_owned(), "case opened server=c".to_owned());
    model
}

fn picture(model: &TopModel) -> String {
    let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
    terminal.draw(|frame| draw(frame, model)).unwrap();
    let buffer = terminal.backend().buffer();
    let lines = buffer.content.chunks(80).map(|line| {
        let line: String = line.iter().map(ratatui::buffer::Cell::symbol).collect();
        line.trim_end().to_owned() + "\n"
    });
    lines.collect()
}

#[test]
fn all_parts_fit_into_80_by_24() {
    let picture = picture(&model());
    let expected = [
        "degraded",
        "MEMBER",
        "0.31 ms",
        "suspect",
        "c has not responded for",
        "1 of 2 down votes (b)",
        "ITEM",
        "web",
        "1 min 5 s",
        "90 ms",
        "EVENTS",
        "12:00:01.250Z case opened server=c",
        "q quit",
    ];
    for words in expected {
        assert!(picture.contains(words), "{words}:\n{picture}");
    }
    assert_eq!(picture.lines().count(), 24);
}

#[test]
fn ages_and_estimates_change_without_a_new_status() {
    let mut model = model();
    let mut members = status().members;
    members[1].rtt_us = Some(770);
    model.set_estimates(&members);
    model.advance(std::time::Duration::from_secs(60));

    let picture = picture(&model);
    assert!(picture.contains("0.77 ms") && picture.contains("2 min 5 s"), "{picture}");
}

#[test]
fn a_server_failure_is_not_pushed_out_by_item_events() {
    let mut model = model();
    model.push_event("12:00:02.000Z".to_owned(), "member is down server=c".to_owned());
    for item in 0..9 {
        model.push_event("12:00:03.000Z".to_owned(), format!("item is active here server=a item=i{item}"));
        model.push_event("12:00:03.000Z".to_owned(), format!("announced, and confirmed item=i{item}"));
    }
    let picture = picture(&model);
    assert!(picture.contains("member is down server=c"), "{picture}");
    assert!(picture.contains("item=i8 (and 8 like this)"), "{picture}");
}

#[test]
fn sites_are_below_the_servers() {
    let site = |name: &str, state: &str, items: &[&str]| SiteStatus {
        name: name.into(),
        state: state.into(),
        items: items.iter().map(ToString::to_string).collect(),
        ..SiteStatus::default()
    };
    let sites = vec![site("dc-1", "up", &["ip/192.0.2.9"]), site("dc-2", "down", &[])];
    let mut status = status();
    status.federation = Some(FederationStatus { site: "dc-1".into(), sites, ..FederationStatus::default() });
    let mut model = TopModel::default();
    model.set_status(status);
    let picture = picture(&model);
    let line = |name: &str| picture.lines().position(|line| line.starts_with(name)).expect(name);
    assert!(line("MEMBER") < line("SITE") && line("SITE") + 1 == line("dc-1"), "{picture}");
    assert!(
        picture.lines().any(|line| line.starts_with("dc-1") && line.ends_with("ip/192.0.2.9")),
        "{picture}"
    );
    assert!(picture.lines().any(|line| line.starts_with("dc-2") && line.contains("down")), "{picture}");
}

#[test]
fn problems_come_first() {
    let mut model = model();
    let status = model.status.as_mut().unwrap();
    status.items[0].holders.clear();
    assert!(picture(&model).starts_with(" NOT SERVED "), "{}", picture(&model));
    model.status.as_mut().unwrap().has_quorum = false;
    assert!(picture(&model).starts_with(" ISOLATED "));
    model.connection_error = Some("the daemon has exited".to_owned());
    assert!(picture(&model).starts_with(" NO ANSWER "));
    assert!(picture(&model).contains("the daemon has exited"));
}

#[test]
fn an_item_that_needs_no_holder_is_no_alarm() {
    let mut model = model();
    let item = &mut model.status.as_mut().unwrap().items[0];
    item.holders.clear();
    item.parked = true;

    assert!(!picture(&model).lines().next().unwrap().contains("NOWHERE"), "{}", picture(&model));
}

#[test]
fn events_are_not_repeated_after_a_reconnect() {
    let mut model = TopModel::default();
    let first = [(1, 1000), (2, 1000)];
    let again = [(1, 1000), (2, 1000), (3, 2000)];
    let after_restart = [(1, 3000), (2, 3000)];

    for (seq, wall_ms) in first.into_iter().chain(again).chain(after_restart) {
        let record =
            json!({"seq": seq, "wall_ms": wall_ms, "kind": "started", "level": "info", "text": "started"});
        model.push_record(&serde_json::from_value(record).unwrap());
    }

    assert_eq!(model.events.len(), 5);
}

#[test]
fn drain_needs_confirmation_and_undrain_does_not() {
    let mut model = model();
    assert_eq!(model.handle_key(KeyCode::Char('d')), KeyEffect::Nothing);
    assert!(picture(&model).contains("Move the 3 items of a to other servers"), "{}", picture(&model));
    assert_eq!(model.handle_key(KeyCode::Char('n')), KeyEffect::Nothing);
    assert_eq!(model.popup, None);
    model.handle_key(KeyCode::Char('d'));
    assert_eq!(model.handle_key(KeyCode::Char('y')), KeyEffect::Send(TopRequest::Drain("a".to_owned())));
    model.status.as_mut().unwrap().members[1].drained = true;
    model.handle_key(KeyCode::Down);
    assert_eq!(model.handle_key(KeyCode::Char('d')), KeyEffect::Send(TopRequest::Undrain("b".to_owned())));
}

#[test]
fn a_stop_needs_confirmation_and_the_same_key_starts_the_item_again() {
    let request = |action| KeyEffect::Send(TopRequest::Item { action, item: "items/mail".to_owned() });
    let mut model = model();
    model.handle_key(KeyCode::Tab);
    model.handle_key(KeyCode::Down);

    assert_eq!(model.handle_key(KeyCode::Char('p')), request("pause"));
    for (key, action) in [('R', "restart"), ('s', "stop")] {
        assert_eq!(model.handle_key(KeyCode::Char(key)), KeyEffect::Nothing);
        assert_eq!(model.handle_key(KeyCode::Char('y')), request(action));
    }

    model.modes.modes.insert("items/mail".to_owned(), flip_core::config::ItemMode::Stopped);
    assert_eq!(model.handle_key(KeyCode::Char('s')), request("start"));
}

fn ask_why(system: &str, item: &str) -> KeyEffect {
    KeyEffect::Send(TopRequest::Why { system: system.to_owned(), item: item.to_owned() })
}

#[test]
fn why_is_asked_of_the_selected_item() {
    let mut model = model();
    assert_eq!(model.handle_key(KeyCode::Enter), KeyEffect::Nothing, "no item is selected among members");
    model.handle_key(KeyCode::Tab);
    model.handle_key(KeyCode::Down);
    assert_eq!(model.focus, TopPane::Items);
    assert_eq!(model.handle_key(KeyCode::Char('w')), ask_why("items", "mail"));
    model.handle_key(KeyCode::Char('/'));
    for letter in "cr".chars() {
        model.handle_key(KeyCode::Char(letter));
    }
    assert!(picture(&model).contains("cr_"));
    model.handle_key(KeyCode::Enter);
    assert_eq!(model.items().count(), 1);
    assert_eq!(model.handle_key(KeyCode::Enter), ask_why("items", "cron"));
    assert_eq!(model.handle_key(KeyCode::Esc), KeyEffect::Nothing, "the filter ends first");
    assert_eq!(model.items().count(), 4);
    assert_eq!(model.handle_key(KeyCode::Esc), KeyEffect::Quit);
}

#[test]
fn items_of_the_same_name_are_told_apart_by_their_system() {
    let mut status = status();
    status.items[1].system = "other".to_owned();
    status.items[1].item = "web".to_owned();
    let mut model = model();
    model.set_status(status);

    model.handle_key(KeyCode::Tab);
    model.handle_key(KeyCode::Down);
    assert_eq!(model.handle_key(KeyCode::Char('w')), ask_why("other", "web"));

    model.handle_key(KeyCode::Char('m'));
    let request = TopRequest::Move { system: "other".to_owned(), item: "web".to_owned(), to: "a".to_owned() };
    assert_eq!(model.handle_key(KeyCode::Enter), KeyEffect::Send(request));
}

#[test]
fn long_answers_scroll_and_selections_stay_inside() {
    let mut model = model();
    let text: String = (0..100).map(|n| format!("line {n}\n")).collect();
    model.popup = Some(TopPopup::Text { title: "why".to_owned(), text, scroll: 0 });
    assert!(picture(&model).contains("line 0") && !picture(&model).contains("line 60"));
    for _ in 0..6 {
        model.handle_key(KeyCode::PageDown);
    }
    assert!(picture(&model).contains("line 60"), "{}", picture(&model));
    model.handle_key(KeyCode::Esc);
    for _ in 0..9 {
        model.handle_key(KeyCode::Down);
    }
    assert_eq!(model.cursors[0], 2);
    let mut fewer = status();
    fewer.members.truncate(1);
    model.set_status(fewer);
    assert_eq!(model.cursors[0], 0);
}

#[test]
fn the_test_status_has_all_that_is_drawn() {
    let status = status();
    assert!(
        matches!(&status.members[2].case, Some(CaseStatus { down_ballots, .. }) if down_ballots == &["b"])
    );
    assert_eq!(status.members[2].state, MemberState::Suspect);
    let releasing = |h: &HolderStatus| h.state == ItemState::Releasing;
    assert!(status.items[2].holders.iter().any(releasing));
}
