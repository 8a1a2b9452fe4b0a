//! Receives *user messages*: data that a system on another server has for the same system on this
//! one. They are encrypted like all messages, sent once, and not stored. `membership::relay` sends
//! them.

use crate::base::event::Refusal;
use crate::base::limits;
use crate::interface::Effect;
use crate::node::channel::ctx::Ctx;
use crate::wire::message::UserMessage;

impl Ctx {
    /// Passes on a message from a system of another server, unless it is too long or that server
    /// sends too many.
    pub(crate) fn on_user_message(&mut self, server: usize, message: UserMessage) {
        let UserMessage { topic, data } = message;
        let allowed = if data.len() > limits::MAX_USER_MESSAGE_LEN {
            Err(Refusal::Malformed)
        } else {
            self.channel.sessions.take_user_message_token(server, self.now)
        };
        match allowed {
            Ok(()) => self.emit(Effect::Message { from: server, topic, data }),
            Err(why) => self.refuse(self.addr_of(server), why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interface::Input;
    use crate::testing;
    use crate::testing::cluster::{MS, Messages, TestCluster};

    fn start(ids: &str) -> TestCluster {
        TestCluster::from_configs(ids.chars().map(|id| testing::config(ids, &id.to_string())))
    }

    impl TestCluster {
        fn say(&mut self, node: usize, to: Option<usize>, data: Vec<u8>) {
            self.feed(node, Input::SendMessage { to, topic: 9, data });
        }

        /// Returns the messages that each node has received since the last call.
        fn take(&mut self) -> Vec<Messages> {
            self.effects.messages.iter_mut().map(std::mem::take).collect()
        }
    }

    #[test]
    fn a_message_reaches_only_its_recipients() {
        let mut net = start("abc");
        net.say(0, None, b"all".to_vec());
        let all = |from| vec![(from, 9, b"all".to_vec())];
        assert_eq!(net.take(), [vec![], all(0), all(0)]);
        net.say(1, Some(2), b"all".to_vec());
        assert_eq!(net.take(), [vec![], vec![], all(1)]);
        // Nothing is sent to the sender itself, to an unknown server, or to one that is not up.
        net.say(1, Some(1), b"x".to_vec());
        net.say(1, Some(99), b"x".to_vec());
        let node = &mut net[0];
        node.parts.base.members.accept_leave(&mut node.parts.base.cx, 2, 1);
        net.say(0, Some(2), b"x".to_vec());
        assert!(net.take().iter().all(Vec::is_empty));
        net.say(0, None, b"all".to_vec());
        assert_eq!(net.take(), [vec![], all(0), vec![]]);
    }

    #[test]
    fn the_longest_fits_and_a_longer_one_is_not_sent() {
        let mut net = start("ab");
        net.say(0, None, vec![7; limits::MAX_USER_MESSAGE_LEN]);
        assert_eq!(net.take()[1], [(0, 9, vec![7; limits::MAX_USER_MESSAGE_LEN])]);
        net.say(0, None, vec![7; limits::MAX_USER_MESSAGE_LEN + 1]);
        assert!(net.take()[1].is_empty());
        // A longer message from another sender is refused.
        let long = UserMessage { topic: 9, data: vec![7; limits::MAX_USER_MESSAGE_LEN + 1] };
        net[1].parts.base.cx.on_user_message(0, long);
        assert!(net[1].parts.base.cx.channel.refused.counts().contains_key("malformed"));
    }

    #[test]
    fn each_sender_has_its_own_rate_limit() {
        let mut net = start("abc");
        for _ in 0..limits::USER_MESSAGE_BURST + 50 {
            net.say(0, Some(2), vec![1]);
        }
        assert_eq!(net.take()[2].len(), limits::USER_MESSAGE_BURST as usize);
        assert_eq!(net[2].parts.base.cx.channel.refused.counts().get("budget"), Some(&50));
        net.say(1, Some(2), vec![2]);
        assert_eq!(net.take()[2], [(1, 9, vec![2])]);
        net.now += MS(100);
        for _ in 0..100 {
            net.say(0, Some(2), vec![1]);
        }
        assert_eq!(net.take()[2].len(), limits::USER_MESSAGE_RATE as usize / 10);
    }
}
