//! `flip top` on a real terminal of 80 columns and 24 lines, provided by tmux.

use std::process::Command;

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::local::Local;
use flip_tests::until::until;
use serde_json::Map;

use crate::support::run::{Outcome, Run};
use crate::support::{self, TIMEOUT, started};

/// A terminal with a tmux server of its own. Both end when this is dropped.
struct Terminal {
    socket: String,
}

impl Terminal {
    fn start(local: &Local, command: &str) -> Self {
        let terminal = Self { socket: local.state_dir().join("tmux").display().to_string() };
        let size = ["-x", "80", "-y", "24"];
        terminal.tmux(&[&["-f", "/dev/null", "new-session", "-d"], &size[..], &[command]].concat()).ok();
        terminal
    }

    fn tmux(&self, words: &[&str]) -> Outcome {
        Command::new("tmux").args(["-S", &self.socket]).args(words).env_remove("TMUX").run()
    }

    fn keys(&self, keys: &[&str]) {
        self.tmux(&[&["send-keys"], keys].concat()).ok();
    }

    fn shows(&self) -> String {
        self.tmux(&["capture-pane", "-p"]).stdout
    }

    fn until(&self, what: &str, words: &[&str]) {
        until(
            what,
            TIMEOUT,
            || self.shows(),
            || {
                let shown = self.shows();
                words.iter().all(|word| shown.contains(word))
            },
        );
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        drop(self.tmux(&["kill-server"]));
    }
}

#[test]
#[ignore = "interop"]
fn the_cluster_is_seen_and_steered_on_a_terminal() {
    let flip = support::flip();
    let mut local = started(3, 0, &["web", "mail", "db"], Map::new());
    let ready = |status: &Status| status.healthy() && status.catalog.as_ref().is_some_and(|c| c.complete);
    (0..3).for_each(|n| drop(local.watch(n).unwrap().until(TIMEOUT, ready).unwrap()));
    let command = format!("{} top --state-dir {} --id a", flip.display(), local.state_dir().display());
    let terminal = Terminal::start(&local, &command);
    terminal
        .until("all parts", &["healthy", "MEMBER", "ITEM", "web", "mail", "db", "EVENTS", "? keys", " ms"]);
    assert_eq!(terminal.shows().lines().count(), 24);

    // Selects the second item, which is on the second server.
    terminal.keys(&["Tab", "Down", "w"]);
    terminal.until("the reasons", &["why mail", "b holds it", "Home"]);
    terminal.keys(&["Escape"]);
    terminal.until("the list again", &["SYSTEM", "? keys"]);

    // Moves the item to the first server that does not hold it, and then back.
    for (key, to) in [(&["m", "Enter"][..], "a"), (&["m", "Enter"], "b")] {
        terminal.keys(&key[..1]);
        terminal.until("the choice", &["mail"]);
        terminal.keys(&key[1..]);
        terminal.until("what the daemon says", &[&format!("mail moves to {to}")]);
        let there = |line: &str| {
            let words: Vec<_> = line.split_whitespace().take(4).collect();
            words == ["items", "mail", to, "active"]
        };
        until(&format!("mail on {to}"), TIMEOUT, || terminal.shows(), || terminal.shows().lines().any(there));
        let holds = |status: &Status| matches!(&status.items[1].holders[..], [one] if one.server == to && one.state == ItemState::Active);
        local.watch(0).unwrap().until(TIMEOUT, holds).unwrap();
    }

    // Selects the third server.
    terminal.keys(&["Tab", "Tab", "Down", "Down", "d"]);
    terminal.until("the question", &["Move the 1 items of c"]);
    terminal.keys(&["y"]);
    terminal.until("a drained server", &["drained"]);
    let moved = |status: &Status| status.items[2].holders.iter().any(|h| h.server != "c");
    local.watch(0).unwrap().until(TIMEOUT, moved).unwrap();
    terminal.keys(&["d"]);
    terminal.until("all well again", &["healthy"]);

    local.kill(1).unwrap();
    terminal.until("the death", &["down", "member is down server=b"]);
    terminal.keys(&["q"]);
    until("its end", TIMEOUT, || terminal.shows(), || !terminal.tmux(&["list-sessions"]).is_ok());
}
