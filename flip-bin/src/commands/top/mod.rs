//! `flip top`: the cluster live on a terminal, with keys to drain, to move and to ask why.
//!
//! 1. Four threads read the daemon's status stream, its event stream, its estimates of the network
//!    and the keyboard. Each sends `TopMessage`s into one channel.
//! 2. The main thread applies the messages to the `TopModel`, and `draw` shows the model.
//! 3. If a key asks for a request to the daemon, a new thread sends it, and puts the answer into
//!    the same channel.

mod draw;
mod model;
#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flip_core::record::Record;
use flip_core::status::{MemberStatus, Status};
use hyper::Method;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cli::ClientArgs;
use crate::client::{ApiClient, ClientError, REQUEST_TIMEOUT, parse_response};
use crate::commands::inspect;
use crate::shared::api::ItemModes;
use crate::shared::explain;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::percent_encode;
use model::{CommandAnswer, KeyEffect, TopModel, TopPopup, TopRequest};

/// The pause before reconnecting to the daemon.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long the answer of the daemon stays in the last line.
const RESPONSE_DISPLAY_PERIOD: Duration = Duration::from_secs(8);
/// How often the round-trip times and the packet loss are fetched.
const ESTIMATES_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct StatusUpdate {
    #[serde(flatten)]
    modes: ItemModes,
    #[serde(flatten)]
    status: Status,
}

enum TopMessage {
    Status(Box<StatusUpdate>),
    Estimates(Vec<MemberStatus>),
    Event(Box<Record>),
    /// The daemon does not answer, for this reason.
    Disconnected(String),
    /// The explanation of an item's placement.
    Why {
        title: String,
        text: String,
    },
    Response(CommandAnswer),
    /// A key was pressed, or the terminal was resized.
    Terminal(Event),
    TerminalClosed,
}

pub fn run(args: ClientArgs) -> Outcome {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        let error = anyhow!("flip top requires a terminal; in scripts, use flip status --watch --json");
        return Err(error.into());
    }

    // This comes before any change of the terminal, so that an error appears on the ordinary
    // screen.
    let client = ApiClient::from_args(&args)?;
    client.get_text("/v1/status")?;

    let args = Arc::new(args);
    let (messages, inbox) = channel();
    spawn_stream_reader(&args, &messages, "/v1/status/watch", TopMessage::Status);
    spawn_stream_reader(&args, &messages, "/v1/events?from=1", TopMessage::Event);
    spawn_estimates_poller(&args, &messages);

    spawn_terminal_reader(messages.clone());

    let mut terminal = ratatui::try_init()?;
    let result = run_event_loop(&mut terminal, &args, &messages, &inbox);
    ratatui::restore();
    result
}

fn run_event_loop(
    terminal: &mut ratatui::DefaultTerminal,
    args: &Arc<ClientArgs>,
    messages: &Sender<TopMessage>,
    inbox: &Receiver<TopMessage>,
) -> Outcome {
    let mut model = TopModel::default();
    let mut response_at = None;
    let mut advanced_at = Instant::now();
    loop {
        terminal.draw(|frame| draw::draw(frame, &model))?;

        // The screen is drawn at least once a second, because ages grow and answers expire.
        let first = inbox.recv_timeout(Duration::from_secs(1)).ok();
        model.advance(advanced_at.elapsed());
        advanced_at = Instant::now();

        // All waiting messages are drawn together.
        for message in first.into_iter().chain(inbox.try_iter()) {
            match message {
                TopMessage::Status(update) => {
                    model.modes = update.modes;
                    model.set_status(update.status);
                }
                TopMessage::Estimates(members) => model.set_estimates(&members),
                TopMessage::Event(record) => model.push_record(&record),
                TopMessage::Disconnected(why) => model.connection_error = Some(why),
                TopMessage::Why { title, text } => {
                    model.popup = Some(TopPopup::Text { title, text, scroll: 0 })
                }
                TopMessage::Response(answer) => {
                    model.last_response = Some(answer);
                    response_at = Some(Instant::now());
                }
                TopMessage::TerminalClosed => return Ok(ExitCode::SUCCESS),
                TopMessage::Terminal(Event::Key(key)) if key.kind != KeyEventKind::Release => {
                    // Ctrl-C quits even if a window is open.
                    if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) {
                        return Ok(ExitCode::SUCCESS);
                    }
                    match model.handle_key(key.code) {
                        KeyEffect::Nothing => {}
                        KeyEffect::Quit => return Ok(ExitCode::SUCCESS),
                        KeyEffect::Send(request) => spawn_request(args, request, messages),
                    }
                }
                TopMessage::Terminal(_) => {}
            }
        }

        if response_at.is_some_and(|at| at.elapsed() > RESPONSE_DISPLAY_PERIOD) {
            model.last_response = None;
        }
    }
}

/// Reads keys and size changes in a thread of its own.
fn spawn_terminal_reader(to: Sender<TopMessage>) {
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if to.send(TopMessage::Terminal(event)).is_err() {
                return;
            }
        }
        // The program may be exiting by now.
        let _ = to.send(TopMessage::TerminalClosed);
    });
}

/// Reads a stream in a thread of its own, and reopens it when it ends.
fn spawn_stream_reader<T: DeserializeOwned + 'static>(
    args: &Arc<ClientArgs>,
    to: &Sender<TopMessage>,
    path: &'static str,
    to_message: fn(T) -> TopMessage,
) {
    let args = Arc::clone(args);
    let to = to.clone();
    std::thread::spawn(move || {
        loop {
            let stream = ApiClient::from_args(&args).and_then(|client| client.stream(path));
            let why = match stream {
                Ok(events) => {
                    // Only server-sent events without a kind carry data. The others are notices
                    // about the stream itself, such as `lost` and `error`.
                    for event in events.filter(|event| event.kind.is_empty()) {
                        let message = parse_response(&event.data)
                            .map_or_else(|error| TopMessage::Disconnected(format_error(error)), to_message);
                        if to.send(message).is_err() {
                            return;
                        }
                    }
                    "the daemon has exited".to_owned()
                }
                Err(error) => format_error(error),
            };
            if to.send(TopMessage::Disconnected(why)).is_err() {
                return;
            }
            std::thread::sleep(RECONNECT_DELAY);
        }
    });
}

/// Polls the members in a thread of its own, because new estimates alone cause no status.
fn spawn_estimates_poller(args: &Arc<ClientArgs>, to: &Sender<TopMessage>) {
    #[derive(Deserialize)]
    struct Members {
        members: Vec<MemberStatus>,
    }

    let args = Arc::clone(args);
    let to = to.clone();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(ESTIMATES_POLL_INTERVAL);
            let response = ApiClient::from_args(&args).and_then(|client| client.get("/v1/members"));
            // The readers of the streams report a daemon that does not answer.
            if let Ok(Members { members }) = response
                && to.send(TopMessage::Estimates(members)).is_err()
            {
                return;
            }
        }
    });
}

/// Sends a command to the daemon in a thread of its own, so that the screen keeps updating.
fn spawn_request(args: &Arc<ClientArgs>, request: TopRequest, to: &Sender<TopMessage>) {
    let args = Arc::clone(args);
    let to = to.clone();
    std::thread::spawn(move || {
        let result = ApiClient::from_args(&args).and_then(|client| send_request(&client, &request));
        let failed = |error| TopMessage::Response(CommandAnswer::Failed(format_error(error)));
        // The program may be exiting by now.
        let _ = to.send(result.unwrap_or_else(failed));
    });
}

/// Formats an error of the client as one line.
fn format_error(error: ClientError) -> String {
    format!("{:#}", Failure::from(error).error)
}

fn send_request(client: &ApiClient, request: &TopRequest) -> Result<TopMessage, ClientError> {
    let mut body = None;
    let path = match request {
        TopRequest::Why { system, item } => {
            let why = inspect::explain_item(client, &format!("{system}/{item}"))?;
            return Ok(TopMessage::Why { title: format!("why {item}"), text: explain::render(&why, false) });
        }
        TopRequest::Item { action, item } => {
            let response = client.post_patiently(&format!("/v1/{action}/{}", percent_encode(item)), None)?;
            return Ok(TopMessage::Response(CommandAnswer::Done(response.done)));
        }
        TopRequest::Drain(server) => format!("/v1/drain/{}", percent_encode(server)),
        TopRequest::Undrain(server) => format!("/v1/undrain/{}", percent_encode(server)),
        TopRequest::Announce(item) => format!("/v1/announce/{}", percent_encode(item)),
        TopRequest::Retry(item) => format!("/v1/retry/{}", percent_encode(item)),
        TopRequest::Move { system, item, to } => {
            body = Some(json!({ "edits": [{ "move_item": { "system": system, "item": item, "to": to } }] }));
            "/v1/edit".to_owned()
        }
    };

    // An edit has to wait for the disks of other servers.
    let timeout = if body.is_some() { REQUEST_TIMEOUT * 2 } else { REQUEST_TIMEOUT };
    let answer: Value = client.send(Method::POST, &path, body.as_ref(), timeout)?;
    let text = answer.get("done").and_then(Value::as_str).unwrap_or("done");
    Ok(TopMessage::Response(CommandAnswer::Done(text.to_owned())))
}
