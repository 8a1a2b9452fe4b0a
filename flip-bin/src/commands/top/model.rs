//! The content of `flip top`, and the effects of keys. It reads no terminal and asks no daemon.

use std::collections::VecDeque;

use flip_core::event::ItemState;
use flip_core::status::{ItemStatus, MemberStatus, Status};

/// The number of events that are kept for scrolling.
pub const EVENTS: usize = 500;

/// The part of the screen that the arrow keys move in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScreenPart {
    #[default]
    Members,
    Items,
    Events,
}

/// A window over everything else, until it is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Popup {
    /// A text to read, scrolled down by so many lines.
    Text { title: String, text: String, scroll: u16 },
    /// A command that has to be confirmed.
    Confirm { question: String, wish: Wish },
    /// The choice of the server to which an item moves.
    Choose { item: String, servers: Vec<String>, at: usize },
    /// The text that items are filtered by.
    Filter,
}

/// A command or a question for the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wish {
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
    Next,
    Enter,
    Escape,
    Back,
    /// Ends the program, even if a window is open.
    Quit,
    Letter(char),
}

/// The effect of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Nothing,
    Ask(Wish),
    Quit,
}

#[derive(Debug, Default)]
pub struct Model {
    pub status: Option<Status>,
    /// The events, newest last: the time by the daemon's wall clock, and the text.
    pub events: VecDeque<(String, String)>,
    /// The reason why the status is out of date; none while the daemon answers.
    pub lost: Option<String>,
    pub part: ScreenPart,
    /// The selected rows of members and of items, and how far the events are scrolled back.
    pub at: [usize; 3],
    pub filter: String,
    pub popup: Option<Popup>,
    /// The last answer of the daemon, and whether it was a refusal.
    pub said: Option<(String, bool)>,
}

impl Model {
    pub fn show(&mut self, status: Status) {
        self.status = Some(status);
        self.lost = None;
        self.stay_inside();
    }

    pub fn tell(&mut self, when: String, what: String) {
        if self.events.len() == EVENTS {
            self.events.pop_front();
        }
        self.events.push_back((when, what));
        if self.at[2] > 0 {
            // Someone who reads older events keeps seeing the same ones.
            self.at[2] = (self.at[2] + 1).min(self.events.len());
        }
    }

    pub fn members(&self) -> &[MemberStatus] {
        self.status.as_ref().map_or(&[], |status| &status.members)
    }

    /// Returns the items that match the filter.
    pub fn items(&self) -> impl Iterator<Item = &ItemStatus> {
        let all = self.status.as_ref().map_or(&[][..], |status| &status.items);
        all.iter().filter(|item| {
            self.filter.is_empty()
                || item.item.contains(&self.filter)
                || item.system.contains(&self.filter)
                || item.holders.iter().any(|holder| holder.server == self.filter)
        })
    }

    pub fn key(&mut self, key: TopKey) -> Effect {
        if key == TopKey::Quit {
            return Effect::Quit;
        }
        if let Some(popup) = self.popup.take() {
            return self.key_of_popup(popup, key);
        }
        match key {
            TopKey::Up => self.step(-1),
            TopKey::Down => self.step(1),
            TopKey::Page(by) => self.step(isize::from(by)),
            TopKey::Next => {
                self.part = match self.part {
                    ScreenPart::Members => ScreenPart::Items,
                    ScreenPart::Items => ScreenPart::Events,
                    ScreenPart::Events => ScreenPart::Members,
                }
            }
            TopKey::Escape if !self.filter.is_empty() => self.filter.clear(),
            TopKey::Quit | TopKey::Letter('q') | TopKey::Escape => return Effect::Quit,
            TopKey::Letter('/') => self.popup = Some(Popup::Filter),
            TopKey::Letter('?') => self.popup = Some(help()),
            TopKey::Letter('d') => return self.drain(),
            TopKey::Letter('w') | TopKey::Enter => {
                if let Some(item) = self.selected_item() {
                    return Effect::Ask(Wish::Why(item.item.clone()));
                }
            }
            TopKey::Letter('m') => self.choose(),
            TopKey::Letter('a') => return self.ask_of_item(Wish::Announce),
            TopKey::Letter('r') => return self.ask_of_item(Wish::Retry),
            TopKey::Back | TopKey::Letter(_) => {}
        }
        self.stay_inside();
        Effect::Nothing
    }

    fn key_of_popup(&mut self, popup: Popup, key: TopKey) -> Effect {
        match (popup, key) {
            (Popup::Confirm { wish, .. }, TopKey::Enter | TopKey::Letter('y')) => return Effect::Ask(wish),
            (Popup::Confirm { .. }, _) | (_, TopKey::Escape) => {}
            (Popup::Text { title, text, scroll }, TopKey::Up | TopKey::Down | TopKey::Page(_)) => {
                let by = match key {
                    TopKey::Up => -1,
                    TopKey::Page(by) => by,
                    _ => 1,
                };
                let lines = u16::try_from(text.lines().count()).unwrap_or(u16::MAX);
                let scroll = scroll.saturating_add_signed(by).min(lines.saturating_sub(1));
                self.popup = Some(Popup::Text { title, text, scroll });
            }
            (Popup::Text { .. }, _) => {}
            (Popup::Choose { item, servers, at }, TopKey::Enter) => {
                let system = self.items().find(|i| i.item == item).map(|i| i.system.clone());
                if let (Some(to), Some(system)) = (servers.get(at).cloned(), system) {
                    return Effect::Ask(Wish::Move { system, item, to });
                }
            }
            (Popup::Choose { item, servers, at }, key) => {
                let at = match key {
                    TopKey::Up => at.saturating_sub(1),
                    TopKey::Down => (at + 1).min(servers.len().saturating_sub(1)),
                    _ => at,
                };
                self.popup = Some(Popup::Choose { item, servers, at });
            }
            (Popup::Filter, key) => {
                match key {
                    TopKey::Letter(letter) => self.filter.push(letter),
                    TopKey::Back => drop(self.filter.pop()),
                    TopKey::Enter => {
                        self.part = ScreenPart::Items;
                        self.stay_inside();
                        return Effect::Nothing;
                    }
                    _ => {}
                }
                self.popup = Some(Popup::Filter);
            }
        }
        self.stay_inside();
        Effect::Nothing
    }

    fn drain(&mut self) -> Effect {
        if self.part != ScreenPart::Members {
            return Effect::Nothing;
        }
        let Some(member) = self.members().get(self.at[0]) else { return Effect::Nothing };
        let id = member.id.clone();
        if member.drained {
            return Effect::Ask(Wish::Undrain(id));
        }
        let held =
            |item: &&ItemStatus| item.holders.iter().any(|h| h.server == id && h.state == ItemState::Active);
        let held = self.status.iter().flat_map(|s| &s.items).filter(held).count();
        let question = format!("Move the {held} items of {id} to other servers, until it is undrained?");
        self.popup = Some(Popup::Confirm { question, wish: Wish::Drain(id) });
        Effect::Nothing
    }

    fn choose(&mut self) {
        let Some(item) = self.selected_item() else { return };
        let holds =
            |id: &String| item.holders.iter().any(|h| h.server == *id && h.state == ItemState::Active);
        let servers = self.members().iter().filter(|m| !m.arbiter).map(|m| m.id.clone());
        let servers = servers.filter(|id| !holds(id)).collect();
        let item = item.item.clone();
        self.popup = Some(Popup::Choose { item, servers, at: 0 });
    }

    fn ask_of_item(&self, wish: fn(String) -> Wish) -> Effect {
        self.selected_item().map_or(Effect::Nothing, |item| Effect::Ask(wish(item.item.clone())))
    }

    fn selected_item(&self) -> Option<&ItemStatus> {
        self.items().nth(self.at[1]).filter(|_| self.part == ScreenPart::Items)
    }

    fn step(&mut self, by: isize) {
        let (at, by) = match self.part {
            ScreenPart::Members => (&mut self.at[0], by),
            ScreenPart::Items => (&mut self.at[1], by),
            // Up is back in time.
            ScreenPart::Events => (&mut self.at[2], -by),
        };
        *at = at.saturating_add_signed(by);
    }

    fn stay_inside(&mut self) {
        let most = [self.members().len(), self.items().count(), self.events.len()];
        for (at, most) in self.at.iter_mut().zip(most) {
            *at = (*at).min(most.saturating_sub(1));
        }
    }
}

fn help() -> Popup {
    let text = "\
tab         members, items, events
up, down    select; in events: back and forth
/           filter items by a part of the name, a system or a holder
w, enter    why is this item where it is
m           move this item to another server
d           drain this server, or end that
a           announce this item again (where it is on this host)
r           try failed hooks of this item again
q           quit";
    Popup::Text { title: "keys".to_owned(), text: text.to_owned(), scroll: 0 }
}
