//! The fault tester: `scripts/dev/faults` builds and runs it.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Parser;
use flip_tests::faults::{self, Checker, Options, rolling};

/// Tests real daemons under random faults and changes of members. Needs root and nftables. Exits with
/// 1 if a promise is broken, and with 2 if the test could not be run.
#[derive(Parser)]
struct Cli {
    /// The daemon to test.
    flip: PathBuf,
    /// Repeats the draws of an earlier run, but not its timing. Default: from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// No round begins after this time. A round takes about 20 s.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Goes on after violations that the other checkers find, as far as possible.
    #[arg(long, value_name = "CHECKER")]
    only: Option<Checker>,
    /// Replaces all five members one by one, without faults, and prints the longest gap.
    #[arg(long, conflicts_with_all = ["seed", "seconds", "only"])]
    rolling: bool,
    /// Prints the history of a run that passes, too.
    #[arg(long)]
    history: bool,
}

extern "C" fn on_signal(_: libc::c_int) {
    faults::interrupt();
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        // SAFETY: the handler only stores to an atomic.
        unsafe { libc::signal(signal, on_signal as extern "C" fn(libc::c_int) as libc::sighandler_t) };
    }
    let outcome = if cli.rolling {
        rolling::run(&cli.flip)
    } else {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let seed = cli.seed.unwrap_or(now.as_secs());
        eprintln!("seed {seed}, for {} s", cli.seconds);
        // No run takes a year, and a longer time might not fit the clock.
        let duration = Duration::from_secs(cli.seconds.min(365 * 24 * 3600));
        faults::run(&cli.flip, Options { seed, duration, only: cli.only })
    };
    match outcome {
        Ok(outcome) => {
            if cli.history && outcome.passed() {
                println!("{}", outcome.history());
            }
            println!("{outcome}");
            ExitCode::from(u8::from(!outcome.passed()))
        }
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}
