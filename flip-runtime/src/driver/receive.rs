//! Passes the traffic that has arrived to the node: UDP datagrams, and *frames*, the longer
//! messages that come over TCP. The event loop calls this once in each turn. A turn takes only a
//! limited amount, so that a flood does not delay the node's timers.

use flip_core::Input;
use std::time::Duration;

use super::{Driver, EffectHandler};
use crate::net::stream::StreamEvent;
use crate::net::udp::UdpEvent;

/// How many datagrams are taken in one turn, so that a flood does not delay the timers.
pub const MAX_DATAGRAMS_PER_TURN: usize = 256;

/// How long a turn may spend on frames, however few they are. Datagrams get at least this time.
const MAX_RECEIVE_TIME: Duration = Duration::from_millis(20);

impl Driver {
    /// Takes at most [`MAX_DATAGRAMS_PER_TURN`] datagrams. Returns whether there may be more.
    ///
    /// They get as much time as all other work has had since the last call. Otherwise a busy node
    /// would fall ever further behind, and read the answers to its renewals when the leases are
    /// over.
    pub(super) fn receive_datagrams(
        &mut self,
        app: &mut impl EffectHandler,
        buffer: &mut [u8],
        other_work: Duration,
    ) -> bool {
        let deadline = self.env.now() + other_work.max(MAX_RECEIVE_TIME);
        for _ in 0..MAX_DATAGRAMS_PER_TURN {
            match self.sockets.try_recv(buffer) {
                Some(UdpEvent::Datagram { from, len }) => {
                    self.deliver(app, Input::Datagram { from, data: &buffer[..len] });
                }
                Some(UdpEvent::Unreachable { addr }) => self.deliver(app, Input::Unreachable { addr }),
                None => return false,
            }

            if self.env.now() >= deadline {
                break;
            }
        }
        true
    }

    /// Handles the frames that wait, within [`MAX_RECEIVE_TIME`]. `received` is a frame that the
    /// event loop has already taken from the queue.
    ///
    /// With only one frame in each turn, a busy node would answer requests too late, such as those
    /// to join, and their senders would repeat them.
    pub(super) fn receive_frames(&mut self, app: &mut impl EffectHandler, received: Option<StreamEvent>) {
        let Some(first) = received.or_else(|| self.frames.try_recv().ok()) else { return };
        let deadline = self.env.now() + MAX_RECEIVE_TIME;

        self.handle_frame(app, first);
        while self.env.now() < deadline
            && let Ok(frame) = self.frames.try_recv()
        {
            self.handle_frame(app, frame);
        }
    }

    fn handle_frame(&mut self, app: &mut impl EffectHandler, frame: StreamEvent) {
        match frame {
            StreamEvent::Request { data, reply } => {
                self.last_id += 1;
                // If the node outputs a `StreamReply` during `deliver`, the driver sends it here.
                self.stream_reply = Some(reply);
                self.deliver(app, Input::StreamRequest { conn: self.last_id, data: &data });
                // The node answers at once or never. Without an answer the connection is closed.
                self.stream_reply = None;
            }
            StreamEvent::Reply(data) => self.deliver(app, Input::StreamReply { data: &data }),
            StreamEvent::Failed { to, fault } => self.deliver(app, Input::StreamFailed { to, fault }),
        }
    }
}
