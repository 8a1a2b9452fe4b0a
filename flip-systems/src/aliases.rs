//! The names of earlier releases, for items that have moved or were renamed. Each module here is
//! re-exported by the module of the same name. New code does not use them.

pub(crate) mod root {
    #[doc(hidden)]
    pub use crate::check::{Checks, Scripts};
    #[doc(hidden)]
    pub use crate::flip::{files, systems::Systems};
    #[cfg(feature = "ip")]
    #[doc(hidden)]
    pub use crate::linux::interfaces::{InterfaceInfo, interfaces, with_network_of};
    #[doc(hidden)]
    pub use crate::linux::{entropy::entropy, sys::return_memory};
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
    pub mod children {
        pub use crate::process::children::*;
    }
    #[doc(hidden)]
    pub mod clock {
        pub use crate::linux::clock::SuspendDetector as Sleep;
        pub use crate::linux::clock::*;
    }
    #[cfg(feature = "http")]
    #[doc(hidden)]
    pub mod etcd {
        pub use crate::net::etcd::PoolListing as Listed;
        pub use crate::net::etcd::*;
    }
    #[cfg(feature = "ip")]
    #[doc(hidden)]
    pub mod host {
        pub use crate::linux::host::*;
    }
    #[cfg(feature = "ip")]
    #[doc(hidden)]
    pub mod interfaces {
        pub use crate::linux::interfaces::*;
    }
    #[doc(hidden)]
    pub mod join {
        pub use crate::net::join::*;
    }
    #[doc(hidden)]
    pub mod lookup {
        pub use crate::net::lookup::*;
        pub use crate::net::lookup::{resolve_host as look_up, resolve_with_port as look_up_with_port};
    }
    #[doc(hidden)]
    pub mod privileges {
        pub use crate::linux::privileges::*;
        pub use crate::linux::privileges::{
            ProcessPrivileges as Held, current_privileges as held, drop_privileges as give_up,
            find_user as look_up,
        };
    }
    #[doc(hidden)]
    pub mod program {
        pub use crate::process::spawn_error::diagnose as trouble;
        pub use crate::process::spawn_error::*;
    }
    #[doc(hidden)]
    pub mod stream {
        pub use crate::net::stream::*;
        pub use crate::net::stream::{EXCHANGE_TIMEOUT as LIMIT, StreamEvent as Frame};
    }
    #[cfg(feature = "tls")]
    #[doc(hidden)]
    pub mod tls {
        pub use crate::net::tls::*;
    }
    #[doc(hidden)]
    pub mod trust {
        pub use crate::process::trust::*;
    }
    #[doc(hidden)]
    pub mod udp {
        pub use crate::net::udp::*;
        pub use crate::net::udp::{
            RECV_BUFFER_SIZE as BUFFER, UdpEvent as Received, is_local_address as is_here,
        };
    }
    #[doc(hidden)]
    pub mod witness {
        pub use crate::net::witness::*;
    }
    #[doc(hidden)]
    pub use crate::{
        BusMessage as Said, NodeEvent as Happened, SystemReport as Word, TakeoverCheckResult as Confirmed,
        UdpEvent as Received,
    };
}

pub(crate) mod flip {
    #[doc(hidden)]
    pub use crate::flip::{
        CommandError as Refusal, EVENT_QUEUE_CAPACITY as EVENTS, HistoryEntry as Told,
        HistoryReader as Reader, MAX_HISTORY_BYTES as BYTES, MAX_HISTORY_RECORDS as RECORDS,
        NodeEvent as Happened, NodeExit as End, ProgramRequest as Question, StoreCallback as Stored,
    };
}

pub(crate) mod flip_files {
    #[doc(hidden)]
    pub use crate::flip::files::{
        ConfigBundle as Read, ConfigFiles as Files, ConfigReader as Reader, ConfigReload as Again,
        inspect as look, inspect_copy as look_at_copy, read_text as text, read_with as read_by,
    };
}

#[cfg(feature = "ip")]
pub(crate) mod ip {
    #[doc(hidden)]
    pub mod announce {
        pub use crate::ip::arp::frames::*;
        pub use crate::ip::arp::frames::{
            announcement as frames, parse_claim as told, resolve_request as question,
            unicast_announcement as directed,
        };
    }
    #[doc(hidden)]
    pub use crate::ip::RemovalResult as Removed;
}

#[cfg(feature = "lua")]
pub(crate) mod lua {
    #[doc(hidden)]
    pub use crate::lua::{
        CallReport as Report, EngineSetup as Setup, ScriptCall as Call, ScriptHook as Hook,
        ScriptLimits as Limits, ScriptOutcome as Said,
    };
}

#[cfg(feature = "lua")]
pub(crate) mod lua_host {
    #[doc(hidden)]
    pub use crate::lua::host::{
        HostFuture as Answer, NullHost as Nobody, ScriptLogLevel as Level, ScriptLogLine as Line,
        TracingLog as Traced,
    };
}

#[cfg(feature = "lua")]
pub(crate) mod lua_plugin {
    #[doc(hidden)]
    pub use crate::lua::plugin::{HookPhase as Phase, PluginEvent as Event};
}

#[cfg(feature = "lua")]
pub(crate) mod lua_script {
    #[doc(hidden)]
    pub use crate::lua::script::is_valid_name as is_plain;
}

pub(crate) mod run {
    #[doc(hidden)]
    pub mod fuse {
        pub use crate::run::supervisor::*;
        pub use crate::run::supervisor::{
            CommandExit as Ended, CommandSpec as Order, Containment as Shelter, KillTimer as Fuse,
            ProcessTree as Running, ReceivedSignal as Arrived, SIGTERM as TERMINATE, SignalFd as Signals,
            detect_containment as shelter, detect_containment_for_first as shelter_of_first,
            is_fatal_signal as ends,
        };
    }
    #[doc(hidden)]
    pub mod silence {
        pub use crate::run::egress_fence::EgressFence as Silence;
        pub use crate::run::egress_fence::*;
    }
    #[doc(hidden)]
    pub use crate::run::{
        CommandHandle as Seat, CommandRegistration as Start, PrerequisiteProgress as Progress,
    };
}

pub(crate) mod run_first {
    #[doc(hidden)]
    pub use crate::run::first::{STOP_RETRY_DELAY as AGAIN, UndoLog as Book, UndoOutcome as Undone};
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

pub(crate) mod system_bus {
    #[doc(hidden)]
    pub use crate::system::bus::{
        BUS_QUEUE_CAPACITY as WAITING, BusMessage as Said, TakeoverCheckResult as Confirmed,
    };
}

pub(crate) mod system_bus_topic {
    #[doc(hidden)]
    pub use crate::system::bus::topic::DRAINING as OLDER;
}

pub(crate) mod system_memory {
    #[doc(hidden)]
    pub use crate::system::memory::MAX_RECORDED_CALLS as CALLS;
}

pub(crate) mod system_tasks {
    #[doc(hidden)]
    pub use crate::system::tasks::RESTART_DELAY as RESTART;
}

mod methods {
    use crate::check::Checks;
    use crate::flip::systems::Systems;
    #[cfg(feature = "lua")]
    use crate::lua::plugin::PluginEvent;
    #[cfg(feature = "lua")]
    use crate::lua::plugin::Plugins;
    #[cfg(feature = "lua")]
    use crate::lua::script::Script;
    use crate::system::Drift;
    use crate::system::SystemReport;
    use crate::system::bus::Bus;
    use crate::system::bus::BusMessage;
    use flip_core::CheckFault;
    use flip_core::id::ItemRef;
    use flip_core::io::CheckCall;

    #[cfg(feature = "lua")]
    impl Plugins {
        #[doc(hidden)]
        pub fn tell(&mut self, event: &PluginEvent) {
            self.notify(event)
        }
    }

    #[cfg(feature = "lua")]
    impl Script {
        #[doc(hidden)]
        pub fn trouble(&self) -> Option<String> {
            self.problem()
        }
    }

    impl Bus {
        #[doc(hidden)]
        pub fn say(&self, to: Option<usize>, topic: u8, data: Vec<u8>) -> bool {
            self.send(to, topic, data)
        }
    }

    impl Checks {
        #[doc(hidden)]
        pub fn look(&self, call: CheckCall) -> impl Future<Output = Result<(), CheckFault>> + Send + use<> {
            self.probe(call)
        }
    }

    impl Drift {
        #[doc(hidden)]
        pub fn say(&self, item: ItemRef, word: SystemReport) {
            self.report(item, word)
        }
    }

    impl Systems {
        #[doc(hidden)]
        pub async fn word(&self) -> (ItemRef, SystemReport) {
            self.next_report().await
        }
        #[doc(hidden)]
        pub fn word_now(&self) -> Option<(ItemRef, SystemReport)> {
            self.try_next_report()
        }
        #[doc(hidden)]
        pub async fn said(&self) -> BusMessage {
            self.next_message().await
        }
        #[doc(hidden)]
        pub fn hush(&self, item: ItemRef) {
            self.stop_announcing(item)
        }
        #[doc(hidden)]
        pub fn look(&self, item: ItemRef) {
            self.probe(item)
        }
    }
}
