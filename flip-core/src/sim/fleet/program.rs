//! A program that embeds the library. It joins, declares a singleton and a spread system, and
//! serves their items. This is the counterpart of the agent in flip-cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::files::{LEADER, SYSTEM};
use super::handlers::HandlerBehavior;
use super::startup::read_file;
use super::{Exit, Fleet, Machine, RunEvent};
use crate::base::time::Time;
use crate::config::System;
use crate::embedded::{Declaration, DeclarationKind, DeclaringMember, EditScope, MemberOptions, item_owner};
use crate::interface::{CommandFailure, FailureKind, Input, ProgramSystems, SystemFault, SystemRole};
use crate::io::Command;
use crate::node::Node;
use crate::rules::member_fact::{MEMBER_FACT, format_warm_up};

/// The id of a program's own requests. It has one at a time.
pub(super) const DECLARATION_REQUEST: u64 = 1 << 32;
pub(super) const WARM_UP_REQUEST: u64 = DECLARATION_REQUEST + 1;

pub(in crate::sim) struct Program {
    pub(in crate::sim) role: Role,
    pub(in crate::sim) version: usize,
    pub(in crate::sim) behavior: HandlerBehavior,
    /// The `alive` hooks whose handlers are warming up.
    pub(super) warming_up: BTreeSet<u64>,
    pub(super) systems: Vec<ProgramSystem>,
    /// How many of the systems this process has declared.
    declared: usize,
    pub(super) options: MemberOptions,
    /// True if it starts from an operator's file, and so also serves addresses and scripts.
    pub(super) has_file: bool,
    /// Which entries the next declaration writes.
    scope: EditScope,
    /// The scope after the present attempt, if that gets no answer in time.
    scope_to_repeat: EditScope,
    /// When the next declaration gives up, once it has begun.
    deadline: Option<Time>,
    /// By item, the member that `owner` returns.
    owners: BTreeMap<String, String>,
    /// The node's revision of facts when the owners were published; none if an event has happened
    /// since.
    published_revision: Option<u64>,
}

/// The part that a program plays in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Role {
    Worker,
    Observer,
    /// An observer with `votes(false)`.
    Abstainer,
}

pub(super) struct ProgramSystem {
    name: String,
    kind: DeclarationKind,
    items: Vec<String>,
    replaces: Option<String>,
    is_replicated: bool,
}

impl Program {
    /// Returns a program whose singleton has this `version`. Each one replaces the one before.
    pub(in crate::sim) fn new(
        role: Role,
        version: usize,
        shards: &[String],
        recover_after: Option<Duration>,
    ) -> Self {
        let singleton =
            |version: usize| if version == 0 { LEADER.to_owned() } else { format!("{LEADER}{version}") };
        let mut systems = vec![
            ProgramSystem {
                name: singleton(version),
                kind: DeclarationKind::Singleton,
                items: vec![LEADER.into()],
                replaces: version.checked_sub(1).map(singleton),
                is_replicated: false,
            },
            ProgramSystem {
                name: SYSTEM.into(),
                kind: DeclarationKind::Spread,
                items: shards.to_vec(),
                replaces: None,
                is_replicated: false,
            },
        ];
        systems.retain(|_| role == Role::Worker);

        Self {
            role,
            version,
            behavior: HandlerBehavior::default(),
            warming_up: BTreeSet::new(),
            systems,
            declared: 0,
            options: MemberOptions {
                recover_after,
                abstains: role == Role::Abstainer,
                ..MemberOptions::default()
            },
            has_file: false,
            scope: EditScope::Missing,
            scope_to_repeat: EditScope::Missing,
            deadline: None,
            owners: BTreeMap::new(),
            published_revision: None,
        }
    }

    /// Returns a program of `Cluster::from_file` with handlers for these native systems, of which
    /// each comes with whether it is replicated. It may also declare the singleton.
    pub(in crate::sim) fn from_file(native: &[(&str, bool)], has_singleton: bool) -> Self {
        let mut program = Self { has_file: true, ..Self::new(Role::Worker, 0, &[], None) };
        program.systems.truncate(usize::from(has_singleton));

        for &(name, is_replicated) in native {
            let kind = DeclarationKind::Spread;
            program.systems.push(ProgramSystem {
                name: name.into(),
                kind,
                items: Vec::new(),
                replaces: None,
                is_replicated,
            });
        }
        program
    }

    pub(super) fn restart(&mut self) {
        self.warming_up.clear();
        self.declared = 0;
        self.scope = EditScope::Missing;
        self.deadline = None;
    }

    pub(in crate::sim) const fn system_count(&self) -> usize {
        self.systems.len()
    }

    pub(super) fn can_serve(&self, system: &System) -> bool {
        let has_handler = self.role == Role::Worker && self.systems.iter().any(|it| it.name == system.name);
        has_handler || (self.has_file && !system.is_embedded())
    }

    pub(super) const fn has_declared_all(&self) -> bool {
        self.declared == self.systems.len()
    }

    const fn finish_declaration(&mut self) {
        self.declared += 1;
        self.scope = EditScope::Missing;
        self.deadline = None;
    }
}

fn owners_by_name(node: &Node) -> BTreeMap<String, String> {
    let config = node.config();
    let mut owners = BTreeMap::new();
    for item in config.systems.iter().flat_map(|system| system.items.iter()) {
        if let Some(server) = item_owner(node, item.id, |server| node.view().is_up(server)) {
            owners.insert(item.name.clone(), config.servers[server].id.clone());
        }
    }
    owners
}

impl Machine {
    /// Returns the owner of each item, as its program or `flip status` is told.
    pub(in crate::sim) fn owners(&self) -> BTreeMap<String, String> {
        match &self.program {
            Some(program) => program.owners.clone(),
            None => self.node.as_ref().map(owners_by_name).unwrap_or_default(),
        }
    }

    pub(super) const fn invalidate_owners(&mut self) {
        if let Some(program) = &mut self.program {
            program.published_revision = None;
        }
    }

    /// Takes a snapshot of the owners when the agent would, so that one that is outdated shows.
    pub(super) fn publish_owners(&mut self) {
        let (Some(program), Some(node)) = (&mut self.program, &self.node) else { return };
        if program.published_revision != Some(node.facts_revision()) {
            program.published_revision = Some(node.facts_revision());
            program.owners = owners_by_name(node);
        }
    }
}

impl Fleet {
    /// Tells the node of a program which systems it is about to declare, and its warm-up.
    pub(super) fn announce_program(&mut self, at: usize) {
        let Some(program) = &self.machines[at].program else { return };
        let systems = match program.role {
            Role::Worker => program.systems.iter().map(|it| (it.name.clone(), SystemRole::Serves)).collect(),
            Role::Observer | Role::Abstainer => [(SYSTEM.to_owned(), SystemRole::Observes)].into(),
        };

        if let warm_up @ Some(_) = program.behavior.warm_up {
            let command = Command::SetFact { key: MEMBER_FACT.into(), value: Some(format_warm_up(warm_up)) };
            self.feed(at, Input::Command { request: WARM_UP_REQUEST, command });
        }
        self.feed(at, Input::Declares(ProgramSystems(systems)));
    }

    /// Tells the node of a program for which systems it has no handler. Its entry may list the
    /// systems of an earlier process with its id.
    pub(super) fn report_missing_handlers(&mut self, at: usize) {
        let Machine { program: Some(program), config: Some(config), .. } = &self.machines[at] else { return };
        let listed = config.my().systems.iter().map(|system| &config.systems[*system]);
        let missing: Vec<_> =
            listed.filter(|system| !program.can_serve(system)).map(|system| system.name.clone()).collect();

        for system in missing {
            let fault = Some(SystemFault { problem: "no handler".into(), may_recur: false });
            self.feed(at, Input::Serves { system, fault });
        }
    }

    /// Asks for the edits that the next system of a program needs.
    pub(super) fn declare(&mut self, at: usize) {
        let Machine { program: Some(program), node: Some(node), file, .. } = &mut self.machines[at] else {
            return;
        };
        let file = program.has_file.then(|| read_file(file).config);

        while let Some(ProgramSystem { name, kind, items, replaces, is_replicated }) =
            program.systems.get(program.declared)
        {
            let declaration = Declaration {
                name,
                kind: *kind,
                items,
                replaces: replaces.as_deref(),
                is_replicated: *is_replicated,
                member: DeclaringMember { file: file.as_ref(), has_priority: false },
            };
            let edits = declaration.edits(node.config(), program.scope).expect("all programs are the same");
            if edits.is_empty() {
                program.finish_declaration();
                continue;
            }

            program.deadline.get_or_insert(self.now + Declaration::RETRY_TIMEOUT);
            if !node.has_quorum() {
                return self.on_declared(at, Err("this member has no quorum".into()));
            }
            program.scope_to_repeat = EditScope::for_retry_of(&edits);
            let command = Command::from_edits(edits, false);
            return self.feed(at, Input::Command { request: DECLARATION_REQUEST, command });
        }
    }

    pub(super) fn on_declared(&mut self, at: usize, result: Result<String, CommandFailure>) {
        let Some(program) = &mut self.machines[at].program else { return };
        if result.as_ref().is_err_and(|failure| failure.kind == FailureKind::Late) {
            program.scope = program.scope_to_repeat;
        }

        let delay = match result {
            Ok(_) => {
                program.finish_declaration();
                Duration::ZERO
            }
            Err(_) if program.deadline.is_some_and(|deadline| self.now < deadline) => {
                Declaration::RETRY_DELAY
            }
            Err(failure) => return self.exit(at, Exit::StartFailed(failure.message)),
        };
        self.schedule_in_run(at, delay, RunEvent::Declare);
    }
}
