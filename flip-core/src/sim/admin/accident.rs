//! What happens to the cluster before the admin has to repair it: destroyed machines, edits and
//! typos.

use std::net::IpAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use super::machines::{AdminCluster, CommandError, MACHINE_IDS, SPARE_MACHINE, file};
use crate::catalog::Edit;
use crate::io::Command;
use crate::sim::fleet::Mode;

/// One accident, edit or slip. Machines are numbers; those that are gone are left alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Accident {
    /// A machine burns down, with its disk.
    Burns(usize),
    /// All machines lose their power for a moment.
    PowerCut,
    /// One machine is switched off and on.
    Restarts(usize),
    /// The disk of a machine is copied, or goes back to its copy.
    Snapshot(usize),
    /// Somebody types an edit on a machine.
    Edited(usize, Edit),
    /// Somebody types an edit on a machine, and takes it back after some seconds.
    Slip(usize, Edit, Edit),
    /// A machine gets another address, and somebody enters it in time.
    Moves(usize, u8),
    /// A spare machine is entered and started.
    Grows(usize),
    /// A machine reads a config file of the next version, with these items.
    Reloads(usize, Vec<&'static str>),
    /// A server is drained.
    Drained(usize, usize),
}

fn settings(key: &str, value: Value) -> Map<String, Value> {
    Map::from_iter([(key.to_owned(), value)])
}

fn change_server(server: usize, key: &str, value: Value) -> Edit {
    Edit::ChangeServer { id: MACHINE_IDS[server].to_owned(), change: settings(key, value) }
}

fn change_item(item: &str, key: &str, value: Value) -> Edit {
    Edit::ChangeItem { system: "job".into(), item: item.into(), change: settings(key, value) }
}

fn address(last: usize) -> String {
    format!("10.0.0.{last}")
}

/// Draws what happens, and the pause after it.
pub(super) fn draw(rng: &mut StdRng) -> (Accident, Duration) {
    let (at, other) = (rng.random_range(0..3), rng.random_range(0..3));
    let item = *["x", "y"].choose(rng).expect("one of two");
    let accident = match rng.random_range(0..20) {
        0..3 => Accident::Burns(at),
        3..5 => Accident::PowerCut,
        5 => Accident::Restarts(at),
        6..8 => Accident::Snapshot(at),
        8 => Accident::Edited(at, Edit::SetItem { system: "job".into(), value: "z".into(), new: true }),
        9 => Accident::Edited(at, Edit::RemoveItem { system: "job".into(), item: item.into() }),
        10 => Accident::Edited(at, change_item(item, "prefer", MACHINE_IDS[other].into())),
        11 => Accident::Edited(at, change_item(item, "servers", json!([MACHINE_IDS[other]]))),
        12 => Accident::Edited(at, change_server(other, "votes", false.into())),
        13 => Accident::Edited(at, Edit::RemoveServer { id: MACHINE_IDS[other].into() }),
        14 => {
            let value = settings("ip", address(44).into());
            let add = Edit::SetServer { id: "d".into(), value, new: true };
            Accident::Slip(at, add, Edit::RemoveServer { id: "d".into() })
        }
        15 => {
            let right = change_server(other, "ip", address(1 + other).into());
            Accident::Slip(at, change_server(other, "ip", address(90).into()), right)
        }
        16 => Accident::Moves(at, rng.random_range(50..60)),
        17 => Accident::Grows(at),
        18 => Accident::Reloads(at, vec!["x", "y", "w"]),
        _ => Accident::Drained(at, other),
    };
    (accident, Duration::from_millis(rng.random_range(100..4000)))
}

/// What the admin wants: the items that shall be up, and the machines that shall run.
#[derive(Clone, Debug)]
pub(super) struct AdminGoal {
    pub(super) items: Vec<String>,
    pub(super) members: Vec<usize>,
    /// Edits that got no response. They may have been applied.
    pub(super) unsure: Vec<Edit>,
}

impl AdminGoal {
    /// Notes an edit that was made.
    pub(super) fn note(&mut self, edit: &Edit) {
        let at = |id: &String| MACHINE_IDS.iter().position(|known| known == id).expect("one of them");
        match edit {
            Edit::SetItem { value: Value::String(name), .. } => self.items.push(name.clone()),
            Edit::RemoveItem { item, .. } => self.items.retain(|name| name != item),
            Edit::RemoveServer { id } => self.members.retain(|member| *member != at(id)),
            _ => {}
        }
    }
}

/// Types an edit on a machine. Returns a line about it, as an error if it has had no effect.
fn type_edit(
    machines: &mut AdminCluster,
    wanted: &mut AdminGoal,
    at: usize,
    edit: &Edit,
) -> Result<String, String> {
    let typed = format!("on {}: {edit}", MACHINE_IDS[at]);
    match machines.edit(at, vec![edit.clone()]) {
        Ok(done) => {
            wanted.note(edit);
            Ok(format!("{typed}: {done}"))
        }
        Err(error) => {
            if matches!(error, CommandError::NoAnswer) {
                wanted.unsure.push(edit.clone());
            }
            Err(format!("{typed}: {error}"))
        }
    }
}

/// Returns the line of an edit, whatever has become of it.
fn line(result: Result<String, String>) -> String {
    result.unwrap_or_else(|line| line)
}

impl Accident {
    /// Lets it happen. Returns a line about it.
    pub(super) fn happen(&self, machines: &mut AdminCluster, wanted: &mut AdminGoal) -> String {
        let living: Vec<_> = wanted.members.iter().copied().filter(|at| !machines.is_gone(*at)).collect();
        let is_there = |at: &usize| living.contains(at);
        match self {
            // Nothing could bring back a cluster whose config has burnt with its last machine.
            Self::Burns(at)
                if is_there(at)
                    && living.iter().any(|other| other != at && machines.knows_cluster(*other)) =>
            {
                machines.fleet.power_off(*at);
                machines.fleet.machines[*at].is_gone = true;
                format!("{} burns down", MACHINE_IDS[*at])
            }
            Self::PowerCut => {
                living.iter().for_each(|at| machines.fleet.power_off(*at));
                living.iter().for_each(|at| machines.fleet.start(*at));
                "power cut".to_owned()
            }
            Self::Restarts(at) if is_there(at) => {
                machines.reboot(*at);
                format!("{} restarts", MACHINE_IDS[*at])
            }
            Self::Snapshot(at) if is_there(at) => {
                let Some(old) = machines.snapshots.remove(at) else {
                    machines.snapshots.insert(*at, machines.fleet.machines[*at].disk.clone());
                    return format!("snapshot of {}", MACHINE_IDS[*at]);
                };
                machines.fleet.machines[*at].disk = old;
                machines.reboot(*at);
                format!("{} goes back to its snapshot", MACHINE_IDS[*at])
            }
            Self::Edited(at, change) if is_there(at) => line(type_edit(machines, wanted, *at, change)),
            Self::Slip(at, slip, right) if is_there(at) => {
                let before = wanted.clone();
                let response = match type_edit(machines, wanted, *at, slip) {
                    Ok(response) => response,
                    Err(response) => return format!("slip {response}"),
                };
                machines.pass_time(Duration::from_secs(2));
                let back = line(type_edit(machines, wanted, *at, right));
                *wanted = before;
                format!("slip {response}; taken back {back}")
            }
            Self::Moves(at, last) if is_there(at) && living.len() > 1 => {
                let new = IpAddr::from([10, 0, 0, *last]);
                if machines.fleet.machines.iter().any(|machine| machine.addr.ip() == new) {
                    return "nothing".to_owned();
                }

                machines.fleet.power_off(*at);
                let machine = &mut machines.fleet.machines[*at];
                machine.file =
                    machine.file.replace(&format!("\"{}\"", machine.addr.ip()), &format!("\"{new}\""));
                machine.addr.set_ip(new);

                let other = *living.iter().find(|other| *other != at).expect("there is another one");
                let change = change_server(*at, "ip", new.to_string().into());
                let response = line(type_edit(machines, wanted, other, &change));
                machines.pass_time(Duration::from_secs(1));
                machines.fleet.start(*at);
                format!("{} moves to {last}; {response}", MACHINE_IDS[*at])
            }
            Self::Grows(at) if is_there(at) && !wanted.members.contains(&SPARE_MACHINE) => {
                let value = Map::from_iter([
                    ("ip".to_owned(), address(4).into()),
                    ("systems".to_owned(), json!(["job"])),
                ]);
                let added =
                    type_edit(machines, wanted, *at, &Edit::SetServer { id: "d".into(), value, new: true });
                if added.is_ok() {
                    wanted.members.push(SPARE_MACHINE);
                    machines.fleet.start(SPARE_MACHINE);
                }
                line(added)
            }
            Self::Reloads(at, items) if is_there(at) => {
                let version = machines.version(*at) + 1;
                let text = file(MACHINE_IDS[*at], version, items);
                machines.fleet.machines[*at].file = text.clone();
                let response = machines.command(*at, Command::File { text, scripts: Vec::new() });
                if response.is_ok() {
                    // Edits of items that are not in the file stay.
                    let more = items.iter().map(|item| (*item).to_owned());
                    let more: Vec<_> = more.filter(|item| !wanted.items.contains(item)).collect();
                    wanted.items.extend(more);
                    wanted.members = machines.named(*at);
                }
                format!("{} reads version {version}: {response:?}", MACHINE_IDS[*at])
            }
            Self::Drained(at, server) if is_there(at) && is_there(server) => {
                let response = machines.command(*at, Command::Drain { server: MACHINE_IDS[*server].into() });
                format!("drain {}: {response:?}", MACHINE_IDS[*server])
            }
            _ => "nothing".to_owned(),
        }
    }
}
