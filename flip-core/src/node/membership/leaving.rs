//! The goodbyes of this node and of other servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::Peer;
use crate::base::limits;
use crate::base::time::Time;
use crate::io::Output;
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::membership::Membership;
use crate::wire::message::{Leave, Message};

/// The departure of this node, which was asked to leave or has to.
#[derive(Debug, Default, Hash)]
pub(crate) struct Leaving {
    /// When it began.
    pub(crate) since: Time,
    /// Members that have not acknowledged the goodbye; none until the items are released.
    pub(crate) waiting: Option<BTreeSet<usize>>,
    pub(crate) tries: u32,
    /// True while the edit that removes this server waits for its majority. After the goodbye, the
    /// others would not acknowledge it any more.
    pub(crate) awaits_edit: bool,
    /// The address of another daemon with this id. If there is one, this node says no goodbye.
    pub(crate) refused: Option<SocketAddr>,
    pub(crate) done: bool,
}

impl Membership {
    /// Takes in the goodbye of a server.
    pub(crate) fn accept_leave(&mut self, cx: &mut Ctx, server: usize, generation: u64) {
        if server == cx.config.me || !self.view.left(server, generation, cx.now) {
            return;
        }
        self.swim.declare_down(Peer { id: cx.config.servers[server].short, generation }, cx.now);
        self.drop_case(cx, server);
        self.pings.gone(server);
        cx.history.compared(cx.config.servers[server].short, false, cx.now);
        cx.event(Event::MemberLeft { server, generation });
        cx.news.place = true;
    }

    /// Notes that a server has acknowledged this node's goodbye.
    pub(crate) fn on_leave_ack(&mut self, cx: &mut Ctx, server: usize, leave: Leave) {
        if leave.generation == cx.generation
            && let Some(waiting) = self.leaving.as_mut().and_then(|leaving| leaving.waiting.as_mut())
        {
            waiting.remove(&server);
            if waiting.is_empty() {
                self.repeat_goodbye(cx);
            }
        }
    }

    /// Says goodbye to all members that are up, after the items were released. If another daemon
    /// has this id, this node reports that and says no goodbye.
    pub(crate) fn begin_goodbye(&mut self, cx: &mut Ctx) {
        let up: BTreeSet<_> = self.up_others(cx).into_iter().collect();
        if let Some(leaving) = &mut self.leaving
            && let Some(other) = leaving.refused
        {
            if !std::mem::replace(&mut leaving.done, true) {
                cx.outputs.push_back(Output::Refused { other });
            }
        } else if let Some(leaving) = &mut self.leaving
            && leaving.waiting.is_none()
            && !leaving.awaits_edit
        {
            leaving.waiting = Some(up);
            self.repeat_goodbye(cx);
        }
    }

    /// Sends the goodbye to all members that have not acknowledged it. Ends if there are none, or
    /// after enough tries.
    pub(crate) fn repeat_goodbye(&mut self, cx: &mut Ctx) {
        let gone: BTreeSet<_> = cx.others().filter(|server| self.is_gone(*server)).collect();
        let generation = cx.generation;
        let Some(leaving) = &mut self.leaving else { return };
        let Some(waiting) = &mut leaving.waiting else { return };
        waiting.retain(|server| !gone.contains(server));
        if leaving.done {
            return;
        }
        if waiting.is_empty() || leaving.tries > limits::REPEATS {
            if !waiting.is_empty() {
                reached!("leave: gave up waiting for somebody");
            }
            leaving.done = true;
            cx.outputs.push_back(Output::Left);
            return;
        }
        leaving.tries += 1;
        let pause = Duration::from_millis(10) * leaving.tries;
        let (tries, waiting) = (leaving.tries, waiting.clone());
        for server in &waiting {
            cx.send(*server, &Message::Leave(Leave { generation }));
        }
        if tries % 4 == 3 {
            self.report_release(cx, &waiting);
        }
        cx.timers.set(Timer::Leave, cx.now + pause);
    }
}
