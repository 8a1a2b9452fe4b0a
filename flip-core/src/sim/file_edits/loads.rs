//! Brings files to the servers, and finds out when their changes count.

use std::time::Duration;

use rand::seq::SliceRandom;

use super::Admin;
use super::document::{Document, Key};
use super::judge::WriteId;
use crate::catalog::{FileLayer, MergeScope, UNKNOWN_ORDER};
use crate::interface::{ChangeMode, ChangeOptions, CommandFailure, FailureKind, Input};
use crate::io::Command;
use crate::sim::fleet::files::name_of;

/// How long the admin waits for an answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);

/// A change of one key in the template, or in the file of one machine.
pub(super) struct FileWrite {
    id: WriteId,
    key: Key,
    value: Option<u64>,
    /// None for the template.
    machine: Option<usize>,
    /// True if no file has had this value before. Otherwise only some servers see a change in it.
    is_unique: bool,
    /// True if it takes back a change that no server is known to have loaded.
    is_undo: bool,
    /// How many loads have had it.
    load_count: usize,
}

/// A reload or a start that has not ended.
pub(super) struct Load {
    /// None for a start.
    request: Option<u64>,
    file: Document,
    layer: FileLayer,
    /// The changes that count once it has succeeded.
    writes: Vec<WriteId>,
    /// Those that no other load has had, so that a majority has them when this one is answered.
    own_writes: Vec<WriteId>,
    /// True if the cluster has merged the file before, so that flip may take it for an old copy.
    pub(super) is_backup: bool,
    /// The start that had not merged its file when this reload began. It goes on if the reload
    /// fails.
    pending_start: Option<Box<Self>>,
}

/// Returns the options with which the daemon makes an operator's change.
pub(super) fn daemon_options(scope: MergeScope) -> ChangeOptions {
    ChangeOptions { mode: ChangeMode::ApplyAndVerify, scope, ..ChangeOptions::default() }
}

impl Admin {
    pub(super) fn put_file(&mut self, at: usize, file: Document) {
        self.fleet.machines[at].file = file.render(at, self.is_pair, &mut self.fleet.rng);
        self.files.insert(at, file);
    }

    /// Changes the template and puts it on a machine, or else changes that machine's file.
    pub(super) fn edit_file(&mut self, at: usize, changes: &[(Key, Option<u64>)]) {
        self.fleet.note(Some(at), || format!("$ edit {changes:?}"));
        let machine = self.template.is_none().then_some(at);
        let mut file = self.template.clone().unwrap_or_else(|| self.files[&at].clone());

        for (key, value) in changes.iter().copied() {
            let mut is_undo = false;
            for earlier in self.file_writes.iter().filter(|it| it.key == key && it.machine == machine) {
                is_undo |= self.judge.is_open(earlier.id);
                if machine.is_none() {
                    self.judge.withdraw(earlier.id);
                }
            }

            let is_unique = self.history.iter().all(|earlier| earlier.get(key) != value);
            let id = self.judge.begin(key, value);
            let is_undo = is_undo && !is_unique;
            self.file_writes.push(FileWrite { id, key, value, machine, is_unique, is_undo, load_count: 0 });
            file.set(key, value);
        }

        self.may_refuse_template |= !self.history.insert(file.clone());
        self.may_refuse_template |= self.loads.values().any(|load| load.file != file);
        if let Some(template) = &mut self.template {
            template.clone_from(&file);
        }
        self.put_file(at, file);
    }

    pub(super) fn reload(&mut self, at: usize) {
        if self.fleet.machines[at].node.is_none()
            || self.loads.get(&at).is_some_and(|it| it.request.is_some())
        {
            return;
        }

        let request = self.next_number();
        self.fleet.note(Some(at), || format!("$ flip reload ({request})"));
        self.begin_load(at, Some(request));
        let options = daemon_options(MergeScope::Changes);
        self.fleet.feed(at, Input::Change { request, command: self.file_command(at), options });

        // The reload of another file cancels the merge of the start.
        let catalog = self.fleet.machines[at].node.as_ref().and_then(|node| node.catalog());
        if catalog.is_some_and(|catalog| catalog.own_files.unmerged.is_none())
            && let Some(load) = self.loads.get_mut(&at)
        {
            load.pending_start = None;
        }
    }

    pub(super) fn file_command(&self, at: usize) -> Command {
        Command::File { text: self.fleet.machines[at].file.clone(), scripts: Vec::new() }
    }

    pub(super) fn stop(&mut self, at: usize) {
        self.fleet.feed(at, Input::Leave);
        self.run_until(ANSWER_TIMEOUT, |admin| admin.fleet.machines[at].node.is_none());
        self.power_off(at);
    }

    pub(super) fn power_off(&mut self, at: usize) {
        if let Some(file) = self.fleet.machines[at].unsaved_loaded_file() {
            self.forgotten_loads.insert(at, file);
        }
        self.fleet.power_off(at);
        self.loads.remove(&at);
    }

    pub(super) fn boot(&mut self, at: usize) {
        self.begin_load(at, None);
        self.fleet.start(at);
    }

    fn begin_load(&mut self, at: usize, request: Option<u64>) {
        let file = self.files[&at].clone();
        let before = self.loaded.remove(&at);
        let is_outdated = self.template.as_ref().is_some_and(|template| *template != file);
        self.may_refuse_template |= is_outdated && before.as_ref() != Some(&file);

        let (mut writes, mut own_writes) = (Vec::new(), Vec::new());
        for write in &mut self.file_writes {
            if write.machine.is_some_and(|machine| machine != at) || file.get(write.key) != write.value {
                continue;
            }

            write.load_count += 1;
            let is_change_here = before.as_ref().is_some_and(|before| before.get(write.key) != write.value);
            if write.is_unique || is_change_here && !write.is_undo && !is_outdated {
                writes.push(write.id);
                own_writes.extend((write.load_count == 1).then_some(write.id));
            }
        }

        let pending_start = self.loads.remove(&at).filter(|load| load.request.is_none()).map(Box::new);
        let layer = self.fleet.machines[at].file_layer();
        let is_backup = self.forgotten_loads.get(&at).is_some_and(|merged| merged.text == layer.text);
        let load = Load { request, file, layer, writes, own_writes, is_backup, pending_start };
        self.loads.insert(at, load);
    }

    pub(super) fn on_reload_answer(
        &mut self,
        at: usize,
        request: u64,
        result: Result<String, CommandFailure>,
    ) {
        if self.loads.get(&at).is_none_or(|load| load.request != Some(request)) {
            return;
        }
        let Some(load) = self.loads.remove(&at) else { return };

        match result {
            Ok(_) => {
                // Another load may have made the same change meanwhile, which this one has only
                // pulled.
                let is_sole =
                    |id: &WriteId| self.file_writes.iter().any(|it| it.id == *id && it.load_count == 1);
                let is_spread = !self.has_fault && self.has_one_catalog();
                let sole: Vec<_> = load.own_writes.iter().copied().filter(is_sole).collect();
                for write in if is_spread { &load.writes } else { &sole } {
                    self.judge.confirm(*write);
                }
                self.loaded.insert(at, load.file);
            }
            Err(failure) if failure.kind == FailureKind::Refused && self.has_loaded(at, &load) => {
                self.on_old_copy(at, &load);
            }
            Err(failure) if failure.kind == FailureKind::Refused && !self.has_fault => {
                self.fail(format!("{} has refused a reload without a cause: {failure}", name_of(at)));
            }
            Err(_) => self.loads.extend(load.pending_start.map(|start| (at, *start))),
        }
    }

    /// Returns whether a server has loaded the file of a load. Its disk may have a later one by
    /// now.
    fn has_loaded(&self, at: usize, load: &Load) -> bool {
        let catalog = self.fleet.machines[at].node.as_ref().and_then(|node| node.catalog());
        catalog.is_some_and(|catalog| catalog.has_loaded(&load.layer))
    }

    pub(super) fn on_start_refusal(&mut self, at: usize) {
        let catalog = self.fleet.machines[at].node.as_ref().and_then(|node| node.catalog());
        let is_final = catalog.is_some_and(|catalog| catalog.own_files.unmerged.is_none());
        if !is_final {
            return;
        }
        let Some(load) = self.loads.get_mut(&at) else { return };

        let start = match load.request {
            Some(_) => load.pending_start.take().map(|start| *start),
            None => self.loads.remove(&at),
        };
        if let Some(start) = start {
            self.on_old_copy(at, &start);
        }
    }

    /// Handles a file that flip has called an old copy. The admin believes that only if it can be
    /// one.
    fn on_old_copy(&mut self, at: usize, load: &Load) {
        if load.is_backup {
            return;
        }
        if !self.may_refuse_template {
            self.fail(format!("{} has taken a new file for an old copy", name_of(at)));
        }
        self.needs_replace = self.template.is_some();

        // These stay open for good: the next load will not see them as changes.
        self.file_writes.retain(|write| write.machine != Some(at));
    }

    /// Returns a server whose status says that the file of its start may be older than a command.
    pub(super) fn contested_start(&self) -> Option<usize> {
        self.files.keys().copied().find(|at| {
            let catalog = self.fleet.machines[*at].node.as_ref().and_then(|node| node.catalog());
            let rejection = catalog.and_then(|catalog| catalog.file_rejection.as_ref());
            rejection.is_some_and(|why| why.contains(UNKNOWN_ORDER))
        })
    }

    /// Does what that status says: installs the template if there is one, and reloads. The admin
    /// believes the status only if a command has set a key that the file has changed.
    pub(super) fn settle_contested_start(&mut self, at: usize) {
        let is_commanded = |write: &FileWrite| self.commanded_keys.contains(&write.key);
        if !self.file_writes.iter().any(is_commanded) {
            self.fail(format!("{} has refused its file for a command that nobody typed", name_of(at)));
        }

        if let Some(template) = self.template.clone() {
            self.put_file(at, template);
        }
        self.reload(at);
        self.run_until(ANSWER_TIMEOUT, |admin| admin.loads.get(&at).is_none_or(|it| it.request.is_none()));
    }

    /// Ends the starts whose file is merged and has reached all servers.
    pub(super) fn poll_starts(&mut self) {
        if self.loads.is_empty() || self.has_fault || !self.has_one_catalog() {
            return;
        }

        for (at, load) in std::mem::take(&mut self.loads) {
            let catalog = self.fleet.machines[at].node.as_ref().and_then(|node| node.catalog());
            let is_merged = catalog.is_some_and(|catalog| catalog.own_files.unmerged.is_none());
            if load.request.is_some() || !is_merged {
                self.loads.insert(at, load);
                continue;
            }

            for write in load.writes {
                self.judge.confirm(write);
            }
            self.loaded.insert(at, load.file);
        }
    }

    pub(super) fn await_answers(&mut self) {
        let is_answered = |admin: &Self| {
            let is_waiting = |load: &Load| load.request.is_some() || !admin.has_fault;
            admin.commands.is_empty() && !admin.loads.values().any(is_waiting)
        };
        if !self.run_until(ANSWER_TIMEOUT, is_answered) {
            self.commands.clear();
        }
    }

    /// Makes each server load its file, which is the template if there is one.
    pub(super) fn complete_loads(&mut self) {
        self.await_answers();
        let mut machines: Vec<_> = self.files.keys().copied().collect();
        machines.shuffle(&mut self.fleet.rng);

        for at in machines {
            if let Some(template) = self.template.clone().filter(|template| *template != self.files[&at]) {
                self.put_file(at, template);
            }
            if self.loaded.get(&at) != Some(&self.files[&at]) {
                self.reload(at);
                self.await_answers();
            }
        }

        // A change of the template has now reached every server that sees it as one.
        let is_delivered = |write: &&FileWrite| {
            !write.is_undo
                && self.template.as_ref().is_some_and(|template| template.get(write.key) == write.value)
        };
        for write in self.file_writes.iter().filter(is_delivered) {
            self.judge.confirm(write.id);
        }
        if std::mem::take(&mut self.needs_replace) {
            self.outcome.refusals += 1;
            self.replace();
        }
        self.backups.extend(self.loaded.values().cloned());
    }

    /// Makes the running config equal to the template, which first loses the servers that are gone.
    pub(super) fn replace(&mut self) {
        let (Some(template), Some(&at)) = (&mut self.template, self.files.keys().next()) else { return };
        template.0.retain(|key, _| match key {
            Key::Server(server) | Key::Priority(server) => self.files.contains_key(server),
            _ => true,
        });
        let template = template.clone();
        self.history.insert(template.clone());
        self.put_file(at, template.clone());

        let request = self.next_number();
        self.fleet.note(Some(at), || format!("$ flip reload --replace ({request})"));
        self.begin_load(at, Some(request));
        let options = daemon_options(MergeScope::Everything);
        self.fleet.feed(at, Input::Change { request, command: self.file_command(at), options });
        self.await_answers();

        self.file_writes.clear();
        self.judge.reset(template);
        self.complete_loads();
    }
}
