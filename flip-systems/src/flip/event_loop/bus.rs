//! Passes the output of the bus to the node, which does the sending for it.
//!
//! Systems identify servers and items by *numbers* that survive a change of the config, whereas the
//! node uses *positions* in the current config. So each output is translated here, and is dropped
//! if its server or item has left the config.

use flip_core::Input;
use flip_core::Node;
use flip_core::internal::view::Liveness;
use flip_runtime::driver::{Driver, MAX_DATAGRAMS_PER_TURN};

use super::EventLoop;
use crate::system::bus::{BusMessage, TakeoverCheckResult};

/// At most one entry from each of the two queues of the bus.
pub struct BusOutput {
    /// A message of a system here to the systems of other servers.
    message: Option<BusMessage>,
    /// Another server's finding of which host answers for an item that this server has taken over.
    takeover_check: Option<TakeoverCheckResult>,
}

impl BusOutput {
    pub(super) const fn of_message(message: BusMessage) -> Self {
        Self { message: Some(message), takeover_check: None }
    }

    pub(super) const fn of_takeover_check(check: TakeoverCheckResult) -> Self {
        Self { message: None, takeover_check: Some(check) }
    }
}

impl EventLoop {
    /// Passes `first` to the node, and then the queued output, up to a limit. Many addresses may be
    /// reported at once, and each turn of the loop has a cost.
    pub(super) fn forward_bus_output(&mut self, driver: &mut Driver, first: BusOutput) {
        self.deliver_bus_output(driver, first);
        for _ in 1..MAX_DATAGRAMS_PER_TURN {
            let Some(output) = self.take_bus_output() else { break };
            self.deliver_bus_output(driver, output);
        }
    }

    /// Passes the queued output to the node now, instead of in a later turn.
    pub(super) fn flush_bus(&mut self, driver: &mut Driver) {
        if let Some(output) = self.take_bus_output() {
            self.forward_bus_output(driver, output);
        }
    }

    fn take_bus_output(&self) -> Option<BusOutput> {
        // `waiting` removes the next entry from each queue, and does not block.
        match self.systems.waiting() {
            (None, None) => None,
            (message, takeover_check) => Some(BusOutput { message, takeover_check }),
        }
    }

    fn deliver_bus_output(&mut self, driver: &mut Driver, output: BusOutput) {
        if let Some(message) = output.message {
            self.send_bus_message(driver, message);
        }
        if let Some(check) = output.takeover_check {
            self.deliver_takeover_check(driver, check);
        }
    }

    fn send_bus_message(&mut self, driver: &mut Driver, message: BusMessage) {
        // A message without a recipient is for all other servers.
        let to = match message.to {
            Some(number) => {
                // A server that has left the config gets no message.
                let Some(position) = self.systems.position_of(number) else { return };
                Some(position)
            }
            None => None,
        };
        driver.enqueue([Input::SendMessage { to, topic: message.topic, data: message.data }]);
    }

    fn deliver_takeover_check(&mut self, driver: &mut Driver, check: TakeoverCheckResult) {
        let Some(item) = self.systems.locate(check.item) else { return };
        let Some(by) = self.systems.position_of(check.by) else { return };
        driver.enqueue([Input::Confirmed { item, by, answered: check.answered }]);
    }

    /// Passes the list of servers that are up to the systems.
    pub(super) fn sync_members(&self, node: &Node) {
        let up = node.view().iter().enumerate().filter(|(_, record)| record.life == Liveness::Up);
        let others = up.map(|(server, _)| server).filter(|server| *server != self.config.me);
        self.systems.set_members(others.collect());
    }
}
