//! The paths of earlier releases, for items that have moved or were renamed. Each module here is
//! re-exported by the module that it is named after.

/// Each row is `name = path { New as Old }`: a module `name` with the old names of items in `path`.
macro_rules! renamed_items {
    ($($(#[$cfg:meta])* $name:ident = $($path:ident)::+ { $($names:tt)* })*) => {$(
        $(#[$cfg])*
        pub(crate) mod $name {
            #[doc(hidden)]
            pub use crate::$($path)::+::{$($names)*};
        }
    )*};
}

/// The same rows, for a public module `name` that also has all present items of `path`.
macro_rules! moved_modules {
    ($($(#[$cfg:meta])* $name:ident = $($path:ident)::+ { $($names:tt)* })*) => {$(
        $(#[$cfg])*
        #[doc(hidden)]
        pub mod $name {
            pub use crate::$($path)::+::{*, $($names)*};
        }
    )*};
}

renamed_items! {
    flip = flip {
        CommandError as Refusal, EVENT_QUEUE_CAPACITY as EVENTS, HistoryEntry as Told,
        HistoryReader as Reader, MAX_HISTORY_BYTES as BYTES, MAX_HISTORY_RECORDS as RECORDS,
        NodeEvent as Happened, NodeExit as End, ProgramRequest as Question, StoreCallback as Stored,
    }
    flip_files = flip::files {
        ConfigBundle as Read, ConfigFiles as Files, ConfigReader as Reader, ConfigReload as Again,
        inspect as look, inspect_copy as look_at_copy, read_text as text, read_with as read_by,
    }
    #[cfg(feature = "lua")]
    lua = lua {
        CallReport as Report, EngineSetup as Setup, ScriptCall as Call, ScriptHook as Hook,
        ScriptLimits as Limits, ScriptOutcome as Said,
    }
    #[cfg(feature = "lua")]
    lua_host = lua::host {
        HostFuture as Answer, NullHost as Nobody, ScriptLogLevel as Level, ScriptLogLine as Line,
        TracingLog as Traced,
    }
    #[cfg(feature = "lua")]
    lua_plugin = lua::plugin { HookPhase as Phase, PluginEvent as Event }
    #[cfg(feature = "lua")]
    lua_script = lua::script { is_valid_name as is_plain }
    run_first = run::first { STOP_RETRY_DELAY as AGAIN, UndoLog as Book, UndoOutcome as Undone }
    system_bus = system::bus {
        BUS_QUEUE_CAPACITY as WAITING, BusMessage as Said, TakeoverCheckResult as Confirmed,
    }
    system_bus_topic = system::bus::topic { DRAINING as OLDER }
    system_memory = system::memory { MAX_RECORDED_CALLS as CALLS }
    system_tasks = system::tasks { RESTART_DELAY as RESTART }
}

pub(crate) mod root {
    #[doc(hidden)]
    pub use crate::check::{Checks, Scripts};
    #[doc(hidden)]
    pub use crate::flip::{files, systems::Systems};
    #[cfg(feature = "ip")]
    #[doc(hidden)]
    pub use crate::linux::interfaces::{InterfaceInfo, interfaces, with_network_of};
    #[doc(hidden)]
    pub use crate::net::udp::{BindError, UdpCounters, UdpEvent, UdpPort};
    #[doc(hidden)]
    pub use crate::net::witness::Witness;
    #[doc(hidden)]
    pub use crate::system::bus::{Bus, BusMessage, TakeoverCheckResult, topic};
    #[doc(hidden)]
    pub use crate::system::{Drift, Leftover, OpenError, SystemReport, bus, memory, post, tasks};
    #[doc(hidden)]
    pub use crate::system::{memory::Memory, post::Post};
    #[doc(hidden)]
    pub use crate::{
        BusMessage as Said, NodeEvent as Happened, SystemReport as Word, TakeoverCheckResult as Confirmed,
        UdpEvent as Received,
    };
    #[doc(hidden)]
    pub use {crate::linux::sys::return_memory, flip_runtime::os::entropy};

    moved_modules! {
        children = process::children {}
        clock = linux::clock { SuspendDetector as Sleep }
        #[cfg(feature = "http")]
        etcd = net::etcd { PoolListing as Listed }
        #[cfg(feature = "ip")]
        host = linux::host {}
        #[cfg(feature = "ip")]
        interfaces = linux::interfaces {}
        join = net::join {}
        lookup = net::lookup { resolve_host as look_up, resolve_with_port as look_up_with_port }
        privileges = linux::privileges {
            ProcessPrivileges as Held, current_privileges as held, drop_privileges as give_up,
            find_user as look_up,
        }
        program = process::spawn_error { diagnose as trouble }
        stream = net::stream { EXCHANGE_TIMEOUT as LIMIT, StreamEvent as Frame }
        #[cfg(feature = "tls")]
        tls = net::tls {}
        trust = process::trust {}
        udp = net::udp { RECV_BUFFER_SIZE as BUFFER, UdpEvent as Received, is_local_address as is_here }
        witness = net::witness {}
    }
}

#[cfg(feature = "ip")]
pub(crate) mod ip {
    #[doc(hidden)]
    pub use crate::ip::RemovalResult as Removed;

    moved_modules! {
        announce = ip::arp::frames {
            announcement as frames, parse_claim as told, resolve_request as question,
            unicast_announcement as directed,
        }
    }
}

pub(crate) mod run {
    #[doc(hidden)]
    pub use crate::run::{
        CommandHandle as Seat, CommandRegistration as Start, PrerequisiteProgress as Progress,
    };

    moved_modules! {
        fuse = run::supervisor {
            CommandExit as Ended, CommandSpec as Order, Containment as Shelter, KillTimer as Fuse,
            ProcessTree as Running, ReceivedSignal as Arrived, SIGTERM as TERMINATE, SignalFd as Signals,
            detect_containment as shelter, detect_containment_for_first as shelter_of_first,
            is_fatal_signal as ends,
        }
        silence = run::egress_fence { EgressFence as Silence }
    }
}

pub(crate) mod system {
    #[doc(hidden)]
    pub use crate::flip::registry::Registry;
    #[doc(hidden)]
    pub use crate::flip::systems::Systems;
    #[doc(hidden)]
    pub use crate::system::{
        BusMessage as Said, OpenedSystems as Opened, RespondingHost as Found, SystemAssignment as Assigned,
        SystemReport as Word, TakeoverCheckResult as Confirmed,
    };
}

/// Released methods, which call their successors.
mod methods {
    use crate::check::Checks;
    use crate::flip::files::{ConfigFiles, ConfigReload};
    use crate::flip::systems::Systems;
    use crate::flip::{CommandError, Handle};
    #[cfg(feature = "lua")]
    use crate::lua::plugin::PluginEvent;
    #[cfg(feature = "lua")]
    use crate::lua::plugin::Plugins;
    #[cfg(feature = "lua")]
    use crate::lua::script::Script;
    use crate::run::{CommandHandle, CommandRegistration};
    use crate::system::bus::{Bus, BusMessage};
    use crate::system::{Drift, SystemReport};
    use flip_core::CheckFault;
    use flip_core::id::ItemRef;
    use flip_core::io::CheckCall;

    #[cfg(feature = "lua")]
    #[doc(hidden)]
    impl Plugins {
        pub fn tell(&mut self, event: &PluginEvent) {
            self.notify(event)
        }
    }

    #[cfg(feature = "lua")]
    #[doc(hidden)]
    impl Script {
        pub fn trouble(&self) -> Option<String> {
            self.problem()
        }
    }

    #[doc(hidden)]
    impl Bus {
        pub fn say(&self, to: Option<usize>, topic: u8, data: Vec<u8>) -> bool {
            self.send(to, topic, data)
        }
    }

    #[doc(hidden)]
    impl Checks {
        pub fn look(&self, call: CheckCall) -> impl Future<Output = Result<(), CheckFault>> + Send + use<> {
            self.probe(call)
        }
    }

    #[doc(hidden)]
    impl ConfigFiles {
        pub fn again(&self) -> Result<ConfigReload, Vec<String>> {
            self.reread()
        }
    }

    #[doc(hidden)]
    impl Drift {
        pub fn say(&self, item: ItemRef, word: SystemReport) {
            self.report(item, word)
        }
    }

    #[doc(hidden)]
    impl Handle {
        pub async fn answers(&self) -> bool {
            self.is_responsive().await
        }
        pub async fn asked(&self, by: String, from: String, what: String, result: Result<String, String>) {
            self.emit_audit_event(by, from, what, result).await
        }
        pub async fn seat(
            &self,
            item: &str,
            registration: CommandRegistration,
        ) -> Result<CommandHandle, CommandError> {
            self.register_command(item, registration).await
        }
    }

    #[doc(hidden)]
    impl Systems {
        pub async fn word(&self) -> (ItemRef, SystemReport) {
            self.next_report().await
        }
        pub fn word_now(&self) -> Option<(ItemRef, SystemReport)> {
            self.try_next_report()
        }
        pub async fn said(&self) -> BusMessage {
            self.next_message().await
        }
        pub fn hush(&self, item: ItemRef) {
            self.stop_announcing(item)
        }
        pub fn look(&self, item: ItemRef) {
            self.probe(item)
        }
    }
}
