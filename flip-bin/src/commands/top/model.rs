//! The state of `flip top`, a live view of the cluster on a terminal, and the effects of keys on
//! it. It does no I/O: `handle_key` returns the request that the caller has to send to the daemon.

use std::collections::VecDeque;
use std::time::Duration;

use flip_core::config::ItemMode;
use flip_core::record::Record;
use flip_core::status::{ItemStatus, MemberStatus, Status};
use ratatui::crossterm::event::KeyCode;

use crate::commands::inspect::format_time_of_day;
use crate::shared::api::ItemModes;
use crate::shared::status_queries::active_servers;

/// The number of events that are kept for scrolling.
pub const MAX_EVENTS: usize = 500;
/// The number of lines of a page.
const PAGE_LINES: i16 = 10;

/// The part of the screen that the arrow keys move in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopPane {
    #[default]
    Members,
    Items,
    Events,
}

/// A window over everything else, until it is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopPopup {
    /// A text to read, scrolled down by so many lines.
    Text { title: String, text: String, scroll: u16 },
    /// A command that has to be confirmed.
    Confirm { question: String, request: TopRequest },
    /// The choice of the server to which an item moves.
    Choose { system: String, item: String, servers: Vec<String>, selected: usize },
    /// The text that items are filtered by.
    Filter,
}

/// A command or a question for the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopRequest {
    Drain(String),
    Undrain(String),
    Move {
        system: String,
        item: String,
        to: String,
    },
    Why {
        system: String,
        item: String,
    },
    Announce(String),
    Retry(String),
    /// A command of `flip item`, for `SYSTEM/NAME`.
    Item {
        action: &'static str,
        item: String,
    },
}

/// The effect of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyEffect {
    Nothing,
    Send(TopRequest),
    Quit,
}

/// The daemon's answer to a command, for the last line of the screen.
#[derive(Debug)]
pub enum CommandAnswer {
    Done(String),
    Failed(String),
}

#[derive(Debug)]
pub struct EventLine {
    /// The time of day by the daemon's clock.
    pub time: String,
    pub text: String,
}

#[derive(Debug, Default)]
pub struct TopModel {
    pub status: Option<Status>,
    pub modes: ItemModes,
    /// The events, newest last.
    pub events: VecDeque<EventLine>,
    /// The sequence number and the time of the daemon's latest event.
    latest_seq: u64,
    latest_wall_ms: u64,
    /// The reason why the status is out of date; none while the daemon answers.
    pub connection_error: Option<String>,
    pub focus: TopPane,
    /// One cursor for each [`TopPane`]: the selected member, the selected item, and how far the
    /// events are scrolled back.
    pub cursors: [usize; 3],
    pub filter: String,
    pub popup: Option<TopPopup>,
    pub last_response: Option<CommandAnswer>,
}

impl TopModel {
    pub fn set_status(&mut self, status: Status) {
        self.status = Some(status);
        self.connection_error = None;
        self.clamp_cursors();
    }

    /// Advances the ages and countdowns on the screen. The daemon sends no status for them.
    pub fn advance(&mut self, elapsed: Duration) {
        let Some(status) = &mut self.status else { return };
        let ms = elapsed.as_millis() as u64;

        for member in &mut status.members {
            member.since_ms += ms;
            member.immature_ms = member.immature_ms.map(|left| left.saturating_sub(ms));
            if let Some(case) = &mut member.case {
                case.since_ms += ms;
            }
        }
        for site in status.federation.iter_mut().flat_map(|federation| &mut federation.sites) {
            site.since_ms += ms;
        }
        for holder in status.items.iter_mut().flat_map(|item| &mut item.holders) {
            holder.since_ms += ms;
        }
    }

    /// Takes the round-trip times and the packet loss from a newer list of members.
    pub fn set_estimates(&mut self, newer: &[MemberStatus]) {
        let members = self.status.iter_mut().flat_map(|status| &mut status.members);
        for (member, newer) in members.zip(newer).filter(|(member, newer)| member.id == newer.id) {
            member.rtt_us = newer.rtt_us;
            member.loss = newer.loss;
        }
    }

    /// Adds an event of the daemon, unless it is a repetition: each new connection begins with the
    /// oldest event. A restarted daemon counts from 1 again, but its events are later.
    pub fn push_record(&mut self, record: &Record) {
        if record.seq <= self.latest_seq && record.wall_ms <= self.latest_wall_ms {
            return;
        }

        self.latest_seq = record.seq;
        self.latest_wall_ms = record.wall_ms;
        self.push_event(format_time_of_day(record.wall_ms), record.line());
    }

    pub fn push_event(&mut self, time: String, text: String) {
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(EventLine { time, text });

        let scrolled_back = &mut self.cursors[TopPane::Events as usize];
        if *scrolled_back > 0 {
            // Someone who reads older events keeps seeing the same ones.
            *scrolled_back = (*scrolled_back + 1).min(self.events.len());
        }
    }

    pub const fn cursor(&self, pane: TopPane) -> usize {
        self.cursors[pane as usize]
    }

    pub fn members(&self) -> &[MemberStatus] {
        self.status.as_ref().map_or(&[], |status| &status.members)
    }

    /// Returns the items that match the filter.
    pub fn items(&self) -> impl Iterator<Item = &ItemStatus> {
        let all = self.status.as_ref().map_or(&[][..], |status| &status.items);
        all.iter().filter(|item| {
            item.item.contains(&self.filter)
                || item.system.contains(&self.filter)
                || item.holders.iter().any(|holder| holder.server == self.filter)
        })
    }

    pub fn handle_key(&mut self, key: KeyCode) -> KeyEffect {
        let is_typed = matches!(key, KeyCode::Char(_) | KeyCode::Tab | KeyCode::Enter | KeyCode::Backspace);
        if !is_typed && key != KeyCode::Esc && lines_moved(key) == 0 {
            // A key without a meaning does not even close a window.
            return KeyEffect::Nothing;
        }

        if let Some(popup) = self.popup.take() {
            return self.handle_popup_key(popup, key);
        }

        match key {
            KeyCode::Tab => {
                self.focus = match self.focus {
                    TopPane::Members => TopPane::Items,
                    TopPane::Items => TopPane::Events,
                    TopPane::Events => TopPane::Members,
                }
            }
            KeyCode::Esc if !self.filter.is_empty() => self.filter.clear(),
            KeyCode::Char('q') | KeyCode::Esc => return KeyEffect::Quit,
            KeyCode::Char('/') => self.popup = Some(TopPopup::Filter),
            KeyCode::Char('?') => self.popup = Some(help()),
            KeyCode::Char('d') => return self.toggle_drain(),
            KeyCode::Char('w') | KeyCode::Enter if self.selected_item().is_some() => {
                return self.request_for_selected_item(|item| TopRequest::Why {
                    system: item.system.clone(),
                    item: item.item.clone(),
                });
            }
            KeyCode::Char(key @ ('s' | 'R' | 'p')) => return self.operate_selected_item(key),
            KeyCode::Char('m') => self.open_move_popup(),
            // These two commands accept no system, and apply to all items of that name.
            KeyCode::Char('a') => {
                return self.request_for_selected_item(|item| TopRequest::Announce(item.item.clone()));
            }
            KeyCode::Char('r') => {
                return self.request_for_selected_item(|item| TopRequest::Retry(item.item.clone()));
            }
            _ => self.move_cursor(lines_moved(key).into()),
        }

        self.clamp_cursors();
        KeyEffect::Nothing
    }

    /// Handles a key while a window is open. The caller has taken the window out of the model, so
    /// the window closes unless an arm puts it back.
    fn handle_popup_key(&mut self, popup: TopPopup, key: KeyCode) -> KeyEffect {
        match (popup, key) {
            (TopPopup::Confirm { request, .. }, KeyCode::Enter | KeyCode::Char('y')) => {
                return KeyEffect::Send(request);
            }
            (TopPopup::Confirm { .. }, _) | (_, KeyCode::Esc) => {}
            (TopPopup::Text { title, text, scroll }, _) if lines_moved(key) != 0 => {
                let lines = u16::try_from(text.lines().count()).unwrap_or(u16::MAX);
                let scroll = scroll.saturating_add_signed(lines_moved(key)).min(lines.saturating_sub(1));
                self.popup = Some(TopPopup::Text { title, text, scroll });
            }
            (TopPopup::Text { .. }, _) => {}
            (TopPopup::Choose { system, item, servers, selected }, KeyCode::Enter) => {
                if let Some(to) = servers.get(selected).cloned() {
                    return KeyEffect::Send(TopRequest::Move { system, item, to });
                }
            }
            (TopPopup::Choose { system, item, servers, selected }, key) => {
                let selected = match key {
                    KeyCode::Up => selected.saturating_sub(1),
                    KeyCode::Down => (selected + 1).min(servers.len().saturating_sub(1)),
                    _ => selected,
                };
                self.popup = Some(TopPopup::Choose { system, item, servers, selected });
            }
            (TopPopup::Filter, KeyCode::Enter) => self.focus = TopPane::Items,
            (TopPopup::Filter, key) => {
                match key {
                    KeyCode::Char(letter) => self.filter.push(letter),
                    KeyCode::Backspace => {
                        self.filter.pop();
                    }
                    _ => {}
                }
                self.popup = Some(TopPopup::Filter);
            }
        }

        self.clamp_cursors();
        KeyEffect::Nothing
    }

    fn toggle_drain(&mut self) -> KeyEffect {
        if self.focus != TopPane::Members {
            return KeyEffect::Nothing;
        }
        let Some(member) = self.members().get(self.cursor(TopPane::Members)) else {
            return KeyEffect::Nothing;
        };
        let id = member.id.clone();
        if member.drained {
            return KeyEffect::Send(TopRequest::Undrain(id));
        }

        let items = self.status.iter().flat_map(|status| &status.items);
        let held = items.filter(|item| active_servers(&item.holders).contains(&id.as_str())).count();
        let question = format!("Move the {held} items of {id} to other servers until {id} is undrained?");
        self.popup = Some(TopPopup::Confirm { question, request: TopRequest::Drain(id) });
        KeyEffect::Nothing
    }

    fn operate_selected_item(&mut self, key: char) -> KeyEffect {
        let Some(item) = self.selected_item() else { return KeyEffect::Nothing };
        let name = &item.item;
        let (action, question) = match (key, self.modes.get(&item.system, name)) {
            ('s', ItemMode::Stopped) => ("start", None),
            ('s', _) => ("stop", Some(format!("Stop {name} until it is started again?"))),
            ('p', ItemMode::Paused) => ("resume", None),
            ('p', _) => ("pause", None),
            _ => ("restart", Some(format!("Stop {name}, and start it again?"))),
        };

        let request = TopRequest::Item { action, item: format!("{}/{name}", item.system) };
        let Some(question) = question else { return KeyEffect::Send(request) };
        self.popup = Some(TopPopup::Confirm { question, request });
        KeyEffect::Nothing
    }

    fn open_move_popup(&mut self) {
        let Some(item) = self.selected_item() else { return };
        let active = active_servers(&item.holders);
        let servers = self
            .members()
            .iter()
            .filter(|member| !member.arbiter && !active.contains(&member.id.as_str()))
            .map(|member| member.id.clone())
            .collect();

        let system = item.system.clone();
        let item = item.item.clone();
        self.popup = Some(TopPopup::Choose { system, item, servers, selected: 0 });
    }

    fn request_for_selected_item(&self, request: fn(&ItemStatus) -> TopRequest) -> KeyEffect {
        self.selected_item().map_or(KeyEffect::Nothing, |item| KeyEffect::Send(request(item)))
    }

    fn selected_item(&self) -> Option<&ItemStatus> {
        if self.focus == TopPane::Items { self.items().nth(self.cursor(TopPane::Items)) } else { None }
    }

    fn move_cursor(&mut self, by: isize) {
        // Among the events, up is back in time.
        let by = if self.focus == TopPane::Events { -by } else { by };
        let at = &mut self.cursors[self.focus as usize];
        *at = at.saturating_add_signed(by);
    }

    fn clamp_cursors(&mut self) {
        let lengths = [self.members().len(), self.items().count(), self.events.len()];
        for (at, length) in self.cursors.iter_mut().zip(lengths) {
            *at = (*at).min(length.saturating_sub(1));
        }
    }
}

/// Returns by how many lines a key moves down.
const fn lines_moved(key: KeyCode) -> i16 {
    match key {
        KeyCode::Up => -1,
        KeyCode::Down => 1,
        KeyCode::PageUp => -PAGE_LINES,
        KeyCode::PageDown => PAGE_LINES,
        _ => 0,
    }
}

fn help() -> TopPopup {
    let text = "\
tab         members, items, events
up, down    select a row, or scroll the events
/           filter items by name or system (substring), or by holder
w, enter    explain the placement of this item
m           move this item to another server
d           drain this server, or undrain it
a           announce this item again, if this host holds it
r           retry the failed hooks of this item
s           stop this item, or start it
R           restart this item
p           pause this item, or resume it
q           quit";
    TopPopup::Text { title: "keys".to_owned(), text: text.to_owned(), scroll: 0 }
}
