//! Records whether commands of `flip run` have run since the machine booted. Such a command runs
//! only while this server holds the lease of its item. If the daemon crashes, the command may
//! outlive it for the rest of that lease, so the next daemon must not release the lease early.

use std::io;

use super::{Context, StateDir};
use crate::os::boot_id;

/// Holds the id of the boot in which commands ran.
const FILE_NAME: &str = "commands";

impl StateDir {
    /// Notes that commands run. Nothing is written durably: if the machine crashes, so do the
    /// commands.
    pub fn record_commands_running(&self) -> io::Result<()> {
        let path = self.dir.join(FILE_NAME);
        let boot = boot_id().with_context(|| "cannot read the boot id".to_owned())?;
        std::fs::write(&path, boot)
            .with_context(|| format!("cannot record running commands in {}", path.display()))
    }

    /// Returns whether commands from before the restart may still run.
    pub fn commands_may_be_running(&self) -> bool {
        let Ok(stored_boot) = std::fs::read(self.dir.join(FILE_NAME)) else { return false };

        match boot_id() {
            Ok(boot) => boot.as_bytes() == stored_boot,
            // Without the id, nothing shows that the machine has booted since.
            Err(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_do_not_outlive_the_machine() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert!(!state.commands_may_be_running());
        state.record_commands_running().unwrap();
        assert!(state.commands_may_be_running());
        std::fs::write(dir.path().join(FILE_NAME), "another start\n").unwrap();
        assert!(!state.commands_may_be_running());
    }
}
