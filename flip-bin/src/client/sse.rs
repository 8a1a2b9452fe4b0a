//! Reads a stream of server-sent events from a daemon as a blocking iterator. `ApiClient::stream`
//! opens it. An event is a block of `field: value` lines, and ends with an empty line.

use http_body_util::BodyExt;

use super::{ApiClient, ResponseBody};

/// One event of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSentEvent {
    /// The kind of event; empty for the kind that the stream is about.
    pub kind: String,
    pub data: String,
}

/// A stream of events. Reading it blocks until the next event.
pub struct SseStream {
    client: ApiClient,
    body: ResponseBody,
    /// The bytes after the last complete event.
    buffer: Vec<u8>,
    /// The number of bytes in `buffer` that have been searched for the end of an event.
    searched: usize,
}

impl SseStream {
    pub(super) fn new(client: ApiClient, body: ResponseBody) -> Self {
        Self { client, body, buffer: Vec::new(), searched: 0 }
    }
}

impl Iterator for SseStream {
    type Item = ServerSentEvent;

    /// Returns `None` when the daemon has stopped.
    fn next(&mut self) -> Option<ServerSentEvent> {
        loop {
            while let Some(end) = self.buffer[self.searched..].windows(2).position(|two| two == b"\n\n") {
                let block: Vec<_> = self.buffer.drain(..self.searched + end + 2).collect();
                self.searched = 0;
                if let Some(event) = parse_event(&String::from_utf8_lossy(&block)) {
                    return Some(event);
                }
            }

            // Search the last byte again, because it may be the first of the two line feeds.
            self.searched = self.buffer.len().saturating_sub(1);
            let frame = self.client.runtime.block_on(self.body.frame())?.ok()?;
            self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }
}

/// Parses an event; returns none for a comment.
fn parse_event(block: &str) -> Option<ServerSentEvent> {
    let mut event = ServerSentEvent::default();
    let mut lines = Vec::new();
    for line in block.lines() {
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => event.kind = value.to_owned(),
            "data" => lines.push(value),
            _ => {}
        }
    }
    event.data = lines.join("\n");
    (!lines.is_empty()).then_some(event)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_and_comments_are_skipped() {
        let read = |kind: &str, data: &str| Some(ServerSentEvent { kind: kind.into(), data: data.into() });
        assert_eq!(parse_event("data: {}\n\n"), read("", "{}"));
        assert_eq!(parse_event("id: 7\nevent: lost\ndata: one\ndata:two\n\n"), read("lost", "one\ntwo"));
        assert_eq!(parse_event(": alive\n\n"), None);
        assert_eq!(parse_event("id: 7\n\n"), None);
    }
}
