//! Keeps an account of processor time and traffic for each member, and models a finite number of
//! cores.
//!
//! All members run on one thread under tokio's paused clock (*virtual time*), on which work takes
//! no time. `Meter` wraps each member's task, and charges the thread's real processor time during
//! each poll to that member. One poll may contain several turns of the member's event loop.
//!
//! Under a [`CpuLimit`], work does take time. Each member has its own clock, which a poll advances:
//!
//! ```text
//! clock after the poll = clock before + (processor time + modelled system calls) * slowdown
//! ```
//!
//! So that clock runs ahead of virtual time. The member's datagrams leave by its own clock, and it
//! is not polled again until virtual time has caught up. Thus queues build up as on a real host.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flip::test::{Instrumentation, MemberTask};
use flip_core::Node;
use flip_core::internal::counters::Counters;
use flip_core::internal::item_visits;
use flip_runtime::clock::thread_cpu_time;
use flip_runtime::environment::Endpoint;
use flip_runtime::os::lock;
use tokio::time::{Instant, sleep};

use crate::{heap, network};

/// The modelled duration of one system call.
const SYSCALL_TIME: Duration = Duration::from_micros(5);
/// The resolution of tokio's timers. A member may be ahead of virtual time by this much.
pub(crate) const TICK: Duration = Duration::from_millis(1);

/// How much processor time the members get.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum CpuLimit {
    /// Work takes no virtual time.
    #[default]
    Unlimited,
    /// Each member has this share of a core.
    Each(f64),
    /// The busy members share this many cores.
    Shared(f64),
}

/// A member's processor time and traffic since its start.
#[derive(Clone, Default)]
pub(crate) struct Account {
    pub(crate) addr: Option<SocketAddr>,
    pub(crate) is_voter: bool,
    pub(crate) generation: u64,
    pub(crate) cpu_time: Duration,
    /// The bytes that it has allocated, whether or not it has freed them since.
    pub(crate) allocated: u64,
    pub(crate) item_visits: u64,
    /// The processor time of the longest turn since the last [`Meter::reset_longest_turns`].
    pub(crate) longest_turn: Duration,
    /// The datagrams that it sent, and the exchanges that it began on streams.
    pub(crate) messages: u64,
    pub(crate) streams: u64,
    pub(crate) bytes: u64,
    /// The datagrams for which its socket had no room.
    pub(crate) dropped: u64,
    pub(crate) counters: Counters,
    /// The member's clock at the end of its last poll.
    busy_until: Option<Instant>,
}

/// The poll of a member's task that is in progress.
struct RunningPoll {
    member: usize,
    /// The thread's processor time when the poll began, and when the present turn did.
    began: Duration,
    turn_began: Duration,
    /// The member's clock when the poll began.
    clock: Instant,
    /// Virtual time for each second of processor time; none without a limit.
    slowdown: Option<f64>,
    syscalls: u32,
}

#[derive(Default)]
pub(crate) struct MeterState {
    pub(crate) accounts: Vec<Account>,
    pub(crate) limit: CpuLimit,
    /// When the limit ends, even within a poll. Each member has a whole core from then on.
    pub(crate) limit_end: Option<Instant>,
    /// Added to the transit time of each datagram.
    pub(crate) delay: Duration,
    running: Option<RunningPoll>,
}

impl MeterState {
    /// Returns the time on a member's clock.
    pub(crate) fn clock(&self, member: usize) -> Instant {
        if let Some(poll) = self.running.as_ref().filter(|poll| poll.member == member)
            && let Some(slowdown) = poll.slowdown
        {
            let used = thread_cpu_time() - poll.began + SYSCALL_TIME * poll.syscalls;
            let finish = poll.clock + used.mul_f64(slowdown);

            // The work before `limit_end` is slowed down, and the rest runs at full speed.
            let end = self.limit_end.map_or(finish, |end| end.clamp(poll.clock, finish));
            return end + (finish - end).div_f64(slowdown);
        }

        let now = Instant::now();
        self.accounts[member].busy_until.map_or(now, |busy_until| busy_until.max(now))
    }

    /// Charges the running member for work that a real kernel would have done.
    pub(crate) const fn charge_syscalls(&mut self, count: u32) {
        if let Some(poll) = &mut self.running {
            poll.syscalls += count;
        }
    }

    /// Returns the virtual time that one second of processor time takes now; none without a limit.
    fn slowdown(&self) -> Option<f64> {
        match self.limit {
            CpuLimit::Unlimited => None,
            CpuLimit::Each(share) => Some(1.0 / share),
            CpuLimit::Shared(cores) => {
                let now = Some(Instant::now());
                let busy = self.accounts.iter().filter(|account| account.busy_until > now).count();
                // The member that is about to run shares the cores with the busy members, and
                // cannot use more than one core.
                Some(((busy + 1) as f64 / cores).max(1.0))
            }
        }
    }

    fn begin_poll(&mut self, member: usize) {
        let clock = self.clock(member);
        let slowdown = self.slowdown();
        let began = thread_cpu_time();
        self.running = Some(RunningPoll { member, began, turn_began: began, clock, slowdown, syscalls: 0 });
    }

    fn end_poll(&mut self, member: usize) {
        let busy_until = self.clock(member);
        let Some(poll) = self.running.take() else { return };

        let account = &mut self.accounts[member];
        account.cpu_time += thread_cpu_time() - poll.began;
        account.busy_until = Some(busy_until);
    }
}

/// The accounts of all members. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Meter(Arc<Mutex<MeterState>>);

impl Meter {
    pub(crate) fn state(&self) -> MutexGuard<'_, MeterState> {
        lock(&self.0)
    }

    pub(crate) fn reset_longest_turns(&self) {
        for account in &mut self.state().accounts {
            account.longest_turn = Duration::ZERO;
        }
    }

    /// Runs a member's task, and delays each poll until virtual time has reached the member's
    /// clock.
    async fn run(self, mut task: MemberTask) -> Result<(), flip::Error> {
        let member = self.open_account();
        let mut pause = pin!(sleep(Duration::ZERO));

        poll_fn(|cx| {
            let clock = self.state().clock(member);
            if clock > Instant::now() + TICK {
                pause.as_mut().reset(clock - TICK);
                ready!(pause.as_mut().poll(cx));
            }
            self.poll_task(member, &mut task, cx)
        })
        .await
    }

    fn open_account(&self) -> usize {
        let accounts = &mut self.state().accounts;
        accounts.push(Account::default());
        accounts.len() - 1
    }

    fn poll_task(
        &self,
        member: usize,
        task: &mut MemberTask,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), flip::Error>> {
        self.state().begin_poll(member);
        let (allocated_before, visits_before) = (heap::requested(), item_visits());
        let result = task.as_mut().poll(cx);

        let mut state = self.state();
        state.accounts[member].allocated += heap::requested() - allocated_before;
        state.accounts[member].item_visits += item_visits() - visits_before;
        state.end_poll(member);
        result
    }
}

impl Instrumentation for Meter {
    fn wrap_task(&self, task: MemberTask) -> MemberTask {
        Box::pin(self.clone().run(task))
    }

    fn wrap_endpoint(&self, endpoint: Endpoint) -> Endpoint {
        let mut state = self.state();
        let member = state.running.as_ref().expect("a member binds its ports in its own task").member;
        state.accounts[member].addr = Some(endpoint.addr);
        network::metered(endpoint, self, member)
    }

    fn on_turn_end(&self, node: &Node) {
        let MeterState { accounts, running: Some(poll), .. } = &mut *self.state() else { return };
        let now = thread_cpu_time();
        let turn = now - poll.turn_began;
        poll.turn_began = now;

        let account = &mut accounts[poll.member];
        account.longest_turn = account.longest_turn.max(turn);
        account.is_voter = node.config().voters.contains(&node.config().me);
        account.generation = node.generation();
        account.counters.clone_from(node.counters());
    }
}
