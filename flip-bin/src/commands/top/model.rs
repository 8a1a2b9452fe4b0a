//! The state of `flip top`, and the effects of keys. It does no I/O.

use std::collections::VecDeque;

use flip_core::event::ItemState;
use flip_core::status::{ItemStatus, MemberStatus, Status};

/// The number of events that are kept for scrolling.
pub const MAX_EVENTS: usize = 500;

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
    Choose { item: String, servers: Vec<String>, at: usize },
    /// The text that items are filtered by.
    Filter,
}

/// A command or a question for the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopRequest {
    Drain(String),
    Undrain(String),
    Move { system: String, item: String, to: String },
    Why(String),
    Announce(String),
    Retry(String),
}

/// A key that has a meaning here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopKey {
    Up,
    Down,
    Page(i16),
    Tab,
    Enter,
    Escape,
    Backspace,
    /// Quits the program, even if a window is open.
    Quit,
    Char(char),
}

/// The effect of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyEffect {
    Nothing,
    Send(TopRequest),
    Quit,
}

#[derive(Debug, Default)]
pub struct TopModel {
    pub status: Option<Status>,
    /// The events, newest last: the time by the daemon's wall clock, and the text.
    pub events: VecDeque<(String, String)>,
    /// The reason why the status is out of date; none while the daemon answers.
    pub connection_error: Option<String>,
    pub focus: TopPane,
    /// One cursor for each pane: 0 the selected member, 1 the selected item, 2 how far the events are
    /// scrolled back.
    pub cursors: [usize; 3],
    pub filter: String,
    pub popup: Option<TopPopup>,
    /// The last answer of the daemon, and whether it was a refusal.
    pub last_response: Option<(String, bool)>,
}

impl TopModel {
    pub fn set_status(&mut self, status: Status) {
        self.status = Some(status);
        self.connection_error = None;
        self.clamp_cursors();
    }

    pub fn push_event(&mut self, when: String, what: String) {
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back((when, what));
        if self.cursors[2] > 0 {
            // Someone who reads older events keeps seeing the same ones.
            self.cursors[2] = (self.cursors[2] + 1).min(self.events.len());
        }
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

    pub fn handle_key(&mut self, key: TopKey) -> KeyEffect {
        if key == TopKey::Quit {
            return KeyEffect::Quit;
        }
        if let Some(popup) = self.popup.take() {
            return self.handle_popup_key(popup, key);
        }
        match key {
            TopKey::Up => self.move_cursor(-1),
            TopKey::Down => self.move_cursor(1),
            TopKey::Page(by) => self.move_cursor(isize::from(by)),
            TopKey::Tab => {
                self.focus = match self.focus {
                    TopPane::Members => TopPane::Items,
                    TopPane::Items => TopPane::Events,
                    TopPane::Events => TopPane::Members,
                }
            }
            TopKey::Escape if !self.filter.is_empty() => self.filter.clear(),
            TopKey::Quit | TopKey::Char('q') | TopKey::Escape => return KeyEffect::Quit,
            TopKey::Char('/') => self.popup = Some(TopPopup::Filter),
            TopKey::Char('?') => self.popup = Some(help()),
            TopKey::Char('d') => return self.toggle_drain(),
            TopKey::Char('w') | TopKey::Enter if self.selected_item().is_some() => {
                return self.request_for_selected_item(TopRequest::Why);
            }
            TopKey::Char('m') => self.open_move_popup(),
            TopKey::Char('a') => return self.request_for_selected_item(TopRequest::Announce),
            TopKey::Char('r') => return self.request_for_selected_item(TopRequest::Retry),
            TopKey::Enter | TopKey::Backspace | TopKey::Char(_) => {}
        }
        self.clamp_cursors();
        KeyEffect::Nothing
    }

    fn handle_popup_key(&mut self, popup: TopPopup, key: TopKey) -> KeyEffect {
        match (popup, key) {
            (TopPopup::Confirm { request, .. }, TopKey::Enter | TopKey::Char('y')) => {
                return KeyEffect::Send(request);
            }
            (TopPopup::Confirm { .. }, _) | (_, TopKey::Escape) => {}
            (TopPopup::Text { title, text, scroll }, TopKey::Up | TopKey::Down | TopKey::Page(_)) => {
                let by = match key {
                    TopKey::Up => -1,
                    TopKey::Page(by) => by,
                    _ => 1,
                };
                let lines = u16::try_from(text.lines().count()).unwrap_or(u16::MAX);
                let scroll = scroll.saturating_add_signed(by).min(lines.saturating_sub(1));
                self.popup = Some(TopPopup::Text { title, text, scroll });
            }
            (TopPopup::Text { .. }, _) => {}
            (TopPopup::Choose { item, servers, at }, TopKey::Enter) => {
                let system = self.items().find(|i| i.item == item).map(|i| i.system.clone());
                if let (Some(to), Some(system)) = (servers.get(at).cloned(), system) {
                    return KeyEffect::Send(TopRequest::Move { system, item, to });
                }
            }
            (TopPopup::Choose { item, servers, at }, key) => {
                let at = match key {
                    TopKey::Up => at.saturating_sub(1),
                    TopKey::Down => (at + 1).min(servers.len().saturating_sub(1)),
                    _ => at,
                };
                self.popup = Some(TopPopup::Choose { item, servers, at });
            }
            (TopPopup::Filter, TopKey::Enter) => self.focus = TopPane::Items,
            (TopPopup::Filter, key) => {
                match key {
                    TopKey::Char(letter) => self.filter.push(letter),
                    TopKey::Backspace => drop(self.filter.pop()),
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
        let Some(member) = self.members().get(self.cursors[0]) else { return KeyEffect::Nothing };
        let id = member.id.clone();
        if member.drained {
            return KeyEffect::Send(TopRequest::Undrain(id));
        }
        let held =
            |item: &&ItemStatus| item.holders.iter().any(|h| h.server == id && h.state == ItemState::Active);
        let held = self.status.iter().flat_map(|s| &s.items).filter(held).count();
        let question = format!("Move the {held} items of {id} to other servers until {id} is undrained?");
        self.popup = Some(TopPopup::Confirm { question, request: TopRequest::Drain(id) });
        KeyEffect::Nothing
    }

    fn open_move_popup(&mut self) {
        let Some(item) = self.selected_item() else { return };
        let holds =
            |id: &String| item.holders.iter().any(|h| h.server == *id && h.state == ItemState::Active);
        let servers = self.members().iter().filter(|m| !m.arbiter).map(|m| m.id.clone());
        let servers = servers.filter(|id| !holds(id)).collect();
        let item = item.item.clone();
        self.popup = Some(TopPopup::Choose { item, servers, at: 0 });
    }

    fn request_for_selected_item(&self, request: fn(String) -> TopRequest) -> KeyEffect {
        self.selected_item().map_or(KeyEffect::Nothing, |item| KeyEffect::Send(request(item.item.clone())))
    }

    fn selected_item(&self) -> Option<&ItemStatus> {
        if self.focus == TopPane::Items { self.items().nth(self.cursors[1]) } else { None }
    }

    fn move_cursor(&mut self, by: isize) {
        let (at, by) = match self.focus {
            TopPane::Members => (&mut self.cursors[0], by),
            TopPane::Items => (&mut self.cursors[1], by),
            // Up is back in time.
            TopPane::Events => (&mut self.cursors[2], -by),
        };
        *at = at.saturating_add_signed(by);
    }

    fn clamp_cursors(&mut self) {
        let most = [self.members().len(), self.items().count(), self.events.len()];
        for (at, most) in self.cursors.iter_mut().zip(most) {
            *at = (*at).min(most.saturating_sub(1));
        }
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
q           quit";
    TopPopup::Text { title: "keys".to_owned(), text: text.to_owned(), scroll: 0 }
}
