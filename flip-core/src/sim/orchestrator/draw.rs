//! Draws a case from a seed: a workload, a few kinds of disruptions, and steps of these kinds.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{OrchestratorCase, OrchestratorPlan};

/// How a cluster is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// The library in pods without disks. Each pod has another address and id. The seeds are a DNS
    /// name.
    Deployment { has_recover_after: bool },
    /// The library in pods that keep name and disk, but not their address. The seeds are a DNS
    /// name.
    StatefulSet,
    /// The library on machines with fixed addresses. The first three are listed as seeds.
    ListedSeeds { has_state_dir: bool },
    /// Daemons on machines with fixed addresses. The first ones share a file, and later ones join.
    Daemons,
}

impl Workload {
    pub(super) const fn is_deployment(self) -> bool {
        matches!(self, Self::Deployment { .. })
    }

    pub(super) const fn has_pods(self) -> bool {
        matches!(self, Self::Deployment { .. } | Self::StatefulSet)
    }

    pub(super) const fn has_disks(self) -> bool {
        !matches!(self, Self::Deployment { .. } | Self::ListedSeeds { has_state_dir: false })
    }
}

/// The kinds of things that happen to a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Disruption {
    /// An item is added.
    AddItem,
    /// A rolling update whose processes call `leave`.
    Update,
    /// A rolling update whose processes end without `leave`.
    UpdateWithoutLeave,
    /// More replicas are started.
    ScaleOut,
    /// All replicas but one leave, and later come back.
    ScaleToOne,
    /// All replicas stop, and later come back.
    ScaleToZero,
    /// One replica is away for less than `forget_after`.
    ShortAbsence,
    /// One replica is away for about `forget_after`, or longer.
    LongAbsence,
    /// The seeds, a zone, some or all replicas are away together.
    GroupAbsence,
    /// All replicas leave one after the other, and the last one returns much later than the others.
    Maintenance,
    /// One replica is lost with its disk.
    LostReplica,
    /// A zone, or a node with several replicas, is lost.
    LostZone,
    /// One replica is cut off.
    CutOffReplica,
    /// Several replicas are cut off together.
    CutOffGroup,
    /// Replicas restart while they are cut off.
    RestartBehindCut,
    /// Pods are cut off, and replaced meanwhile.
    ReplacementBehindCut,
    /// A machine goes back to a snapshot of its disk.
    Snapshot,
    /// A disk fills up, and stays full.
    FullDisk,
    /// All voters but one lose power, are removed by `--force`, and return.
    ForcedOut,
    /// DNS lists new pods late.
    LateDns,
    /// DNS still lists pods that are gone.
    StaleDns,
    /// DNS lists no pod for a while.
    EmptyDns,
    /// New pods get the addresses of deleted ones.
    ReusedAddresses,
    /// The next step does not wait until the cluster has come to rest.
    NoRest,
    /// An item is removed.
    RemoveItem,
    /// Items are added and removed while replicas are away or cut off.
    BusyOperator,
    /// A copy of a replica's disk is started behind a cut.
    CopiedVoter,
    /// A daemon restarts behind a cut, with a file that has more or other `voters`.
    EditedVoters,
    /// Each cut is a firewall that rejects.
    Reject,
    /// Lost pods stay in DNS until the operator deletes them.
    DeadPodsInDns,
    /// Replicas are added that only observe. Some refuse to vote.
    Observers,
    /// A rolling update whose singleton `replaces` the one before.
    NewVersion,
    /// There are more than 16 replicas.
    ManyReplicas,
    /// Pods are cut off while the others get a rolling update, and the operator reads their log.
    UpdateBehindCut,
    /// A release whose handlers all fail is rolled out, and rolled back.
    BadRelease,
    /// The packets of one replica or of all are late from now on, but none is lost.
    SlowLinks,
    /// A replica is cut off from some of the others for minutes.
    PartialCut,
    /// A replica's host is dead for longer than any timeout of flip, and the others get an update.
    DeadHost,
    /// No replica serves a system until the last step.
    NobodyServes,
}

impl Disruption {
    /// All kinds.
    pub const KINDS: &'static [Self] = &{
        let later = [
            Self::RemoveItem,
            Self::BusyOperator,
            Self::CopiedVoter,
            Self::EditedVoters,
            Self::Reject,
            Self::DeadPodsInDns,
            Self::Observers,
            Self::NewVersion,
            Self::ManyReplicas,
            Self::UpdateBehindCut,
            Self::BadRelease,
            Self::SlowLinks,
            Self::PartialCut,
            Self::DeadHost,
            Self::NobodyServes,
        ];
        let mut kinds = [Self::AddItem; 39];
        let (first, rest) = kinds.split_at_mut(Self::ALL.len());
        first.copy_from_slice(&Self::ALL);
        rest.copy_from_slice(&later);
        kinds
    };

    /// The first of the [`KINDS`](Self::KINDS): those that release 0.1.2 has.
    pub const ALL: [Self; 24] = [
        Self::AddItem,
        Self::Update,
        Self::UpdateWithoutLeave,
        Self::ScaleOut,
        Self::ScaleToOne,
        Self::ScaleToZero,
        Self::ShortAbsence,
        Self::LongAbsence,
        Self::GroupAbsence,
        Self::Maintenance,
        Self::LostReplica,
        Self::LostZone,
        Self::CutOffReplica,
        Self::CutOffGroup,
        Self::RestartBehindCut,
        Self::ReplacementBehindCut,
        Self::Snapshot,
        Self::FullDisk,
        Self::ForcedOut,
        Self::LateDns,
        Self::StaleDns,
        Self::EmptyDns,
        Self::ReusedAddresses,
        Self::NoRest,
    ];

    /// The kinds that are drawn from a random source of their own, with how rare each is. So a seed
    /// that once failed keeps its other steps.
    const ADDED: [(Self, u32); 3] = [(Self::SlowLinks, 4), (Self::PartialCut, 5), (Self::DeadHost, 20)];

    /// Returns whether it lasts to the end of a case, so that it happens once and before the
    /// others.
    const fn is_lasting(self) -> bool {
        matches!(
            self,
            Self::FullDisk
                | Self::LateDns
                | Self::StaleDns
                | Self::ReusedAddresses
                | Self::NoRest
                | Self::BusyOperator
                | Self::Reject
                | Self::DeadPodsInDns
                | Self::Observers
                | Self::ManyReplicas
        )
    }

    const fn applies_to(self, workload: Workload) -> bool {
        match self {
            Self::ScaleToOne | Self::Observers | Self::NewVersion | Self::BadRelease | Self::NobodyServes => {
                !matches!(workload, Workload::Daemons)
            }
            Self::ForcedOut | Self::EditedVoters => matches!(workload, Workload::Daemons),
            Self::ReplacementBehindCut | Self::DeadPodsInDns | Self::UpdateBehindCut => {
                workload.is_deployment()
            }
            Self::CopiedVoter => matches!(workload, Workload::StatefulSet),
            Self::Maintenance | Self::Snapshot | Self::FullDisk => workload.has_disks(),
            Self::LateDns | Self::StaleDns | Self::EmptyDns | Self::ReusedAddresses => workload.has_pods(),
            _ => true,
        }
    }
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    Leave,
    Kill,
}

/// Some of the replicas. Numbers count modulo what there is, so that a step stays possible when
/// others are left out.
#[derive(Clone, Copy, Debug)]
pub enum Group {
    One(usize),
    /// The three oldest.
    Seeds,
    Zone(usize),
    /// Those with a bit in the mask.
    Some(u32),
    All,
}

/// The treatment of replicas while they are cut off.
#[derive(Clone, Copy, Debug)]
pub enum BehindCut {
    Wait,
    Restart,
    /// New pods take their place. After the heal, the old ones are deleted, or else they stay.
    Replace {
        are_deleted: bool,
    },
    /// They wait, and all others get a rolling update.
    Update,
}

/// One thing that happens. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The judge waits for the cluster to come to rest.
    Rest,
    AddItem {
        at: usize,
    },
    /// With `surge`, a new pod is ready before the old one stops.
    RollingUpdate {
        stop: Stop,
        surge: bool,
        pause_ms: u64,
    },
    ScaleOut {
        by: usize,
    },
    ScaleToOne,
    /// The group stops, and returns within `spread_ms`.
    Absence {
        group: Group,
        stop: Stop,
        away_ms: u64,
        spread_ms: u64,
    },
    Maintenance {
        away_ms: u64,
    },
    Loss {
        group: Group,
        replaced_after_ms: u64,
    },
    Cut {
        group: Group,
        ms: u64,
        behind: BehindCut,
    },
    Restore {
        snapshot: usize,
        away_ms: u64,
    },
    FillDisk {
        at: usize,
    },
    ForceOut {
        survivor: usize,
    },
    LateDns {
        ms: u64,
    },
    StaleDns {
        ms: u64,
    },
    EmptyDns {
        ms: u64,
    },
    ReuseAddresses,
    RemoveItem {
        at: usize,
    },
    KeepEditing,
    Copy {
        at: usize,
        ms: u64,
    },
    EditVoters {
        at: usize,
        swaps: bool,
        ms: u64,
    },
    Reject,
    KeepDeadPods,
    AddObservers {
        count: usize,
        abstain: bool,
    },
    /// The replicas that start from now on have the next version of the singleton.
    Upgrade {
        surge: bool,
        pause_ms: u64,
    },
    GrowLarge,
    /// From now on, new replicas serve the systems.
    AddWorkers {
        count: usize,
    },
    BadRelease {
        surge: bool,
    },
    /// With no `sender`, all links are slow.
    SlowDown {
        sender: Option<usize>,
        round_trip_ms: u64,
        ramp_ms: u64,
    },
    CutLinks {
        at: usize,
        to: Group,
        ms: u64,
    },
    /// Before the host is repaired, the other replicas get a rolling update.
    DeadHost {
        at: usize,
        away_ms: u64,
        stop: Stop,
    },
}

impl Step {
    const fn needs_workers(self) -> bool {
        matches!(
            self,
            Self::AddItem { .. }
                | Self::RemoveItem { .. }
                | Self::KeepEditing
                | Self::Upgrade { .. }
                | Self::BadRelease { .. }
        )
    }
}

impl OrchestratorCase {
    /// Draws the case of a seed, without the kinds in `left_out`.
    #[must_use]
    pub fn draw(seed: u64, left_out: &[Disruption]) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x6f72_6368);
        let workload = match seed % 8 {
            0 => Workload::Deployment { has_recover_after: false },
            1 => Workload::Deployment { has_recover_after: true },
            2 => Workload::StatefulSet,
            3 | 4 => Workload::ListedSeeds { has_state_dir: false },
            5 => Workload::ListedSeeds { has_state_dir: true },
            _ => Workload::Daemons,
        };
        let replicas = pick(&mut rng, &[1, 2, 3, 3, 3, 3, 5, 6, 6, 10]);

        // With all kinds at once, the faults that are easy to reach would hide the others.
        let is_possible = |kind: &Disruption| kind.applies_to(workload) && !left_out.contains(kind);
        let swarm = Disruption::KINDS.iter().copied().take_while(|kind| *kind != Disruption::ADDED[0].0);
        let possible: Vec<_> = swarm.filter(is_possible).collect();
        let count = rng.random_range(1..=5);
        let kinds = possible.sample(&mut rng, count).copied();
        let (mut conditions, events): (Vec<_>, Vec<_>) = kinds.partition(|kind| kind.is_lasting());
        // Only edits show what a merge loses, so they come with many other kinds.
        let is_busy = seed / 8 % 3 == 1 && possible.contains(&Disruption::BusyOperator);
        if is_busy && !conditions.contains(&Disruption::BusyOperator) {
            conditions.push(Disruption::BusyOperator);
        }

        let lists_voters = events.contains(&Disruption::EditedVoters);
        let replicas = if lists_voters { replicas.max(5) } else { replicas };

        // Many clusters of daemons begin as one server, which the others join.
        let grows = workload == Workload::Daemons && replicas > 1 && !lists_voters && rng.random_ratio(1, 3);
        let mut steps = Vec::new();
        if grows {
            let growth =
                [Step::Rest, Step::AddItem { at: 0 }, Step::Rest, Step::ScaleOut { by: replicas - 1 }];
            steps.extend(growth.map(|step| (step, 0)));
        }

        let mut kinds = conditions.clone();
        for _ in 0..rng.random_range(2..=6) {
            kinds.extend(events.choose(&mut rng));
        }
        for kind in kinds {
            let Some(step) = draw_step(kind, &mut rng) else { continue };
            if !conditions.contains(&Disruption::NoRest) || rng.random_ratio(1, 3) {
                steps.push((Step::Rest, pause(&mut rng)));
            }
            steps.push((step, pause(&mut rng)));
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x1A57);
        for (kind, rarity) in Disruption::ADDED {
            let is_drawn = rng.random_ratio(1, rarity) && is_possible(&kind);
            let position = rng.random_range(0..=steps.len());
            if let Some(step) = draw_step(kind, &mut rng).filter(|_| is_drawn) {
                steps.splice(position..position, [(Step::Rest, 0), (step, 0)]);
            }
        }

        let has_colliding_ids = seed / 8 % 6 == 2;
        let replicas = if grows { 1 } else { replicas };
        // From 65 on, a system gets its first homes in one round.
        let shards = if workload != Workload::Daemons && rng.random_ratio(1, 12) { 65 } else { 4 };
        let mut plan = OrchestratorPlan {
            seed,
            workload,
            replicas,
            shards,
            has_colliding_ids,
            lists_voters,
            has_workers: true,
        };

        if rng.random_ratio(1, 8) && is_possible(&Disruption::NobodyServes) {
            // Two more replicas make five in most cases, which is where this differs.
            plan = OrchestratorPlan { has_workers: false, replicas: replicas + 2, ..plan };
            steps.retain(|(step, _)| !step.needs_workers());
            steps.extend([(Step::Rest, 0), (Step::AddWorkers { count: rng.random_range(1..=5) }, 0)]);
        }
        Self { plan, steps }
    }
}

fn draw_step(kind: Disruption, rng: &mut StdRng) -> Option<Step> {
    let any = rng.random_range(0..840);
    let one = Group::One(any);
    let some = Group::Some(rng.random());
    let several = pick(rng, &[Group::Seeds, Group::Zone(any), some]);
    let stop = pick(rng, &[Stop::Leave, Stop::Kill]);
    let away_ms = absence(rng);
    let spread_ms = pause(rng);

    Some(match kind {
        Disruption::AddItem => Step::AddItem { at: any },
        Disruption::Update => {
            Step::RollingUpdate { stop: Stop::Leave, surge: rng.random(), pause_ms: pause(rng) }
        }
        Disruption::UpdateWithoutLeave => {
            Step::RollingUpdate { stop: Stop::Kill, surge: rng.random(), pause_ms: pause(rng) }
        }
        Disruption::ScaleOut => Step::ScaleOut { by: rng.random_range(1..=3) },
        Disruption::ScaleToOne => Step::ScaleToOne,
        Disruption::ScaleToZero => Step::Absence { group: Group::All, stop, away_ms, spread_ms },
        Disruption::ShortAbsence => Step::Absence { group: one, stop, away_ms: pause(rng), spread_ms: 0 },
        Disruption::LongAbsence => {
            Step::Absence { group: one, stop, away_ms: rng.random_range(25_000..70_000), spread_ms: 0 }
        }
        Disruption::GroupAbsence => Step::Absence { group: several, stop, away_ms, spread_ms },
        Disruption::Maintenance => Step::Maintenance { away_ms },
        Disruption::LostReplica => Step::Loss { group: one, replaced_after_ms: away_ms },
        Disruption::LostZone => Step::Loss { group: several, replaced_after_ms: away_ms },
        Disruption::CutOffReplica => Step::Cut { group: one, ms: away_ms, behind: BehindCut::Wait },
        Disruption::CutOffGroup => Step::Cut { group: several, ms: away_ms, behind: BehindCut::Wait },
        Disruption::RestartBehindCut => Step::Cut { group: several, ms: away_ms, behind: BehindCut::Restart },
        Disruption::ReplacementBehindCut => {
            let group = pick(rng, &[one, several, Group::All]);
            Step::Cut { group, ms: away_ms, behind: BehindCut::Replace { are_deleted: rng.random() } }
        }
        Disruption::Snapshot => Step::Restore { snapshot: any, away_ms: pause(rng) },
        Disruption::FullDisk => Step::FillDisk { at: any },
        Disruption::ForcedOut => Step::ForceOut { survivor: any },
        Disruption::LateDns => Step::LateDns { ms: rng.random_range(500..10_000) },
        Disruption::StaleDns => Step::StaleDns { ms: rng.random_range(500..40_000) },
        Disruption::EmptyDns => Step::EmptyDns { ms: rng.random_range(5_000..60_000) },
        Disruption::ReusedAddresses => Step::ReuseAddresses,
        Disruption::RemoveItem => Step::RemoveItem { at: any },
        Disruption::BusyOperator => Step::KeepEditing,
        Disruption::CopiedVoter => Step::Copy { at: any, ms: away_ms },
        Disruption::EditedVoters => Step::EditVoters { at: any, swaps: rng.random(), ms: away_ms },
        Disruption::Reject => Step::Reject,
        Disruption::DeadPodsInDns => Step::KeepDeadPods,
        Disruption::Observers => {
            Step::AddObservers { count: rng.random_range(1..=4), abstain: rng.random_ratio(1, 3) }
        }
        Disruption::NewVersion => Step::Upgrade { surge: rng.random(), pause_ms: pause(rng) },
        Disruption::UpdateBehindCut => {
            Step::Cut { group: pick(rng, &[one, several]), ms: away_ms, behind: BehindCut::Update }
        }
        Disruption::BadRelease => Step::BadRelease { surge: rng.random() },
        Disruption::SlowLinks => Step::SlowDown {
            sender: pick(rng, &[None, Some(any)]),
            round_trip_ms: rng.random_range(100..400),
            ramp_ms: pick(rng, &[0, away_ms]),
        },
        Disruption::PartialCut => Step::CutLinks { at: any, to: some, ms: rng.random_range(40_000..120_000) },
        Disruption::DeadHost => Step::DeadHost { at: any, away_ms: rng.random_range(600_000..700_000), stop },
        // Such a case takes as long as ten others.
        Disruption::ManyReplicas if rng.random_ratio(1, 4) => Step::GrowLarge,
        Disruption::ManyReplicas | Disruption::NoRest | Disruption::NobodyServes => return None,
    })
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).expect("there are choices")
}

/// Draws a time on either side of a verdict, a lease, or a voter's quarantine.
fn pause(rng: &mut StdRng) -> u64 {
    let longest = pick(rng, &[300, 1_500, 6_000, 15_000]);
    rng.random_range(0..longest)
}

/// Draws a pause, or a time on either side of the library's `forget_after`.
fn absence(rng: &mut StdRng) -> u64 {
    if rng.random_ratio(1, 3) { pause(rng) } else { rng.random_range(20_000..60_000) }
}
