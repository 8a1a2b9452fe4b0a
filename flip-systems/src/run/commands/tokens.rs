//! Chooses the fencing token for the commands and hooks that run under a lease. All commands and
//! hooks of one lease get the same token.
//!
//! Normally they get the token that the node has for the lease. There is one exception. A command
//! may outlive a crash of the daemon, and the token in its environment cannot be changed. If the
//! restarted daemon gets a lease before the command's lease ends, no other server has held the item
//! in between, so the new lease keeps the command's token.
//!
//! The first request for a token decides. For example, with token 5 in the surviving command and
//! token 9 in the node:
//!
//! - If the command reconnects first, every user of the lease gets 5.
//! - If a hook or a new command asks first, every user gets 9, and `flip run` stops the command
//!   that has 5.

use flip_core::id::ItemId;

use super::{CommandHandle, CommandRegistry};

/// The tokens of an item's first lease for which a command or a hook has asked since the daemon
/// started.
#[derive(Clone, Copy, Debug)]
pub(super) struct InitialTokens {
    /// The token that the node has for that lease.
    node_token: u64,
    /// The token that the commands and hooks of that lease get.
    issued: u64,
}

impl CommandRegistry {
    /// Returns the token to give to a command or a hook. `node_token` is the node's token for the
    /// current lease. `running_token` is the token of a command that is already running, under a
    /// lease that has not ended.
    pub(crate) fn issue_token(&self, item: ItemId, node_token: u64, running_token: Option<u64>) -> u64 {
        let mut table = self.lock();
        let candidate = InitialTokens { node_token, issued: running_token.unwrap_or(node_token) };
        let initial = *table.tokens.entry(item).or_insert(candidate);

        // Only this daemon's first lease can follow the command's lease without a gap, so any later
        // lease uses the node's token. `min` keeps a command from claiming a token above the
        // node's.
        if initial.node_token == node_token { initial.issued.min(node_token) } else { node_token }
    }
}

impl CommandHandle {
    /// Returns the fencing token that belongs to the status that was returned last. `running` is
    /// the token of a command that runs already, under a lease that has not ended. If the result
    /// differs from that, the command must stop.
    #[must_use]
    pub fn fencing_token(&self, running: Option<u64>) -> Option<u64> {
        Some(self.commands.issue_token(self.item, self.token?, running))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_keeps_the_token_of_a_surviving_command_unless_its_own_is_in_use() {
        let (commands, [x, y]) = (CommandRegistry::default(), [ItemId(1), ItemId(2)]);
        assert_eq!(commands.issue_token(x, 9, Some(5)), 5);
        assert_eq!(commands.issue_token(x, 9, None), 5, "a later command of the same lease");
        assert_eq!(commands.issue_token(x, 12, Some(5)), 12, "the next lease");
        assert_eq!(commands.issue_token(y, 9, None), 9);
        assert_eq!(commands.issue_token(y, 9, Some(5)), 9, "a receiver may have seen 9");
    }
}
