//! A claim on an item of a script names the *definition* that runs (rule R16). Leases go by name,
//! but an edit can give a disk to another name, and flip does not know what a script runs.
//!
//! So a voter never promises two definitions at once that were in none of its configs together. Any
//! two quorums share a voter, so two such definitions never run at once.
//!
//! ```text
//!  revision of the voter's config   1        2
//!  db                               ├─ A ────┤├─ B ─────▶     B waits for X, and Y for A
//!  app                              ├─ X ────┤├─ Y ─────▶
//!  mail                             ├─ M ───────────────▶     M waits for nothing
//! ```
//!
//! The holder of `db` first stops what only A has. Then it names B as *kept*, which replaces its
//! promise of A. It starts the rest of B when a quorum has *cleared* B. So no definition waits for
//! the start of another.
//!
//! `history` has the revisions, `promises` the voter's side, and `claims` the holder's.

mod claims;
mod history;
mod promises;

pub(crate) use claims::NamedDefinitions;
pub(crate) use history::DefinitionHistory;
pub(crate) use promises::{PromisedDefinition, PromisedDefinitions};
