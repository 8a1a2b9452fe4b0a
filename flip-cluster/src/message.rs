//! Broadcast messages.

use std::pin::Pin;
use std::task::{Context, Poll};

use flip_core::internal::limits::MAX_USER_MESSAGE_LEN;
use futures_core::Stream;
use tokio::sync::mpsc;

use crate::error::Error;
use crate::member::Member;

/// The topic of broadcasts among the core's user messages. The daemon's systems use lower ones.
pub(crate) const BROADCAST_TOPIC: u8 = 32;

/// A message from [`Cluster::broadcast`](crate::Cluster::broadcast).
#[derive(Clone, Debug)]
pub struct Message {
    from: Member,
    topic: String,
    bytes: Vec<u8>,
}

impl Message {
    /// The format is the length of the topic in one byte, the topic, and the content.
    pub(crate) fn encode(topic: &str, bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let len = topic.len() + bytes.len();
        match u8::try_from(topic.len()) {
            Ok(topic_len) if len < MAX_USER_MESSAGE_LEN => {
                Ok([&[topic_len], topic.as_bytes(), bytes].concat())
            }
            _ => Err(Error::invalid(format!(
                "the message has {len} bytes with its topic; the limit is {}, and 255 for the topic",
                MAX_USER_MESSAGE_LEN - 1
            ))),
        }
    }

    pub(crate) fn decode(from: &Member, data: &[u8]) -> Option<Self> {
        let (topic_len, rest) = data.split_first()?;
        let (topic, bytes) = rest.split_at_checked(usize::from(*topic_len))?;
        let topic = str::from_utf8(topic).ok()?;

        Some(Self { from: from.clone(), topic: topic.to_owned(), bytes: bytes.to_vec() })
    }

    /// Returns the sender.
    #[must_use]
    pub const fn from(&self) -> &Member {
        &self.from
    }

    /// Returns the topic that the sender gave.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the content.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// The stream of [`Cluster::messages`](crate::Cluster::messages). While 1,024 messages are unread,
/// it drops further ones.
#[derive(Debug)]
#[must_use = "streams do nothing unless they are polled"]
pub struct Messages(pub(crate) mpsc::Receiver<Message>);

impl Messages {
    pub(crate) const CAPACITY: usize = 1024;

    /// Waits for the next message; `None` once this process is no longer a member. Cancel safe.
    pub async fn next(&mut self) -> Option<Message> {
        self.0.recv().await
    }
}

impl Stream for Messages {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        self.0.poll_recv(cx)
    }
}
