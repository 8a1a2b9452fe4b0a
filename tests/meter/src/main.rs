//! The command line of the meter, a benchmark of flip-cluster under virtual time. For example,
//! `flip-meter 4096 join:3 rest:5 kill` starts three members with 4096 shards, measures their idle
//! cost for five seconds, and kills one member. Each event prints one line of JSON.

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use flip_meter::{CountingAllocator, Scenario, Step};
use serde_json::json;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const USAGE: &str = "\
Runs members of flip-cluster under virtual time, and prints what each event costs them.

Usage: [SEED=N] flip-meter SHARDS STEP...";

/// The exit code of a run that has used up its processor time.
const OVER_BUDGET: i32 = 3;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        println!("{USAGE}\n\n{}", Step::HELP);
        return Ok(ExitCode::SUCCESS);
    }

    let [shards, texts @ ..] = &arguments[..] else { bail!("{USAGE}") };
    let shards = shards.parse().with_context(|| format!("{shards} is not a number of shards"))?;
    let steps: Vec<Step> = texts.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let seed = match std::env::var("SEED") {
        Ok(seed) => seed.parse().context("SEED is not a number")?,
        Err(_) => 1,
    };

    let mut scenario = Scenario::new(shards, seed);
    for (step, text) in steps.into_iter().zip(texts) {
        if let Some(report) = scenario.take(step).await? {
            let mut line = json!(report);
            line["step"] = json!(text);
            println!("{line}");
        }
        if scenario.is_over_budget() {
            std::process::exit(OVER_BUDGET);
        }
    }

    // Exiting skips the destructors, because dropping a thousand members takes long.
    std::process::exit(0);
}
