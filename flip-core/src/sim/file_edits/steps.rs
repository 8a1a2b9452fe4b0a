//! Draws and takes the steps of the admin.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::Admin;
use super::document::{Document, Key, address};
use super::loads::{ANSWER_TIMEOUT, daemon_options};
use crate::catalog::MergeScope;
use crate::interface::Input;
use crate::io::Command;
use crate::sim::fleet::Disk;
use crate::sim::fleet::files::{ITEMS, name_of};

/// No server is added to so many.
const MAX_SERVERS: usize = 6;
/// A healthy cluster has made all of its moves after so long.
const QUIET_PERIOD: Duration = Duration::from_secs(10);

impl Admin {
    pub(super) fn take_step(&mut self) {
        let at = self.any_server();
        match self.fleet.rng.random_range(0..40) {
            0..11 => {
                let changes = self.draw_file_changes(at);
                self.edit_file(at, &changes);
                self.load(at);
            }
            11..18 => self.type_command(at),
            18..22 => self.roll_out(&[at]),
            22 => self.roll_out(&Vec::from_iter(self.files.keys().copied())),
            23..26 => {
                self.has_fault = true;
                self.power_off(at);
            }
            26..28 if !self.fleet.machines[at].has_process() => self.boot(at),
            26..30 => {
                self.has_fault = true;
                let is_one_way = self.fleet.rng.random_bool(0.2);
                self.fleet.partition(|machine| machine == at, is_one_way);
            }
            30 => self.fleet.heal_network(),
            31 => self.rest(),
            _ => self.take_planned_step(),
        }

        // Without the wait, the next step is concurrent with this one.
        if self.fleet.rng.random_bool(0.7) {
            self.await_answers();
        }
        let pause = [0, 2, 40, 300, 1500][self.fleet.rng.random_range(0..5)];
        self.run(Duration::from_millis(pause));
    }

    /// Takes a step that an admin begins only with a healthy cluster.
    fn take_planned_step(&mut self) {
        self.rest();
        let at = self.any_server();
        match self.fleet.rng.random_range(0..10) {
            0..3 => self.reinstall(at),
            3..5 => self.revert(at),
            5 => self.sort_file(at),
            6 if !self.is_pair && self.files.len() < MAX_SERVERS => self.add_server(at),
            7 if self.files.len() > 3 => self.remove_server(at),
            8 => self.renumber(),
            _ => self.replace(),
        }
        self.rest();
    }

    pub(super) fn any_server(&mut self) -> usize {
        *self.files.keys().choose(&mut self.fleet.rng).expect("a cluster has servers")
    }

    /// Reloads or restarts a server.
    fn load(&mut self, at: usize) {
        if self.fleet.rng.random() {
            self.reload(at);
        } else {
            self.stop(at);
            self.boot(at);
        }
    }

    /// Draws a setting with a value that it has never had.
    fn draw_setting(&mut self) -> (Key, Option<u64>) {
        let server = self.any_server();
        let rng = &mut self.fleet.rng;
        let key = match rng.random_range(0..7) {
            0 => Key::Cluster(rng.random_range(0..2)),
            1..4 => Key::System(rng.random_range(0..2)),
            4..6 => Key::ItemSetting(rng.random_range(0..ITEMS.len() / 2)),
            _ => Key::Priority(server),
        };
        (key, Some(self.next_number()))
    }

    fn draw_file_changes(&mut self, at: usize) -> Vec<(Key, Option<u64>)> {
        let file = self.template.as_ref().unwrap_or(&self.files[&at]).clone();
        let mut changes: Vec<(Key, Option<u64>)> = Vec::new();
        for _ in 0..self.fleet.rng.random_range(1..=2) {
            let change = match self.fleet.rng.random_range(0..10) {
                0..2 => Some((Key::Item(self.next_number()), Some(1))),
                2 => self.draw_item_of_command(),
                3..5 => self.draw_removal(&file),
                _ => None,
            };
            let (key, value) = change.unwrap_or_else(|| self.draw_setting());

            let is_unlisted = matches!(key, Key::Priority(at) if file.get(Key::Server(at)).is_none());
            if !is_unlisted && changes.iter().all(|(earlier, _)| *earlier != key) {
                changes.push((key, value));
            }
        }
        changes
    }

    /// Draws an item that a command has added, and that no file has had.
    fn draw_item_of_command(&mut self) -> Option<(Key, Option<u64>)> {
        let is_new = |key: &Key| self.history.iter().all(|file| file.get(*key).is_none());
        let keys = self.judge.settled().0.keys().copied();
        let item =
            keys.filter(|key| matches!(key, Key::Item(_)) && is_new(key)).choose(&mut self.fleet.rng)?;
        Some((item, Some(1)))
    }

    /// Draws a key to delete from a file. If two files lose the same key, that is one change, so
    /// the admin cannot mean it twice.
    fn draw_removal(&mut self, file: &Document) -> Option<(Key, Option<u64>)> {
        let is_free = |key: &Key| match key {
            Key::Server(_) => false,
            Key::Priority(at) if !self.files.contains_key(at) => false,
            _ => self.template.is_some() || !self.removed_keys.contains(key),
        };
        let key = file.0.keys().copied().filter(is_free).choose(&mut self.fleet.rng)?;
        self.removed_keys.insert(key);
        Some((key, None))
    }

    fn type_command(&mut self, at: usize) {
        let items = self.judge.settled().0.keys().copied().filter(|key| matches!(key, Key::Item(_)));
        let item = items.choose(&mut self.fleet.rng);
        let (key, value) = match (self.fleet.rng.random_range(0..8), item) {
            (0..2, _) => (Key::Item(self.next_number()), Some(1)),
            (2, Some(item)) => (item, None),
            _ => self.draw_setting(),
        };
        self.command(at, key, value);
    }

    fn command(&mut self, at: usize, key: Key, value: Option<u64>) {
        let Some(edit) = key.edit(value).filter(|_| self.fleet.machines[at].node.is_some()) else { return };
        let request = self.next_number();
        self.fleet.note(Some(at), || format!("$ set {key:?} to {value:?} ({request})"));

        self.commanded_keys.insert(key);
        self.commands.insert(request, self.judge.begin(key, value));
        let command = Command::from_edits(vec![edit], false);
        self.fleet.feed(at, Input::Change { request, command, options: daemon_options(MergeScope::Changes) });
    }

    /// Brings the template to some servers at once. Without a template, they load their own files
    /// again.
    fn roll_out(&mut self, machines: &[usize]) {
        for at in machines.iter().copied() {
            if let Some(template) = self.template.clone() {
                self.put_file(at, template);
            }
            if machines.len() == 1 { self.load(at) } else { self.reload(at) }
        }
    }

    /// Gives a server an empty disk, and the file from a backup or the next one of the template.
    fn reinstall(&mut self, at: usize) {
        let own_address = |file: &Document| file.get(Key::Server(at));
        let fitting = self.backups.iter().filter(|file| own_address(file) == own_address(&self.files[&at]));
        let Some(backup) = fitting.choose(&mut self.fleet.rng).cloned() else { return };

        self.fleet.note(Some(at), || "== is reinstalled".into());
        self.stop(at);
        self.fleet.machines[at].disk = Disk::EMPTY;
        self.loaded.remove(&at);

        let is_backup = self.template.is_none() || self.fleet.rng.random_bool(0.6);
        if is_backup {
            self.put_file(at, backup);
        } else {
            let change = self.draw_setting();
            self.edit_file(at, &[change]);
        }
        self.boot(at);
        self.may_refuse_template = false;
        if let Some(load) = self.loads.get_mut(&at) {
            load.is_backup = is_backup;
        }
    }

    /// Gives the template the settings and items of an earlier file.
    fn revert(&mut self, at: usize) {
        let Some(template) = &self.template else { return };
        let Some(earlier) = self.backups.choose(&mut self.fleet.rng) else { return };

        let keys = template.0.keys().chain(earlier.0.keys()).copied();
        let mut changes: Vec<_> = keys.map(|key| (key, earlier.get(key))).collect();
        changes.retain(|(key, value)| {
            !matches!(key, Key::Server(_) | Key::Priority(_)) && template.get(*key) != *value
        });
        changes.sort_unstable();
        changes.dedup();

        self.edit_file(at, &changes);
        // After a complete rollout, it must work at the first try.
        self.may_refuse_template = false;
        self.load(at);
    }

    fn sort_file(&mut self, at: usize) {
        // Hooks for the last change, or a failback, may be due yet.
        self.run(QUIET_PERIOD);
        let moves = self.moves;
        self.put_file(at, self.files[&at].clone());
        self.reload(at);
        self.await_answers();

        self.run(Duration::from_secs(1));
        if self.moves != moves {
            self.fail("another order in the file has moved an item".into());
        }
    }

    fn add_server(&mut self, via: usize) {
        let at = self.fleet.machines.len();
        let subnet = self.files[&via].get(Key::Server(via)).unwrap_or_default();
        self.fleet.add_machine(name_of(at), address(at, subnet), String::new());

        let change = [(Key::Server(at), Some(subnet))];
        if self.template.is_some() && self.fleet.rng.random() {
            // The play runs on the new server alone.
            self.edit_file(at, &change);
        } else {
            self.edit_file(via, &change);
            self.load(via);
            self.run_until(ANSWER_TIMEOUT, |admin| admin.loads.is_empty());
            self.put_file(at, self.files[&via].clone());
        }

        self.boot(at);
        // The copy of a file that was edited by hand lacks the changes in the other files.
        if let Some(load) = self.loads.get_mut(&at) {
            load.is_backup = self.template.is_none();
        }
    }

    fn remove_server(&mut self, at: usize) {
        self.files.remove(&at);
        self.loaded.remove(&at);
        if self.fleet.rng.random() {
            self.power_off(at);
        }

        let via = self.any_server();
        let is_listed = self.template.as_ref().unwrap_or(&self.files[&via]).get(Key::Server(at)).is_some();
        // In a file that was edited by hand, the removal may lead back to an earlier file.
        if is_listed && self.template.is_some() && self.fleet.rng.random() {
            self.edit_file(via, &[(Key::Server(at), None), (Key::Priority(at), None)]);
            self.reload(via);
        } else {
            self.command(via, Key::Server(at), None);
            let priority = self.judge.begin(Key::Priority(at), None);
            self.judge.confirm(priority);
        }

        self.await_answers();
        self.run_until(ANSWER_TIMEOUT, |admin| admin.fleet.machines[at].node.is_none());
        self.power_off(at);
    }

    /// Moves all servers to another subnet at once.
    fn renumber(&mut self) {
        let Some(template) = &self.template else { return };
        let machines: Vec<_> = self.files.keys().copied().collect();
        let subnet = template.get(Key::Server(machines[0])).unwrap_or_default() + 1;

        for at in &machines {
            self.stop(*at);
            self.fleet.machines[*at].addr = address(*at, subnet);
        }
        let changes: Vec<_> = machines.iter().map(|at| (Key::Server(*at), Some(subnet))).collect();
        self.edit_file(machines[0], &changes);

        for at in &machines {
            self.put_file(*at, self.files[&machines[0]].clone());
            self.boot(*at);
        }
    }
}
