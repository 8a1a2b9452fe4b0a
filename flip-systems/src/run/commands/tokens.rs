//! Chooses the fencing token that the commands and hooks of a lease get. All get the same.
//!
//! That is the node's, with one exception. A command may outlive a crash of the daemon, and cannot
//! change its environment. If the next daemon's lease begins before the command's ends, no other
//! server has held the item in between, so the lease keeps the command's token. If the node's token
//! was handed out first, it counts, and `flip run` stops the command.

use flip_core::id::ItemId;

use super::{CommandHandle, CommandRegistry};

/// The fencing token of the first lease of an item that had a user since the daemon started.
#[derive(Clone, Copy, Debug)]
pub(super) struct InitialToken {
    /// The token that the node has for that lease.
    of_node: u64,
    /// The token that its users get.
    issued: u64,
}

impl CommandRegistry {
    /// Returns the token for a user of the lease for which the node has `of_node`. `running` is the
    /// token of a command whose own lease has not ended.
    pub(crate) fn issue_token(&self, item: ItemId, of_node: u64, running: Option<u64>) -> u64 {
        let mut table = self.lock();
        let candidate = InitialToken { of_node, issued: running.unwrap_or(of_node) };
        let initial = *table.tokens.entry(item).or_insert(candidate);

        // Only this daemon's first lease can follow the command's without a gap.
        if initial.of_node == of_node { initial.issued.min(of_node) } else { of_node }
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
