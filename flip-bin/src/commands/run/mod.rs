//! `flip run`: runs a command only while this server holds an item.
//!
//! | state | ends with |
//! | --- | --- |
//! | waits for the item | `here`, or the item is gone |
//! | runs the command | the command, `leaving`, or no renewal for two thirds of the lease |
//! | ends the command: SIGTERM, later SIGKILL | nothing of it is left |
//!
//! Without a command, it carries out what has to come before the item's address (`first`).
//!
//! Whatever keeps this process from acting, [`fuse`] ends it and the command together.

mod elsewhere;
mod first;
mod line;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use flip_core::Time;
use flip_core::lease::{Fuse as Moments, Tenure, Term};
use flip_systems::run::fuse::{self, Arrived, Ended, Fuse, Order, Running, Shelter, Signals};
use flip_systems::run::silence::Silence;
use flip_systems::{clock, privileges};

use crate::cli::{RunArgs, StateArgs};
use crate::client::Client;
use crate::paths;
use crate::shared::api::Running as Said;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::Service;
use elsewhere::{Business, Elsewhere};
use first::First;
use line::Line;

/// The exit code if this server may not run the command any more.
const OVER: u8 = 124;
/// The exit code if `flip run` itself cannot work.
const UNABLE: u8 = 125;
/// The pause between two attempts to reach the daemon.
const AGAIN: Duration = Duration::from_millis(200);
/// How long to wait for an answer if the caller does not want to wait for the item.
const ANSWER: Duration = Duration::from_secs(10);
/// How long a command without a lease goes on after a daemon that has just started does not have
/// its item yet.
const RETURN: Duration = Duration::from_secs(10);

pub fn run(args: &RunArgs) -> Outcome {
    run_until_over(args).map_err(|error| Failure { code: UNABLE, error })
}

fn run_until_over(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let user = args.user.as_deref().map(privileges::look_up).transpose()?;
    let order = Order { command: args.command.clone(), user };
    let is_first = args.command.is_empty();
    let shelter = if is_first { fuse::shelter_of_first() } else { fuse::shelter() };
    let shelter = shelter.map_err(|error| {
        anyhow!(
            "cannot make a PID namespace for the command: {error}; run this as root with CAP_SYS_ADMIN, in a unit \
             without RestrictNamespaces= and with --user in place of User=, or as the first process of a container"
        )
    })?;
    let signals = Signals::open().context("cannot wait for signals")?;
    let fuse = Fuse::new().context("cannot make a timer")?;
    let since = clock::now();
    let mut watch = Watch {
        args,
        fuse,
        silence: None,
        socket: None,
        line: None,
        last_try: None,
        since,
        waits: false,
        job: None,
        elsewhere: None,
        first: is_first.then(First::default),
    };
    let outcome = watch.until_over(&order, shelter, &signals);
    // While something may still run, silence is the right word.
    if let Some(line) = watch.line.filter(|_| watch.job.is_none()) {
        line.gone();
    }
    outcome
}

/// A running command.
struct Job {
    running: Running,
    /// How long it may run.
    term: Term,
    /// Since when it is to end.
    ends: Option<Time>,
    killed: bool,
    /// Since when the daemon does not have the item of a command without a lease.
    away: Option<Time>,
}

/// The consequence of a word of the daemon.
enum Next {
    Go,
    Start(Term),
    End(ExitCode),
}

struct Watch<'a> {
    args: &'a RunArgs,
    fuse: Fuse,
    silence: Option<Silence>,
    /// The socket of the daemon that was asked last.
    socket: Option<PathBuf>,
    line: Option<Line>,
    last_try: Option<Time>,
    since: Time,
    /// True if the caller knows that this waits.
    waits: bool,
    job: Option<Job>,
    /// Whether the command is another server's business, if the caller does not want to wait.
    elsewhere: Option<Elsewhere>,
    /// The commands that it runs if it has none of its own.
    first: Option<First>,
}

impl Watch<'_> {
    /// Runs the command while this server holds the item, and returns the exit code.
    fn until_over(&mut self, order: &Order, shelter: Shelter, signals: &Signals) -> anyhow::Result<ExitCode> {
        loop {
            let now = clock::now();
            while let Some(signal) = signals.next() {
                match (signal, &mut self.job) {
                    (Arrived::Child, Some(job)) => {
                        let Some(ended) = job.running.ended().context("cannot wait for the command")? else {
                            continue;
                        };
                        let told = job.ends.is_some();
                        self.job = None;
                        self.report();
                        if told {
                            return Ok(ExitCode::from(OVER));
                        }
                        if let Some(silence) = self.silence.take() {
                            silence.end();
                        }
                        return Ok(code_of(ended));
                    }
                    (Arrived::ForCommand(signal), Some(job)) => job.running.signal(signal),
                    (Arrived::ForCommand(signal) | Arrived::ToAll(signal), None) if fuse::ends(signal) => {
                        return Ok(by_signal(signal));
                    }
                    _ => {}
                }
            }
            for tenure in self.hear(now)? {
                match self.follow(tenure, now) {
                    Next::Go => {}
                    Next::End(code) => return Ok(code),
                    Next::Start(term) => {
                        self.silence = Silence::new().unwrap_or_else(|error| {
                            self.say(&format!("data in its sockets may leave after its lease: {error}"));
                            None
                        });
                        // The fuse comes first: this process may be stopped at any moment.
                        self.set_fuse(term)?;
                        let running = match &mut self.first {
                            Some(first) => first.start(shelter)?,
                            None => {
                                // Such a job often has to tell a service of its host something.
                                let is_free = self.args.no_wait && term.until.is_none();
                                let shelter = if is_free { Shelter::Group } else { shelter };
                                Running::start(order, shelter).context("cannot start the command")?
                            }
                        };
                        self.job = Some(Job { running, term, ends: None, killed: false, away: None });
                    }
                }
            }
            if let Some(code) = self.clean_up()? {
                return Ok(code);
            }
            if let Some(code) = self.leave_to_others(now) {
                return Ok(code);
            }
            self.report();
            let due = self.act(now);
            let files =
                [self.line.as_ref().map(std::os::fd::AsFd::as_fd), self.first.as_ref().and_then(First::file)];
            fuse::wait_for_any(signals, files, due.since(clock::now())).context("cannot wait")?;
        }
    }

    /// Returns what the daemon has said, and connects to it if necessary.
    fn hear(&mut self, now: Time) -> anyhow::Result<Vec<Tenure>> {
        if self.line.is_none() && self.last_try.is_none_or(|last| now.since(last) >= AGAIN) {
            self.last_try = Some(now);
            match self.connect() {
                Ok(line) => self.line = Some(line),
                Err(error) => self.unanswered(now, error)?,
            }
        }
        let Some(line) = &mut self.line else { return Ok(Vec::new()) };
        let said = match line.said() {
            Ok(said) => said,
            Err(error) => {
                self.line = None;
                // One that ends closes its connections, which is not worth a word.
                if error.kind() != io::ErrorKind::UnexpectedEof {
                    self.unanswered(now, error.into())?;
                }
                return Ok(Vec::new());
            }
        };
        let mut tenures = Vec::new();
        for said in said {
            match said {
                line::Said::Tenure(tenure) => tenures.push(tenure),
                line::Said::First(commands) => {
                    if let Some(first) = &mut self.first {
                        first.name(commands);
                    }
                }
                line::Said::Refused { status, why } => {
                    self.line = None;
                    // A daemon that has just started may not have the cluster's items yet.
                    if status < 500 && self.job.is_none() {
                        return Err(anyhow!(why));
                    }
                    self.unanswered(now, anyhow!(why))?;
                }
            }
        }
        if tenures.is_empty() && self.args.no_wait && self.job.is_none() && now.since(self.since) > ANSWER {
            return Err(anyhow!("the daemon does not answer"));
        }
        Ok(tenures)
    }

    fn connect(&mut self) -> anyhow::Result<Line> {
        // While a command runs, nothing may wait for daemons that could be meant.
        let socket = match self.socket.take().filter(|_| self.job.is_some()) {
            Some(socket) => socket,
            None => self.find()?,
        };
        let socket = &*self.socket.insert(socket);
        let term = self.job.as_ref().map(|job| job.term);
        if let Some(first) = self.first.as_mut().filter(|_| term.is_none()) {
            first.of(socket, &self.args.item);
            first.clean(Duration::from_secs(self.args.grace.into()))?;
        }
        let running = Said {
            grace_ms: u64::from(self.args.grace) * 1000,
            runs: term.is_some(),
            until_ns: term.and_then(|term| term.until).map(Time::as_nanos),
            first: self.first.is_some(),
            ready: self.first.as_ref().is_some_and(|first| first.ready),
        };
        let open = Line::open(socket, &self.args.item, &running);
        let mut line = open.with_context(|| format!("no daemon at {}", socket.display()))?;
        if let Some(first) = self.first.as_ref().filter(|_| term.is_none()) {
            line.report(&first.word());
        }
        Ok(line)
    }

    /// Undoes what an earlier `flip run` has left, as far as that is due. Returns the exit code if
    /// this one is to end.
    fn clean_up(&mut self) -> anyhow::Result<Option<ExitCode>> {
        let (Some(first), Some(line), None) = (&mut self.first, &mut self.line, &self.job) else {
            return Ok(None);
        };
        if first.clean(Duration::from_secs(self.args.grace.into()))? {
            line.report(&first.word());
        }
        Ok(first.is_told().then(|| by_signal(fuse::TERMINATE)))
    }

    /// Finds the socket of the daemon.
    fn find(&self) -> anyhow::Result<PathBuf> {
        let mut state = self.args.state.clone();
        // systemd sets this variable for the folder of the unit, which is not that of the daemon.
        if state.state_dir.is_none() && std::env::var_os("STATE_DIRECTORY").is_some() {
            state.state_dir = Some(PathBuf::from(paths::ROOT_STATE));
        }
        paths::find_socket(&state, self.args.id.as_deref())
    }

    /// Handles that no daemon answers: it may come later.
    fn unanswered(&mut self, now: Time, error: anyhow::Error) -> anyhow::Result<()> {
        if self.job.is_some() {
            return Ok(());
        }
        if self.args.no_wait && now.since(self.since) > ANSWER {
            return Err(error);
        }
        if !self.args.no_wait && !std::mem::replace(&mut self.waits, true) {
            self.say(&format!("waiting for the daemon: {error:#}"));
            tell_manager(&format!("waits for the daemon to run {}", self.args.item));
        }
        Ok(())
    }

    /// Decides what follows from a word of the daemon.
    fn follow(&mut self, tenure: Tenure, now: Time) -> Next {
        let Some(job) = &mut self.job else {
            return match tenure {
                Tenure::Here(term) if may_begin(term, now) => Next::Start(term),
                // Its next renewal comes soon.
                Tenure::Here(_) => Next::Go,
                Tenure::Unknown => {
                    self.say("the item is not in the config any more");
                    Next::End(ExitCode::from(OVER))
                }
                Tenure::Away | Tenure::Coming(_) | Tenure::Leaving(_) if self.args.no_wait => {
                    self.elsewhere.get_or_insert(Elsewhere::new(now));
                    Next::Go
                }
                Tenure::Away | Tenure::Coming(_) | Tenure::Leaving(_) => {
                    if !std::mem::replace(&mut self.waits, true) {
                        self.say("waiting until this server holds the item");
                        tell_manager(&format!("waits until this server holds {}", self.args.item));
                    }
                    Next::Go
                }
            };
        };
        match tenure {
            Tenure::Here(term) | Tenure::Leaving(term) => {
                (job.term, job.away) = (term, None);
                // An old fuse only acts too early.
                let _ = self.set_fuse(term);
            }
            // A daemon that has just started has no items yet. The lease goes on until its end.
            Tenure::Away | Tenure::Coming(_) => drop(job.away.get_or_insert(now)),
            Tenure::Unknown => {}
        }
        match tenure {
            Tenure::Leaving(_) => self.end(now, "the item leaves this server"),
            Tenure::Unknown => self.end(now, "the item is not in the config any more"),
            Tenure::Here(_) | Tenure::Away | Tenure::Coming(_) => {}
        }
        Next::Go
    }

    /// Returns the exit code if no command has to run here.
    fn leave_to_others(&mut self, now: Time) -> Option<ExitCode> {
        let elsewhere = self.elsewhere.as_mut().filter(|_| self.job.is_none())?;
        let state = StateArgs { socket: self.socket.clone(), ..self.args.state.clone() };
        let client = || Client::on(&state, self.args.id.as_deref()).ok();
        match elsewhere.look(client, &self.args.item, now) {
            Business::Open => None,
            Business::Theirs => Some(ExitCode::SUCCESS),
            Business::Nobodys => {
                self.say("no server holds the item, so the command runs nowhere: see `flip why`");
                Some(ExitCode::from(UNABLE))
            }
        }
    }

    /// Moves the ends of the command and of its network.
    fn set_fuse(&self, term: Term) -> anyhow::Result<()> {
        let burns = term.until.map(|until| Moments::new(until, term.lease).burn);
        self.fuse.set(burns).context("cannot set a timer")?;
        let silence = self.silence.as_ref().map_or(Ok(()), |silence| silence.set(term.until));
        silence.context("cannot set the end of the command's network")
    }

    /// Passes on how far the commands of `first` are.
    fn report(&mut self) {
        for said in self.first.as_mut().map(First::said).unwrap_or_default() {
            if let Some(line) = &mut self.line {
                line.report(&said);
            }
        }
    }

    /// Asks the command to end, if that was not done before.
    fn end(&mut self, now: Time, why: &str) {
        let Some(job) = self.job.as_mut().filter(|job| job.ends.is_none()) else { return };
        job.ends = Some(now);
        job.running.signal(fuse::TERMINATE);
        self.say(&format!("{why}: ending the command"));
    }

    /// Does what is due, and returns when it has to look again.
    fn act(&mut self, now: Time) -> Time {
        let again = now
            + match (&self.line, &self.elsewhere) {
                (Some(_), Some(_)) => elsewhere::PAUSE,
                (Some(_), None) if self.first.as_ref().is_some_and(First::is_left) => first::AGAIN,
                (Some(_), None) => ANSWER,
                (None, _) => AGAIN,
            };
        let Some(job) = self.job.as_ref().filter(|job| !job.killed) else { return again };
        let moments = job.term.until.map(|until| Moments::new(until, job.term.lease));
        let ask = match moments {
            Some(moments) => Some(moments.ask),
            None => job.away.map(|since| since + RETURN),
        };
        if ask.is_some_and(|ask| ask <= now) {
            self.end(now, "this server may not hold the item any more");
        }
        let Some(job) = &mut self.job else { return again };
        let lease_ends = moments.map(|moments| moments.kill);
        let grace_ends = job.ends.map(|since| since + Duration::from_secs(self.args.grace.into()));
        let kill = lease_ends.into_iter().chain(grace_ends).min();
        if kill.is_some_and(|kill| kill <= now) {
            job.killed = true;
            job.ends.get_or_insert(now);
            job.running.kill();
            self.report();
            if let (Some(first), Some(line)) = (&self.first, &mut self.line)
                && !first.is_stuck
            {
                line.report("stuck the `stop` commands have not ended in time; `flip run --grace SECONDS` gives them more");
            }
            self.say("the command has not ended in time: killing it");
            return again;
        }
        let ask = ask.filter(|_| job.ends.is_none());
        [ask, kill, Some(again)].into_iter().flatten().min().unwrap_or(again)
    }

    fn say(&self, what: &str) {
        // In one piece, because the command writes there too. A closed standard error is no reason
        // to fail.
        let _ = io::stderr().write_all(format!("flip run: {}: {what}\n", self.args.item).as_bytes());
    }
}

/// Returns whether enough of a lease is left to begin.
fn may_begin(term: Term, now: Time) -> bool {
    term.until.is_none_or(|until| now <= Moments::new(until, term.lease).begin)
}

/// Returns the exit code for the end of a command, as shells have it.
fn code_of(ended: Ended) -> ExitCode {
    match ended {
        Ended::Code(code) => ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
        Ended::Signal(signal) => by_signal(signal),
    }
}

fn by_signal(signal: i32) -> ExitCode {
    ExitCode::from(u8::try_from(128 + signal).unwrap_or(u8::MAX))
}

/// Tells a service manager that the unit is ready although its command does not run: otherwise the
/// unit would count as failed on every server but one.
fn tell_manager(status: &str) {
    if let Ok(Some(mut service)) = Service::from_environment() {
        service.outside(status, true);
    }
}
