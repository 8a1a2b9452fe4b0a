//! Sends *user messages*: data that a system on this node has for the same system on other servers.
//! Nothing is repeated or acknowledged. [`channel::relay`](crate::node::channel::relay) receives
//! them.

use crate::base::limits;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::message::{Message, UserMessage};

impl Membership {
    /// Sends a user message (`Input::Say`) to the server `to`, or to all others if that is none.
    /// Servers that are not up get nothing, and a message that is too long is dropped.
    pub(crate) fn relay(&mut self, cx: &mut Ctx, to: Option<usize>, topic: u8, data: Vec<u8>) {
        if data.len() > limits::MAX_USER_MESSAGE_LEN {
            return;
        }

        let mut receivers = self.up_others(cx);
        if let Some(to) = to {
            receivers.retain(|server| *server == to);
        }

        let message = Message::Aside(UserMessage { topic, data });
        for server in receivers {
            cx.send(server, &message);
        }
    }
}
