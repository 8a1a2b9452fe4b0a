//! The errors of systems that cannot be opened.

use std::{fmt, io};

use super::guest::panic_error;

/// The reason why the systems could not be opened.
#[derive(Debug)]
pub enum OpenError {
    /// The config names a handler that does not exist. Nothing was changed.
    UnknownHandler {
        /// Name of the system.
        system: String,
        /// `alive`, `down` or `post`.
        key: &'static str,
        /// The handler.
        name: String,
        /// The existing handlers.
        known: Vec<String>,
    },
    /// `alive` and `down` of a system do not match. Nothing was changed.
    Mismatch {
        /// Name of the system.
        system: String,
        /// The name under `alive`.
        alive: String,
        /// The name under `down`.
        down: String,
        /// The name that `down` should have.
        expected: String,
    },
    /// The system cannot handle an item. Nothing was changed.
    Item {
        /// Name of the system.
        system: String,
        /// The item.
        item: String,
        /// The expected kind of item.
        what: &'static str,
    },
    /// A setting of a system is wrong. Nothing was changed.
    Setting {
        /// Name of the system.
        system: String,
        /// The key within its `config`.
        key: &'static str,
        /// The expected and the actual value.
        what: String,
    },
    /// The program's function that creates the system has panicked.
    Panicked {
        /// Name of the system.
        system: String,
        /// The message of the panic.
        message: String,
    },
    /// This process lacks a capability that the system needs. Nothing was changed.
    Capability {
        /// The missing capability.
        missing: &'static str,
    },
    /// The kernel refused something else.
    Kernel {
        /// The attempted action, to be read after "cannot".
        doing: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownHandler { system, key, name, known } => {
                let known = known.join(", ");
                write!(f, "system {system}: unknown handler {name:?} under {key:?}; available: {known}")?;
                if cfg!(feature = "lua") {
                    return Ok(());
                }
                f.write_str("; addresses need the crate's feature `ip`, and scripts its feature `lua`")
            }
            Self::Mismatch { system, alive, down, expected } => write!(
                f,
                "system {system}: the \"down\" handler {down:?} does not match the \"alive\" handler \
                 {alive:?}; expected {expected:?}"
            ),
            Self::Item { system, item, what } => write!(f, "system {system}: item {item:?}: expected {what}"),
            Self::Setting { system, key, what } => write!(f, "system {system}: config.{key}: {what}"),
            Self::Panicked { system, message } => {
                write!(f, "system {system}: its creation {}", panic_error(message))
            }
            Self::Capability { missing } => write!(f, "{}", capability_missing(missing)),
            Self::Kernel { doing, source: _ } => write!(f, "cannot {doing}"),
        }
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        if let Self::Kernel { source, .. } = self { Some(source) } else { None }
    }
}

/// Returns the message for a missing capability, with the remedy.
pub(crate) fn capability_missing(missing: &str) -> String {
    format!(
        "{missing} is missing: restart flip as root, or grant it the required capabilities (systemd: \
         AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW; otherwise: setcap cap_net_admin,cap_net_raw+ep)"
    )
}
