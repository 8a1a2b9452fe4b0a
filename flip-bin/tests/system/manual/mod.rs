//! Types the task pages of the manual, as they stand, on hosts that have only the package. A client
//! runs during each task, and afterwards the judge cuts the power.

mod alerts;
mod client;
mod judge;
mod logs;
mod misbehaviour;
mod page;
mod reader;
mod sections;
mod site;

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use self::alerts::Scrape;
use self::client::{ADDRESSES, Client, ClientLog};
use self::page::{Action, Page, STEPS_FOLDER, Start, Step, Task};
use self::reader::Reader;
use self::site::{Age, Site};
use crate::support::in_repository;

const TASKS_IN_A_YEAR: usize = 15;

/// Returns the names of the pages under "Tasks" in the index, and of all others that have steps.
fn task_pages() -> Result<BTreeSet<String>> {
    let index = fs::read_to_string(in_repository("docs/README.md")).unwrap();
    let section = index.split("\n## ").find(|section| section.starts_with("Tasks")).unwrap();
    let links = section.split("](").skip(1).map(|rest| rest.split(')').next().unwrap());
    let mut names: BTreeSet<_> = links.map(|file| file.trim_end_matches(".md").to_owned()).collect();

    for entry in fs::read_dir(in_repository(STEPS_FOLDER))? {
        names.insert(entry?.file_name().to_string_lossy().trim_end_matches(".steps").to_owned());
    }
    Ok(names)
}

/// Types a task while the client runs, and judges the result.
fn perform(site: &mut Site, task: &Task) -> Result<()> {
    let began = Instant::now();
    site.let_weeks_pass()?;

    let is_new = task.starts.contains(&Start::Nothing);
    let before =
        Scrape::of(site, &if is_new { Vec::new() } else { judge::members(&judge::await_healthy(site)?.0) })?;
    let client = Client::start(&site.lab)?;
    let reader = Reader::begin()?;
    for (at, step) in task.steps.iter().enumerate() {
        site.perform(&step.action).with_context(|| format!("line {}", step.line))?;

        // A host that is shutting down would kill the question.
        let is_rebooting =
            matches!(task.steps.get(at + 1), Some(Step { action: Action::AwaitReboot(_), .. }));
        if task.is_planned && !is_rebooting {
            reader::check_hints_are_calm(site).with_context(|| format!("line {}", step.line))?;
        }
    }
    let (status, _) = judge::await_healthy(site)?;

    let members = judge::members(&status);
    if task.is_planned {
        reader.check_warnings(site, &task.warnings)?;
        Scrape::of(site, &members)?.check_alerts(&before, &[], &[])?;
    }

    let log = client.stop()?;
    // Another tool may have had the addresses of a new cluster.
    if !is_new {
        check_no_invented_moves(site, &reader, &log, &members)?;
    }
    for ip in ADDRESSES.into_iter().filter(|_| !is_new) {
        match task.outage {
            Some(promised) => log.check_outage(ip, promised)?,
            None => log.check_lossless(ip)?,
        }
    }

    let typed = began.elapsed();
    judge::judge(site).context("the judge")?;
    site.age = site.age.max(Age::Tested);
    println!("{}: typed in {typed:.0?}, judged after {:.0?}", task.name, began.elapsed());
    Ok(())
}

/// Checks that the kernels have seen each move of an address that `flip why` lists. A daemon that
/// was restarted has forgotten some.
fn check_no_invented_moves(site: &Site, reader: &Reader, log: &ClientLog, members: &[String]) -> Result<()> {
    for ip in ADDRESSES {
        let seen: Vec<_> =
            log.arrivals(ip).into_iter().filter_map(|position| site.name_at(position)).collect();
        for host in members {
            let said = reader.arrivals(site, host, &ip.to_string())?;
            ensure!(
                reader::is_subsequence(&said, &seen),
                "{host} says that {ip} came to {said:?}, not {seen:?}"
            );
        }
    }
    Ok(())
}

/// Runs `work` on a new cluster, and adds the logs of its hosts to an error.
fn on_cluster(start: Start, work: impl FnOnce(&mut Site) -> Result<()>) -> Result<()> {
    let mut site = Site::new(start)?;
    let ready = if start == Start::Nothing { Ok(()) } else { judge::await_healthy(&site).map(drop) };
    ready.and_then(|()| work(&mut site)).inspect_err(|_| println!("{}", site.logs()))
}

/// Types the tasks of a page that begin with this cluster, one after the other. Those that begin
/// with nothing each get hosts of their own.
fn type_page(name: &str, start: Start) -> Result<()> {
    let mut tasks = Page::read(name)?.tasks;
    tasks.retain(|task| task.starts.contains(&start));
    ensure!(!tasks.is_empty(), "no task of {name} begins with {start:?}");

    let together = if start == Start::Nothing { 1 } else { tasks.len() };
    for tasks in tasks.chunks(together) {
        on_cluster(start, |site| {
            tasks.iter().try_for_each(|task| perform(site, task).context(task.name.clone()))
        })?;
    }
    Ok(())
}

/// Types tasks of all pages in a drawn order, on one cluster.
fn live_a_year(seed: u64) -> Result<()> {
    let mut tasks = Vec::new();
    for name in task_pages()? {
        tasks.extend(Page::read(&name)?.tasks);
    }

    let mut rng = StdRng::seed_from_u64(seed);
    on_cluster(if seed.is_multiple_of(3) { Start::Pair } else { Start::Three }, |site| {
        for _ in 0..TASKS_IN_A_YEAR {
            let fits =
                |task: &&Task| task.condition.as_ref().is_some_and(|test| site.run("web1", test).is_ok());
            let possible: Vec<_> = tasks.iter().filter(fits).collect();
            let task = possible.choose(&mut rng).context("no task fits")?;
            perform(site, task).with_context(|| format!("year {seed}: {}", task.name))?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "interop"]
fn readme_from_nothing() -> Result<()> {
    type_page("README", Start::Nothing)
}

#[test]
#[ignore = "interop"]
fn start_from_nothing() -> Result<()> {
    type_page("start", Start::Nothing)
}

#[test]
#[ignore = "interop"]
fn servers_on_three() -> Result<()> {
    type_page("servers", Start::Three)
}

#[test]
#[ignore = "interop"]
fn servers_on_a_pair() -> Result<()> {
    type_page("servers", Start::Pair)
}

#[test]
#[ignore = "interop"]
fn change_config_on_three() -> Result<()> {
    type_page("change-config", Start::Three)
}

#[test]
#[ignore = "interop"]
fn maintenance_on_three() -> Result<()> {
    type_page("maintenance", Start::Three)
}

#[test]
#[ignore = "interop"]
fn stop_everywhere_on_three() -> Result<()> {
    type_page("stop-everywhere", Start::Three)
}

#[test]
#[ignore = "long, because CI types this page on three servers"]
fn stop_everywhere_on_a_pair() -> Result<()> {
    type_page("stop-everywhere", Start::Pair)
}

#[test]
#[ignore = "long, because a basic test runs the script of this page"]
fn scripts_details_on_three() -> Result<()> {
    type_page("scripts-details", Start::Three)
}

#[test]
#[ignore = "interop"]
fn checks_on_a_pair() -> Result<()> {
    type_page("checks", Start::Pair)
}

#[test]
#[ignore = "interop"]
fn scripts_on_three() -> Result<()> {
    type_page("scripts", Start::Three)
}

#[test]
#[ignore = "interop"]
fn services_on_three() -> Result<()> {
    type_page("services", Start::Three)
}

#[test]
#[ignore = "interop"]
fn services_details_on_three() -> Result<()> {
    type_page("services-details", Start::Three)
}

#[test]
#[ignore = "long, because CI has other tests of the watchdog"]
fn watchdog_on_three() -> Result<()> {
    type_page("watchdog", Start::Three)
}

#[test]
#[ignore = "long, because CI types this page on a running cluster"]
fn services_from_nothing() -> Result<()> {
    type_page("services", Start::Nothing)
}

#[test]
#[ignore = "interop"]
fn run_on_three() -> Result<()> {
    type_page("run", Start::Three)
}

#[test]
#[ignore = "long, because CI types this page on three servers"]
fn change_config_on_a_pair() -> Result<()> {
    type_page("change-config", Start::Pair)
}

#[test]
#[ignore = "long, because CI types this page on three servers"]
fn maintenance_on_a_pair() -> Result<()> {
    type_page("maintenance", Start::Pair)
}

#[test]
#[ignore = "long, because CI types this page on a pair"]
fn checks_on_three() -> Result<()> {
    type_page("checks", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn monitoring_on_three() -> Result<()> {
    type_page("monitoring", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn upgrade_on_three() -> Result<()> {
    type_page("upgrade", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn troubleshooting_on_three() -> Result<()> {
    type_page("troubleshooting", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn voters_on_three() -> Result<()> {
    type_page("voters", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn merging_on_three() -> Result<()> {
    type_page("merging", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn ocf_on_three() -> Result<()> {
    type_page("ocf", Start::Three)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn keepalived_from_nothing() -> Result<()> {
    type_page("keepalived", Start::Nothing)
}

#[test]
#[ignore = "long, because fewer people type it"]
fn clouds_on_three() -> Result<()> {
    type_page("clouds", Start::Three)
}

#[test]
#[ignore = "system"]
fn each_block_of_a_task_page_is_typed_or_says_why_not() -> Result<()> {
    for name in task_pages()? {
        let page = Page::read(&name)?;
        page.untyped.iter().for_each(|block| println!("not typed: {block}"));

        for task in &page.tasks {
            let has_test =
                |start| include_str!("mod.rs").contains(&format!("type_page({name:?}, Start::{start:?})"));
            ensure!(task.starts.iter().all(has_test), "no test types {} from {:?}", task.name, task.starts);
        }
    }
    Ok(())
}

#[test]
#[ignore = "system"]
fn a_page_and_its_steps_have_to_fit() {
    let page = "# Title\n\n```sh\nflip status\n```\n";
    let parse = |steps: &str| Page::parse("page", page, &format!("## Title\ntask from three\n{steps}"));
    assert!(parse("block 1 on web1").is_ok());

    for (steps, expected) in [
        ("", "page.md:3: page.steps has no step for this block"),
        ("block 1 on web1\nblock 2 on web1", "page.steps:4 (Title): there is no block 2"),
        ("block 1 on web1\nblock 1 on web2", "block 1 already has a step"),
        ("block 1 power off web1", "is no step for a block"),
        ("on web1", "needs `block N`"),
        ("## Renamed\nblock 1 on web1", "page.steps:3: the page has no heading `Renamed`"),
    ] {
        let error = parse(steps).err().map(|error| format!("{error:#}")).unwrap_or_default();
        assert!(error.contains(expected), "{steps}: {error}");
    }
}

/// `FLIP_SEEDS` is the number of years, which run side by side, and `FLIP_SEED` the first one.
#[test]
#[ignore = "long, because a year takes a quarter of an hour"]
fn years_of_operation() -> Result<()> {
    let number = |name: &str, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let (first, count) = (number("FLIP_SEED", 1)?, number("FLIP_SEEDS", 3)?);

    let live = |seed| live_a_year(seed).inspect_err(|error| println!("{error:#}")).is_ok();
    let right = std::thread::scope(|scope| {
        let years: Vec<_> = (first..first + count).map(|seed| scope.spawn(move || live(seed))).collect();
        years.into_iter().filter_map(|year| year.join().ok()).filter(|is_right| *is_right).count()
    });
    ensure!(right as u64 == count, "{right} of {count} years have ended right");
    Ok(())
}

/// An earlier `flip export` listed the voters, so a server that started with its output never
/// voted.
#[test]
#[ignore = "long, because it waits for a cluster that never gets healthy"]
fn the_judge_rejects_a_server_that_never_votes() -> Result<()> {
    let steps = r#"
## The old recipe
task from three
new host web4 at 10.0.0.4
on web1: flip server add web4 10.0.0.4; cp -p /etc/flip/key /shared
    flip export | sed '1a "voters": ["web1", "web2", "vote"],' >/shared/cluster.json
on web4: cp -p /shared/key /shared/cluster.json /etc/flip; systemctl enable --now flip
    eventually sh -c 'flip export | grep voters'
on web1: flip drain vote; flip server remove vote"#;
    let task = Page::parse("recipe", "# The old recipe", steps)?.tasks.remove(0);

    let error = on_cluster(Start::Three, |site| perform(site, &task)).err().context("it has passed")?;
    ensure!(format!("{error:#}").contains("web4: has no vote"), "{error:#}");
    Ok(())
}
