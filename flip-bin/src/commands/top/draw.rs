//! Draws `flip top`, for a terminal of 80 columns and 24 lines or more.

use flip_core::config::ItemMode;
use flip_core::event::ItemState;
use flip_core::internal::HealthSummary;
use flip_core::status::{FederationStatus, ItemStatus, MemberStatus, SiteStatus, Status};
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length, Min};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Cell, Clear, List, ListState, Paragraph, Row, Table, TableState, Wrap};

use super::model::{CommandAnswer, EventLine, TopModel, TopPane, TopPopup, TopRequest};
use crate::commands::status::table::{self, describe_trial, format_loss};
use crate::commands::table::{GREEN, RED, YELLOW};
use crate::shared::api::ItemModes;
use crate::shared::durations::format_millis;
use crate::shared::status_queries::active_servers;

/// The maximum number of lines for members, with their heading.
const MAX_MEMBER_LINES: u16 = 9;
/// The maximum number of lines for the sites of a federation, with their heading.
const MAX_SITE_LINES: u16 = 5;
/// How many of the groups listed last are searched for an event that is similar to the next one.
const MAX_GROUPING_DISTANCE: usize = 3;
/// The maximum number of lines for each sentence of the summary.
const MAX_LINES_PER_SENTENCE: usize = 3;
/// The number of lines for events, with their heading, on a small terminal.
const MIN_EVENT_LINES: u16 = 6;

/// Draws the whole screen. From the top: the title, the summary, members, the sites of a
/// federation, suspected servers, items, events and the footer.
pub fn draw(frame: &mut Frame, model: &TopModel) {
    let Some(status) = &model.status else {
        let text = model.connection_error.clone().unwrap_or_else(|| "connecting to the daemon".to_owned());
        frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: false }), frame.area());
        return;
    };

    let member_lines = clamp_lines(status.members.len() + 1, MAX_MEMBER_LINES);
    let suspects = status.members.iter().filter(|member| member.case.is_some()).count();
    let suspect_lines = clamp_lines(suspects, 3);
    let event_lines = if frame.area().height > 40 { frame.area().height / 4 } else { MIN_EVENT_LINES };
    let site_count = status.federation.iter().flat_map(|federation| &federation.sites).count();
    let site_lines = if site_count > 1 { clamp_lines(site_count + 1, MAX_SITE_LINES) } else { 0 };
    let summary = summary_lines(status, usize::from(frame.area().width));
    let summary_height = clamp_lines(summary.len().max(1), u16::MAX);

    let above_items = [1, summary_height, member_lines, site_lines, suspect_lines].map(Length);
    let rows = above_items.into_iter().chain([Min(3), Length(event_lines), Length(1)]);
    let [
        title_area,
        summary_area,
        members_area,
        sites_area,
        suspects_area,
        items_area,
        events_area,
        footer_area,
    ] = Layout::vertical(rows).areas(frame.area());

    frame.render_widget(title_line(status, model), title_area);
    frame.render_widget(Paragraph::new(summary), summary_area);
    draw_members(frame, model, members_area);
    draw_sites(frame, status.federation.as_ref(), sites_area);
    let suspects: Vec<_> = status.members.iter().filter_map(suspect_line).collect();
    frame.render_widget(Paragraph::new(suspects), suspects_area);
    draw_items(frame, model, items_area);
    draw_events(frame, model, events_area);
    frame.render_widget(footer_line(model), footer_area);

    if let Some(popup) = &model.popup {
        draw_popup(frame, popup, model);
    }
}

fn clamp_lines(count: usize, max: u16) -> u16 {
    u16::try_from(count).unwrap_or(max).min(max)
}

fn title_line(status: &Status, model: &TopModel) -> Line<'static> {
    let headline = HealthSummary::of(status).headline;
    let colour = if model.connection_error.is_some() {
        Color::Red
    } else {
        colour_of(table::headline_style(headline))
    };
    let word = if model.connection_error.is_some() { "no answer" } else { headline.text() };
    let word = if colour == Color::Red { word.to_uppercase() } else { word.to_owned() };

    let view: String = status.view.chars().take(8).collect();
    let Status { node, live, quorum, .. } = status;
    let members = status.members.len();
    let items = status.items.len();
    Line::from(vec![
        Span::styled(format!(" {word} "), Style::new().fg(Color::Black).bg(colour)),
        format!(" {node} sees {live} of {members} up, quorum {quorum}, {items} items, view {view}").into(),
    ])
}

/// Returns what is wrong and what to do or, if the cluster is healthy, what becomes of the items if
/// one more server dies.
fn summary_lines(status: &Status, width: usize) -> Vec<Line<'static>> {
    let HealthSummary { problems, outlook, remedy, .. } = HealthSummary::of(status);
    let parts = [
        problems.map(|problems| (format!("because {problems}"), Color::Yellow)),
        outlook.map(|outlook| (format!("if one more server dies: {outlook}"), Color::Reset)),
        remedy.map(|remedy| (format!("next: {remedy}"), Color::Yellow)),
        status.hints.first().map(|hint| (format!("hint: {hint}"), Color::Yellow)),
    ];

    let mut lines = Vec::new();
    for (text, colour) in parts.into_iter().flatten() {
        let wrapped = wrap(&text, width).into_iter().take(MAX_LINES_PER_SENTENCE);
        lines.extend(wrapped.map(|line| Line::from(line).fg(colour)));
    }
    lines
}

/// Breaks a text between its words. Each line begins with a space.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => *line += &format!(" {word}"),
            _ => lines.push(format!(" {word}")),
        }
    }
    lines
}

fn header_style(pane: TopPane, model: &TopModel) -> Style {
    if model.focus == pane { Style::new().bold().cyan() } else { Style::new().bold() }
}

fn draw_members(frame: &mut Frame, model: &TopModel, area: Rect) {
    let rows = model.members().iter().map(member_row);
    let widths = [Min(8), Length(8), Length(11), Length(9), Length(6), Fill(2)];
    let names = ["MEMBER", "STATE", "SINCE", "RTT", "LOSS", "NOTES"];
    let header = Row::new(names).style(header_style(TopPane::Members, model));
    draw_pane(frame, model, TopPane::Members, Table::new(rows, widths).header(header), area);
}

/// Draws a table in which a row can be selected.
fn draw_pane(frame: &mut Frame, model: &TopModel, pane: TopPane, table: Table, area: Rect) {
    let highlight =
        if model.focus == pane { Style::new().add_modifier(Modifier::REVERSED) } else { Style::new() };
    let table = table.row_highlight_style(highlight);
    let selected = model.cursor(pane);
    frame.render_stateful_widget(table, area, &mut TableState::new().with_selected(selected));
}

/// Returns the colour for a style of `flip status`.
fn colour_of(style: &str) -> Color {
    match style {
        GREEN => Color::Green,
        YELLOW => Color::Yellow,
        RED => Color::Red,
        _ => Color::DarkGray,
    }
}

fn site_row(site: &SiteStatus) -> Row<'static> {
    Row::new([
        Cell::from(site.name.clone()),
        Cell::from(site.state.clone()).fg(colour_of(table::site_style(site))),
        Cell::from(format_millis(site.since_ms)),
        Cell::from(site.items.join(", ")),
    ])
}

fn draw_sites(frame: &mut Frame, federation: Option<&FederationStatus>, area: Rect) {
    let rows = federation.iter().flat_map(|federation| &federation.sites).map(site_row);
    let widths = [Min(8), Length(8), Length(11), Fill(2)];
    let names = Row::new(["SITE", "STATE", "SINCE", "GLOBAL ITEMS"]).add_modifier(Modifier::BOLD);
    frame.render_widget(Table::new(rows, widths).header(names), area);
}

fn member_row(member: &MemberStatus) -> Row<'static> {
    let (state, style) = table::member_state(member.state);
    let mut notes = Vec::new();
    if member.is_self {
        notes.push("this server".to_owned());
    }
    if member.arbiter {
        notes.push("arbiter".to_owned());
    }
    if member.drained {
        notes.push("drained".to_owned());
    }
    if !member.inactive.is_empty() {
        notes.push(format!("inactive: {}", member.inactive.join(", ")));
    }
    // A server that was down has to wait for this long before it gets items again.
    if let Some(ms) = member.immature_ms {
        notes.push(format!("no items for {}", format_millis(ms)));
    }
    if member.config_differs {
        notes.push("CONFIG MISMATCH".to_owned());
    }

    let rtt = member.rtt_us.map_or_else(|| "-".to_owned(), |us| format!("{:.2} ms", f64::from(us) / 1000.0));
    Row::new([
        Cell::from(member.id.clone()),
        Cell::from(state).fg(colour_of(style)),
        Cell::from(format_millis(member.since_ms)),
        Cell::from(rtt),
        Cell::from(format_loss(member)),
        Cell::from(notes.join(", ")),
    ])
}

/// Describes the open vote (`case`) on whether a member is down, if there is one.
fn suspect_line(member: &MemberStatus) -> Option<Line<'static>> {
    let case = member.case.as_ref()?;
    let voters =
        if case.down_ballots.is_empty() { "none yet".to_owned() } else { case.down_ballots.join(", ") };
    let since = format_millis(case.since_ms);
    let votes = case.down_ballots.len();
    let text = format!(
        " {} has not responded for {since}: {votes} of {} down votes ({voters})",
        member.id, case.quorum
    );
    Some(Line::from(text).yellow())
}

fn draw_items(frame: &mut Frame, model: &TopModel, area: Rect) {
    let rows = model.items().map(|item| item_row(item, &model.modes));
    let widths = [Length(10), Fill(2), Fill(1), Length(10), Length(11), Fill(2)];
    let names = ["SYSTEM", "ITEM", "HOLDER", "STATE", "SINCE", "NOTES"];
    let header = Row::new(names).style(header_style(TopPane::Items, model));
    draw_pane(frame, model, TopPane::Items, Table::new(rows, widths).header(header), area);
}

/// Orders the states of an item by how close they are to holding it.
const fn state_rank(state: ItemState) -> u8 {
    match state {
        ItemState::Active => 0,
        ItemState::Acquiring => 1,
        ItemState::Releasing => 2,
        ItemState::Unclean => 3,
        ItemState::Failing => 4,
        ItemState::Standby => 5,
    }
}

/// Returns the row of an item, with its holder or the server that is closest to holding it.
fn item_row(item: &ItemStatus, modes: &ItemModes) -> Row<'static> {
    let mode = modes.get(&item.system, &item.item);
    // `outside` names the host that has an item without flip.
    if item.trial {
        let holder = item.outside.as_deref().unwrap_or("-");
        let texts: [&str; 6] = [&item.system, &item.item, holder, "trial", "-", &describe_trial(item)];
        return Row::new(texts.map(str::to_owned));
    }

    let closest = item.holders.iter().min_by_key(|holder| state_rank(holder.state));
    let shown = closest.filter(|holder| holder.state != ItemState::Standby);
    let (state, colour) = match shown {
        Some(holder) if holder.state == ItemState::Active && mode == ItemMode::Paused => {
            (mode.name(), Color::Yellow)
        }
        None if mode == ItemMode::Stopped => (modes.state_of_stopped(item), Color::Yellow),
        Some(holder) => (holder.state.name(), colour_of(table::item_style(holder.state))),
        None if item.outside.is_some() && item.needs_holder() => ("outside", Color::Yellow),
        None if item.outside.is_some() => ("outside", Color::Green),
        None => ("nowhere", Color::Red),
    };

    let active = active_servers(&item.holders);
    let holder = match shown {
        _ if !active.is_empty() => active.join(", "),
        Some(holder) => holder.server.clone(),
        None => item.outside.clone().unwrap_or_else(|| "-".to_owned()),
    };

    let mut notes = Vec::new();
    if let Some(host) = &item.outside {
        notes.push(format!("set up on {host} outside of flip"));
    } else if !item.wanted.iter().all(|wanted| active.contains(&wanted.as_str())) {
        notes.push(format!("assigned to {}", item.wanted.join(", ")));
    }
    if let Some(failure) = &item.failure {
        notes.push(failure.error.clone());
    }
    if !item.unhealthy_on.is_empty() {
        notes.push(format!("unhealthy on {}", item.unhealthy_on.join(", ")));
    }

    Row::new([
        Cell::from(item.system.clone()),
        Cell::from(item.item.clone()),
        Cell::from(holder),
        Cell::from(state).fg(colour),
        Cell::from(shown.map_or_else(|| "-".to_owned(), |holder| format_millis(holder.since_ms))),
        Cell::from(notes.join("; ")),
    ])
}

fn draw_events(frame: &mut Frame, model: &TopModel, area: Rect) {
    let [head, rest] = Layout::vertical([Length(1), Min(0)]).areas(area);
    frame.render_widget(Line::styled("EVENTS", header_style(TopPane::Events, model)), head);

    let newest_first = model.events.iter().rev().skip(model.cursor(TopPane::Events));
    let mut lines = Vec::new();
    for EventGroup { newest, others } in group_similar_events(newest_first, rest.height.into()) {
        let time = format!("{} ", newest.time);
        let more = if others == 0 { String::new() } else { format!(" (and {others} like this)") };
        lines.push(Line::from(vec![time.dark_gray(), newest.text.as_str().into(), more.dark_gray()]));
    }
    frame.render_widget(Paragraph::new(lines), rest);
}

struct EventGroup<'e> {
    newest: &'e EventLine,
    /// The number of older events like it.
    others: usize,
}

/// Groups events that differ only in their `key=value` fields, so that a server failure is not
/// pushed off the screen by the events of its items.
fn group_similar_events<'e>(
    newest_first: impl Iterator<Item = &'e EventLine>,
    max_groups: usize,
) -> Vec<EventGroup<'e>> {
    let mut groups: Vec<EventGroup> = Vec::new();
    for event in newest_first {
        let is_full = groups.len() == max_groups;
        let mut nearby = groups.iter_mut().rev().take(MAX_GROUPING_DISTANCE);
        match nearby.find(|group| is_similar(&event.text, &group.newest.text)) {
            Some(group) => group.others += 1,
            None if is_full => break,
            None => groups.push(EventGroup { newest: event, others: 0 }),
        }
    }
    groups
}

fn is_similar(event: &str, other: &str) -> bool {
    event.contains('=') && without_fields(event) == without_fields(other)
}

/// Returns the text of an event before its fields, which begin at the first word with an equals
/// sign.
fn without_fields(event: &str) -> Option<&str> {
    let (text, _) = event.split('=').next()?.rsplit_once(' ')?;
    Some(text)
}

fn footer_line(model: &TopModel) -> Line<'static> {
    if let Some(why) = &model.connection_error {
        return Line::from(format!(" {why}")).red();
    }
    match &model.last_response {
        Some(CommandAnswer::Failed(text)) => Line::from(format!(" {text}")).red(),
        Some(CommandAnswer::Done(text)) => Line::from(format!(" {text}")).green(),
        None if !model.filter.is_empty() => {
            Line::from(format!(" filter: {}   esc clears it", model.filter)).cyan()
        }
        None => {
            Line::from(" tab pane  w why  m move  d drain  a announce  r retry  / filter  ? keys  q quit")
                .dark_gray()
        }
    }
}

fn draw_popup(frame: &mut Frame, popup: &TopPopup, model: &TopModel) {
    match popup {
        TopPopup::Text { title, text, scroll } => {
            let area = clear_popup_area(frame, clamp_lines(text.lines().count(), u16::MAX).max(8));
            let text = Paragraph::new(text.as_str()).wrap(Wrap { trim: false }).scroll((*scroll, 0));
            frame.render_widget(text.block(framed(title)), area);
        }
        TopPopup::Confirm { question, request } => {
            let title = if let TopRequest::Item { action, .. } = request { action } else { "drain" };
            let area = clear_popup_area(frame, 2);
            let keys = Line::from("y or enter: yes   any other key: no").dark_gray();
            let lines = vec![Line::from(question.as_str()), keys];
            let paragraph = Paragraph::new(lines).wrap(Wrap { trim: false });
            frame.render_widget(paragraph.block(framed(title)), area);
        }
        TopPopup::Choose { item, servers, selected, .. } => {
            let area = clear_popup_area(frame, clamp_lines(servers.len(), u16::MAX).max(1));
            let list = List::new(servers.iter().map(String::as_str))
                .highlight_style(Style::new().add_modifier(Modifier::REVERSED))
                .block(framed(&format!("move {item} to")));
            frame.render_stateful_widget(
                list,
                area,
                &mut ListState::default().with_selected(Some(*selected)),
            );
        }
        TopPopup::Filter => {
            let area = clear_popup_area(frame, 1);
            let input = Paragraph::new(format!("{}_", model.filter));
            frame.render_widget(input.block(framed("filter items")), area);
        }
    }
}

/// Clears a centred area for this many lines and a border, and returns it.
fn clear_popup_area(frame: &mut Frame, lines: u16) -> Rect {
    let screen = frame.area();
    let height = lines.saturating_add(2).min(screen.height.saturating_sub(2));
    let width = screen.width.saturating_sub(8).min(100);
    let area = Rect::new((screen.width - width) / 2, (screen.height - height) / 2, width, height);

    frame.render_widget(Clear, area);
    area
}

fn framed(title: &str) -> Block<'static> {
    Block::bordered().title(format!(" {title} ")).border_style(Color::Cyan)
}
