//! Sends user messages to the members that are up.
//! [`channel::relay`](crate::node::channel::relay) receives them.

use crate::base::limits;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::message::{Message, UserMessage};

impl Membership {
    /// Sends a message from a system of this node to other servers (`Input::Say`).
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
