//! The steps of a scenario, as they are written on the command line.

use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use flip::Profile;

use crate::meter::CpuLimit;

/// An event, or a setting for the events after it. [`Step::HELP`] describes each.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Join(usize),
    Leave(usize),
    Kill(usize),
    KillVoter(usize),
    Return(usize),
    Cut(Duration),
    Spread(usize),
    Add(usize),
    Remove(usize),
    Tag,
    Scrape,
    Wait(Duration),
    Rest(Duration),
    Profile(Profile),
    FlushTime(Duration),
    Patience(Duration),
    Budget(Duration),
    Limit(CpuLimit),
    LimitEnd(Duration),
    Delay(Duration),
}

impl Step {
    pub const HELP: &str = "\
Events, each of which prints a line of JSON. Without a number, it is 1:
  join:N            N members start at once. The first three are the seeds
  leave:N, kill:N   The oldest N members that do not vote leave, or are cut off
  kill-voter:N      The same for voters
  return:N          The last N members that have gone start again under their ids
  cut:SECONDS       A member, each time another one, is cut off for so long
  spread:N          All members declare a second system, with N jobs
  add:N, remove:N   A member adds or removes N jobs, two a second
  tag, scrape       A member sets a tag, or encodes its metrics
  wait:SECONDS      Nothing happens
  rest:SECONDS      The same, and its cost is subtracted from that of later events

Settings for the events after them:
  profile:NAME      fast, lan or wan, for members that start
  flush:MS          How long a handler takes to return [20]
  patience:SECONDS  The longest time that an event may take [60]
  budget:SECONDS    The processor time after which the run ends with 3
  share:CORES       Each member has this share of a modelled core
  cores:CORES       All members share this many
  for:SECONDS       That limit ends after so long, and each member has a core
  unlimited         Work takes no virtual time, as at the start
  delay:MS          Added to the transit time of each datagram";
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (name, value) = text.split_once(':').unwrap_or((text, "1"));
        Ok(match name {
            "join" => Self::Join(count(value)?),
            "leave" => Self::Leave(count(value)?),
            "kill" => Self::Kill(count(value)?),
            "kill-voter" => Self::KillVoter(count(value)?),
            "return" => Self::Return(count(value)?),
            "cut" => Self::Cut(seconds(value)?),
            "spread" => Self::Spread(count(value)?),
            "add" => Self::Add(count(value)?),
            "remove" => Self::Remove(count(value)?),
            "tag" => Self::Tag,
            "scrape" => Self::Scrape,
            "wait" => Self::Wait(seconds(value)?),
            "rest" => Self::Rest(seconds(value)?),
            "profile" if value == "fast" => Self::Profile(Profile::Fast),
            "profile" if value == "lan" => Self::Profile(Profile::Lan),
            "profile" if value == "wan" => Self::Profile(Profile::Wan),
            "flush" => Self::FlushTime(seconds(value)? / 1000),
            "patience" => Self::Patience(seconds(value)?),
            "budget" => Self::Budget(seconds(value)?),
            "for" => Self::LimitEnd(seconds(value)?),
            "share" => Self::Limit(CpuLimit::Each(positive(value)?)),
            "cores" => Self::Limit(CpuLimit::Shared(positive(value)?)),
            "unlimited" => Self::Limit(CpuLimit::Unlimited),
            "delay" => Self::Delay(seconds(value)? / 1000),
            _ => bail!("unknown step {text}; see --help"),
        })
    }
}

fn count(text: &str) -> anyhow::Result<usize> {
    text.parse().with_context(|| format!("{text} is not a whole number"))
}

fn seconds(text: &str) -> anyhow::Result<Duration> {
    let time = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.with_context(|| format!("{text} is not a time"))
}

fn positive(text: &str) -> anyhow::Result<f64> {
    text.parse().ok().filter(|number| *number > 0.0).with_context(|| format!("{text} is not above 0"))
}
