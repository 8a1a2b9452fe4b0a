//! Starts a member from the daemon's config file. flip-systems reads the file, and assembles the
//! node as for any of its programs. The agent then owns that node's `EventLoop`, which serves the
//! file's addresses, scripts and checks.

use std::path::Path;

use flip_core::config::DEFAULT_PORT;
use flip_core::internal::ServerFile;
use flip_runtime::driver::Driver;
use flip_systems::Registry;
use flip_systems::flip::files::{ConfigBundle, read_text};
use flip_systems::flip::{self as systems, state_paths};
pub(super) use flip_systems::internal::{EventLoop, Wakeup};
use flip_systems::internal::{ProgramFile, StateLocation, log_warnings};
use serde_json::{Map, Value, json};

use super::Settings;
use super::ports::parse_address;
use crate::error::{Error, ErrorKind, ErrorSource};

/// A config file that was read, with the settings of the builder.
pub(super) struct MemberFile {
    bundle: ConfigBundle,
    state: StateLocation,
}

impl MemberFile {
    pub(super) fn read(path: &Path, settings: &Settings) -> Result<Self, Error> {
        let state = match &settings.state_dir {
            Some(dir) => StateLocation::Below(dir.clone()),
            None if settings.network.is_some() => StateLocation::Nowhere,
            None => StateLocation::Shared(state_paths::default_state_dir().ok_or_else(|| {
                Error::invalid("neither XDG_STATE_HOME nor HOME is set; choose a directory with `state_dir`")
            })?),
        };

        let keys = overridden_keys(path, settings)?;
        let file = ProgramFile { path, id: settings.id.as_deref(), keys: &keys, state: &state };
        let mut bundle = file.read(&Registry::default())?;
        log_warnings(&bundle.warnings);

        // A file that lists the servers has to stay the same for all, so the node makes an edit.
        bundle.local.priority = settings.priority;
        if let Some((entry, priority)) = bundle.joining.as_mut().zip(settings.priority) {
            entry.insert("priority".into(), priority.into());
        }
        Ok(Self { bundle, state })
    }

    pub(super) fn server_file(&self) -> ServerFile {
        self.bundle.server_file()
    }

    /// Waits until the server is in its cluster, and opens its systems.
    pub(super) async fn start(self) -> Result<(EventLoop, Driver), Error> {
        // The agent logs the events.
        let builder = ProgramFile::builder(self.bundle, self.state).program(());
        Ok(builder.assemble().await?.into_parts().await?)
    }
}

/// Returns the keys that the builder's settings replace in the file.
fn overridden_keys(path: &Path, settings: &Settings) -> Result<Map<String, Value>, Error> {
    let without_key = [
        (settings.advertise.is_some(), "`advertise`: a server listens at the address that the others use"),
        (!settings.accepted_secret.is_empty(), "`also_accept`: change the key with `flip key`"),
        (settings.recover_after.is_some(), "`recover_after`: call `force_quorum`"),
    ];
    if let Some((_, what)) = without_key.into_iter().find(|(is_set, _)| *is_set) {
        return Err(Error::invalid(format!("a config file does not go with {what}")));
    }

    let bind = settings.bind.as_ref().map(|bind| parse_address("bind", bind, DEFAULT_PORT)).transpose()?;
    let for_joining = [
        ("bind", bind.map(|addr| json!(addr.ip()))),
        ("port", bind.map(|addr| json!(addr.port()))),
        ("bootstrap_expect", settings.expect.map(Value::from)),
        ("votes", settings.votes.map(Value::from)),
    ];
    let lists_servers = || read_text(path).is_ok_and(|text| !flip_core::config::is_join_config(&text));
    if for_joining.iter().any(|(_, value)| value.is_some()) && lists_servers() {
        let path = path.display();
        return Err(Error::invalid(format!(
            "{path} lists the servers, so `bind`, `expect` and `votes` do not apply; edit its `servers` or `voters`"
        )));
    }

    let for_any_file = [
        ("join", (!settings.seeds.is_empty()).then(|| json!(settings.seeds))),
        ("profile", settings.profile.map(|profile| json!(profile.name_and_lease().0))),
        ("forget_after", settings.forget_after.map(|delay| json!(delay.as_millis() as u64))),
    ];
    let keys = for_joining.into_iter().chain(for_any_file);
    Ok(keys.filter_map(|(key, value)| Some((key.to_owned(), value?))).collect())
}

#[doc(hidden)]
impl From<systems::Error> for Error {
    fn from(error: systems::Error) -> Self {
        use systems::Error::*;

        let kind = match &error {
            File(_) | Config(_) | Systems(_) | Checks(_) => ErrorKind::InvalidInput,
            State(_) | Bind(_) | Listen { .. } | Witness { .. } | Kernel { .. } | Observe(_) => ErrorKind::Io,
            Join(_) | Refused { .. } => ErrorKind::Conflict,
            Late => ErrorKind::TimedOut,
        };
        // `Debug` has the text with its causes.
        Self::new(kind, format!("{error:?}")).caused_by(Some(ErrorSource::new(error)))
    }
}
