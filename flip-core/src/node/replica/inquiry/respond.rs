//! Answers the questions of an inquiry, for the items that this server may hold.
//!
//! For a precheck, this server composes the config that it would get. It knows its scripts and its
//! privileges itself. The driver looks at the rest of the host, so that answer comes later.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Inspection;
use super::trial::Trial;
use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::catalog::{CatalogTransaction, ComposedConfig, FileLayer};
use crate::config::scripts::ScriptRules;
use crate::config::{CheckKind, Config};
use crate::interface::{HostFindings, HostInspection, HostProblem};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::outdated::Adoption;
use crate::node::replica::precheck::DRAINED_REASON;
use crate::node::replica::{Replica, ReplicaManager, validation};
use crate::wire::inquiry::{Answer, Problem, ProposedChange, Question, StoredChange, Topic};

/// The most reasons in one answer. A reason may name its item, so there can be thousands.
const MAX_REASONS: usize = 16;
const MAX_REASON_CHARS: usize = 300;

/// An answer to a precheck that waits for the driver.
pub(in crate::node::replica) struct PendingAnswer {
    asker: ServerHash,
    id: u64,
    config: Arc<Config>,
    /// The items that the driver looks at.
    inspected: Vec<ItemRef>,
    trial: Trial,
    /// What is known of the others.
    answer: Answer,
}

/// A precheck, with the config that this server would get.
pub(in crate::node::replica) struct ProposedConfig<'a> {
    pub(in crate::node::replica) config: Arc<Config>,
    pub(in crate::node::replica) items: &'a [u64],
    pub(in crate::node::replica) scripts: Option<Arc<dyn ScriptRules>>,
}

impl ReplicaManager {
    pub(super) fn respond(
        &mut self,
        base: &mut LowerLayers,
        items: &Items,
        asker: usize,
        id: u64,
        question: Question,
    ) {
        let change = match question.topic {
            Topic::Verification(change) => {
                let answer = self.verify_here(base, items, &change, &question.items);
                return self.deliver_answer(&mut base.cx, asker, id, answer);
            }
            Topic::Precheck(change) => change,
        };

        // Composing a config is slow, so a repeated question gets the same answer.
        let answered = &mut self.replica.inquiries.answered;
        answered.retain(|server, _| base.cx.server_with(*server).is_some());
        match answered.get(&base.cx.hash_of(asker)) {
            Some((last, Some(answer))) if *last == id => {
                let answer = answer.clone();
                return self.deliver_answer(&mut base.cx, asker, id, answer);
            }
            Some((last, None)) if *last == id => return,
            _ => {}
        }

        match self.replica.compose_proposal(change) {
            Ok(config) => {
                let scripts = self.replica.scripts.clone();
                let proposed = ProposedConfig { config, items: &question.items, scripts };
                self.precheck_here(base, items, asker, id, proposed);
            }
            Err(why) => {
                let mut answer = Answer::default();
                for item in question.items {
                    answer.add_problem(ItemId(item), &format!("the config is invalid there: {why}"), true);
                }
                self.remember_and_deliver(base, asker, id, answer);
            }
        }
    }

    /// Begins to find out which items this server could hold with a proposed config.
    pub(in crate::node::replica) fn precheck_here(
        &mut self,
        base: &mut LowerLayers,
        items: &Items,
        asker: usize,
        id: u64,
        proposed: ProposedConfig<'_>,
    ) {
        let ProposedConfig { config, items: asked, scripts } = proposed;
        let (mut answer, mut inspected) = (Answer::default(), Vec::new());

        for (system, spec) in config.systems.iter().enumerate() {
            let positions = asked.iter().filter_map(|id| spec.items.position_of(ItemId(*id)));
            let mut own: BTreeSet<_> = positions.map(|item| ItemRef { system, item }).collect();
            own.retain(|at| config.may_hold(config.me, *at));
            let objection = scripts
                .as_deref()
                .filter(|_| !own.is_empty())
                .and_then(|scripts| validation::new_objection(scripts, &self.adoption.wanted, spec));

            for at in own {
                let item = config.item_at(at).id;
                // In a trial, no hook does anything.
                if spec.trial || self.holds_unchanged(base, items, &config, at) {
                    answer.confirmed.push(item.0);
                } else if let Some(why) = objection.clone().or_else(|| self.known_obstacle(base, &config, at))
                {
                    answer.add_problem(item, &why, true);
                } else {
                    inspected.push(at);
                }
            }
        }

        let asker = base.cx.hash_of(asker);
        let trial = Trial::default();
        let mut pending = PendingAnswer { asker, id, config: Arc::clone(&config), inspected, trial, answer };
        let inquiries = &mut self.replica.inquiries;
        inquiries.answered.insert(asker, (id, None));
        if pending.inspected.is_empty() || !inquiries.inspects_host {
            return self.finish_answer(base, pending, HostFindings::default());
        }

        let retained = self.replica.retained_privileges.as_ref();
        pending.trial = Trial::plan(base, items, &config, &pending.inspected, retained);
        let inspection = HostInspection {
            config,
            items: pending.inspected.clone(),
            checks: pending.trial.checks(),
            addresses: std::mem::take(&mut pending.trial.addresses),
        };
        inquiries.inspect_host(&mut base.cx, inspection, Inspection::Answer(Box::new(pending)));
    }

    /// Completes an answer with the driver's findings, and sends it.
    pub(super) fn finish_answer(
        &mut self,
        base: &mut LowerLayers,
        pending: PendingAnswer,
        findings: HostFindings,
    ) {
        let PendingAnswer { asker, id, config, inspected, trial, mut answer } = pending;
        let (of_checks, unconfirmed) = trial.evaluate(&config, &findings.failed_checks);

        let mut possible = &BTreeSet::from_iter(inspected) - &unconfirmed;
        // A missing program also fails its check.
        let ruled_out: BTreeSet<_> =
            findings.problems.iter().filter(|it| it.is_fatal).map(|it| it.item).collect();
        let of_checks = of_checks.into_iter().filter(|problem| !ruled_out.contains(&problem.item));

        for HostProblem { item, reason, is_fatal } in findings.problems.into_iter().chain(of_checks) {
            answer.add_problem(config.item_at(item).id, &reason, is_fatal);
            if is_fatal {
                possible.remove(&item);
            }
        }
        answer.confirmed.extend(possible.into_iter().map(|at| config.item_at(at).id.0));

        // A slow check may end after the asker has gone on to its next question.
        let is_newest = self.replica.inquiries.answered.get(&asker).is_some_and(|(last, _)| *last == id);
        if let Some(asker) = base.cx.server_with(asker).filter(|_| is_newest) {
            self.remember_and_deliver(base, asker, id, answer);
        }
    }

    fn remember_and_deliver(&mut self, base: &mut LowerLayers, asker: usize, id: u64, answer: Answer) {
        self.replica.inquiries.answered.insert(base.cx.hash_of(asker), (id, Some(answer.clone())));
        self.deliver_answer(&mut base.cx, asker, id, answer);
    }

    /// Returns whether an item is active here, and a proposed config gives it no new definition.
    /// Whatever this host lacks then, the change is not to blame.
    fn holds_unchanged(&self, base: &LowerLayers, items: &Items, proposed: &Config, at: ItemRef) -> bool {
        let Some(here) = base.cx.find_item(proposed.item_at(at).id) else { return false };
        // Retired items come last, so the others have the same position in both configs.
        let configs = [&base.cx.config, &self.adoption.wanted];
        items.table.local_state(here) == ItemState::Active
            && configs.iter().any(|config| config.has_item(here) && is_same(config, here, proposed, at))
    }

    /// Returns why this server could not take an item, as far as it knows without the driver.
    fn known_obstacle(&self, base: &LowerLayers, config: &Config, at: ItemRef) -> Option<String> {
        let LowerLayers { cx, members, gossip, .. } = base;
        if members.leaving.is_some() || gossip.is_inactive(members, cx.config.me) {
            return Some("it is stopping or inactive".into());
        }
        if gossip.is_drained(cx, cx.config.me) && !config.rules.drained_as_last_resort {
            return Some(DRAINED_REASON.into());
        }

        let of_checks = config.item_checks(at).filter_map(|check| match &check.kind {
            CheckKind::Lua { script } => Some(script),
            _ => None,
        });
        let system = &config.systems[at.system];
        let mut scripts = [&system.alive, &system.down].into_iter().chain(&system.hooks.via).chain(of_checks);
        if let Some(name) = scripts.find(|name| config.lua.missing.contains(name)) {
            return Some(format!("script {name} is missing: install it and run `flip reload`"));
        }

        // Only addresses need a privilege to come up.
        let retained =
            self.replica.retained_privileges.as_ref().filter(|_| config.item_at(at).ip.is_some())?;
        let dropped = *retained.missing_capabilities(&config.privilege_plan()).first()?;
        Some(format!("flip dropped {dropped} at startup: restart it"))
    }

    /// Returns which items this server serves with a change, and which have failed here.
    pub(in crate::node::replica) fn verify_here(
        &self,
        base: &LowerLayers,
        items: &Items,
        change: &StoredChange,
        asked: &[u64],
    ) -> Answer {
        let mut answer = Answer::default();
        if !self.replica.has_stored(change) || self.replica.applier.is_pending() {
            return answer;
        }

        let config = &base.cx.config;
        let known = asked.iter().filter_map(|item| base.cx.find_item(ItemId(*item)));
        for at in known.filter(|at| config.may_hold(config.me, *at)) {
            let adoption = match self.config_error() {
                Some(why) => Adoption::Failed(format!("the config is invalid there: {why}")),
                None => items.adoption(base, at),
            };
            match adoption {
                Adoption::Served => answer.confirmed.push(base.cx.item_id(at).0),
                Adoption::Pending => {}
                Adoption::Retrying(why) => answer.add_problem(base.cx.item_id(at), &why, false),
                Adoption::Failed(why) => answer.add_problem(base.cx.item_id(at), &why, true),
            }
        }
        answer
    }
}

impl Replica {
    /// Returns the config that this server would get by a change. The catalog stays as it is.
    fn compose_proposal(&mut self, change: ProposedChange) -> Result<Arc<Config>, String> {
        let file = match change.file {
            Some((version, text)) => FileLayer::from_text(version, &text).ok_or("the file is unreadable")?,
            None => self.catalog.file().clone(),
        };
        let (file_before, counters_before) = (self.catalog.file().clone(), self.catalog.save_counters());
        if file.version > file_before.version {
            self.catalog.set_file_tentatively(file.localized(&self.local));
        }

        let mut changes = CatalogTransaction::default();
        for (key, record) in change.entries.into_iter().filter(crate::catalog::Catalog::is_sound) {
            changes.put(&mut self.catalog, key, record);
        }
        let composed = match self.applier.composed() {
            Some(composed) => composed.after(&self.catalog, &self.local, changes.keys()),
            None => ComposedConfig::new(&self.catalog, &self.local),
        };

        changes.rollback_to(&mut self.catalog, 0);
        self.catalog.set_file_tentatively(file_before);
        self.catalog.restore_counters(counters_before);
        composed.map(|composed| Arc::clone(composed.config())).map_err(|invalid| invalid.to_string())
    }

    fn has_stored(&self, change: &StoredChange) -> bool {
        let has_entry = change
            .last_entry
            .as_ref()
            .is_none_or(|(key, stamp)| self.catalog.get(key).is_some_and(|record| record.stamp >= *stamp));
        has_entry && self.catalog.file().version >= change.file_version
    }
}

impl Answer {
    pub(in crate::node::replica) fn add_problem(&mut self, item: ItemId, reason: &str, is_fatal: bool) {
        let mut reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
        let is_known = self.problems.iter().any(|problem| problem.reason == reason);
        if !is_known && self.problems.len() >= MAX_REASONS {
            reason = "further problems: run `flip check` there".into();
        }

        match self.problems.iter_mut().find(|it| it.reason == reason && it.is_fatal == is_fatal) {
            Some(problem) => problem.items.push(item.0),
            None => self.problems.push(Problem { reason, is_fatal, items: vec![item.0] }),
        }
    }
}

/// Returns whether an item has the same hooks and checks in two configs.
fn is_same(old: &Config, old_at: ItemRef, new: &Config, new_at: ItemRef) -> bool {
    let system = &new.systems[new_at.system];
    old.systems[old_at.system].is_same_for_hooks(system)
        && system.are_items_same_for_hooks(old.item_at(old_at), new.item_at(new_at))
        && old.item_checks(old_at).eq(new.item_checks(new_at))
}
