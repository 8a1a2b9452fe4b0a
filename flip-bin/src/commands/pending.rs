//! Says what items wait for, while a command waits for them.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use flip_core::why::{Wait, Why};

use crate::client::{Client, Error, encoded};
use crate::shared::explain;
use crate::shared::outcome::Failure;

/// Most moves take less time than this.
const USUAL: Duration = Duration::from_secs(3);
/// The pause between two questions.
const PAUSE: Duration = Duration::from_secs(1);
/// The number of items that are explained. The others usually wait for the same.
const SHOWN: usize = 3;

/// The reasons that the operator was told.
pub struct Pending {
    next: Instant,
    told: BTreeMap<String, Vec<Discriminant<Wait>>>,
}

impl Pending {
    /// Begins when the command begins to wait.
    pub fn new() -> Self {
        Self { next: Instant::now() + USUAL, told: BTreeMap::new() }
    }

    /// Prints what `flip why` calls pending about these items, if it is time and something new.
    pub fn tell(&mut self, asks: &Client, items: &[String]) -> Result<(), Failure> {
        if Instant::now() < self.next {
            return Ok(());
        }
        self.next = Instant::now() + PAUSE;
        for item in items.iter().take(SHOWN) {
            let why: Why = match asks.get(&format!("/v1/why/{}", encoded(item))) {
                Ok(why) => why,
                // It has just been removed.
                Err(Error::Refused(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            // Their times and numbers change all the while.
            let kinds: Vec<_> = why.waits.iter().map(discriminant).collect();
            if !kinds.is_empty() && self.told.get(item) != Some(&kinds) {
                writeln!(io::stderr(), "{} waits: {}", why.item, explain::pending(&why).join("; "))?;
                self.told.insert(item.clone(), kinds);
            }
        }
        Ok(())
    }
}
