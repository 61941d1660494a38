//! The rows of the table: each is a client in a setting.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_tests::servers::Proxy;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::load::{IN_FLIGHT, Pace, Size, Workload};

/// The round trip to a distant broker.
const DISTANCE: Duration = Duration::from_millis(5);

/// The first client of each group is the reference for its ratios.
pub(crate) const GROUPS: &[(Setting, &[Variant])] = {
    use Backend::{Memory, MeshUp, Postgres, RabbitMq};
    use Pace::{Arrivals, InFlight};
    use Variant::{
        FastStream, HandWritten, HandWrittenBatches, HandWrittenGrouped, HandWrittenSqlite, NatsJs,
        NatsPy, Python, PythonBlocking, RustStream, SdkMemory, SdkPostgres, SdkShared, SdkSqlite,
        Service, TypeScript,
    };
    const EVENTS: Setting = Setting::events(Backend::Nats(Storage::Own));
    const CALLS: Setting = Setting::calls(Backend::Nats(Storage::Own));
    const ON_DISK: Setting = Setting::events(Backend::Nats(Storage::Synced));
    const ALL: &[Variant] = &[
        HandWritten,
        HandWrittenSqlite,
        HandWrittenGrouped,
        HandWrittenBatches,
        RustStream,
        SdkMemory,
        SdkSqlite,
        Service,
        TypeScript,
        FastStream,
        Python,
    ];
    const RUST: &[Variant] = &[HandWritten, RustStream, SdkSqlite];
    const SDKS: &[Variant] = &[SdkSqlite, Service, TypeScript, Python];
    const MAIN: &[Variant] = &[HandWritten, SdkSqlite];
    const PYTHON: &[Variant] = &[NatsPy, Python];
    const NODE: &[Variant] = &[NatsJs, TypeScript];
    &[
        (Setting::events(MeshUp), SDKS),
        (Setting::calls(MeshUp), SDKS),
        (EVENTS, ALL),
        (EVENTS.paced(InFlight(16)), RUST),
        (EVENTS.paced(InFlight(1)), MAIN),
        (EVENTS.paced(Arrivals(1000)), MAIN),
        (EVENTS.paced(Arrivals(2500)), MAIN),
        (EVENTS.sized(Size::Small), RUST),
        (EVENTS.sized(Size::Large), RUST),
        (ON_DISK, RUST),
        (ON_DISK.paced(InFlight(16)), MAIN),
        (Setting::events(Backend::Nats(Storage::Unsynced)), ALL),
        (CALLS, &[HandWritten, RustStream, SdkSqlite, Service]),
        (CALLS.paced(InFlight(1)), MAIN),
        (CALLS.sized(Size::Small), RUST),
        (CALLS.sized(Size::Large), RUST),
        (EVENTS, PYTHON),
        (EVENTS.paced(InFlight(1)), &[NatsPy, Python, PythonBlocking]),
        (EVENTS.sized(Size::Large), PYTHON),
        (CALLS, PYTHON),
        (CALLS.paced(InFlight(1)), &[NatsPy, Python, PythonBlocking]),
        (CALLS.sized(Size::Large), PYTHON),
        (EVENTS, NODE),
        (EVENTS.sized(Size::Large), NODE),
        (CALLS, NODE),
        (CALLS.sized(Size::Large), NODE),
        (Setting::events(RabbitMq), ALL),
        (
            Setting::calls(RabbitMq),
            &[HandWritten, RustStream, SdkSqlite, Service, TypeScript, Python],
        ),
        (Setting::events(Postgres), &[HandWritten, Service]),
        (Setting::events(Memory), &[SdkMemory, SdkSqlite, Service]),
        (EVENTS.distant(), RUST),
        (
            Setting { workload: Workload::OrderedEvents, ..EVENTS.distant() },
            &[SdkSqlite, SdkShared, SdkPostgres],
        ),
        (CALLS.distant(), MAIN),
        (Setting::events(RabbitMq).distant(), MAIN),
        (Setting::calls(RabbitMq).distant(), MAIN),
    ]
};

/// What the rows of a group have in common.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Setting {
    pub(crate) backend: Backend,
    pub(crate) workload: Workload,
    pub(crate) pace: Pace,
    pub(crate) size: Size,
    /// The round trip that a proxy adds between the clients and the broker.
    delay: Option<Duration>,
}

impl Setting {
    const fn events(backend: Backend) -> Self {
        Self {
            backend,
            workload: Workload::Events,
            pace: Pace::InFlight(IN_FLIGHT),
            size: Size::Usual,
            delay: None,
        }
    }

    const fn calls(backend: Backend) -> Self {
        Self { workload: Workload::Calls, ..Self::events(backend) }
    }

    const fn paced(self, pace: Pace) -> Self {
        Self { pace, ..self }
    }

    const fn sized(self, size: Size) -> Self {
        Self { size, ..self }
    }

    const fn distant(self) -> Self {
        Self { delay: Some(DISTANCE), ..self }
    }

    /// Returns whether a client can run in this setting and this build.
    pub(crate) fn supports(self, variant: Variant) -> bool {
        match variant {
            Variant::RustStream => cfg!(feature = "ruststream"),
            Variant::HandWrittenBatches => matches!(self.backend, Backend::Nats(Storage::Own)),
            _ => true,
        }
    }

    pub(crate) fn name(self) -> String {
        let broker = match self.backend {
            Backend::MeshUp => "mesh up",
            Backend::Nats(Storage::Own) => "NATS",
            Backend::Nats(Storage::Synced) => "NATS, staging on disk",
            Backend::Nats(Storage::Unsynced) => "NATS, sync every 2 min",
            Backend::RabbitMq => "RabbitMQ",
            Backend::Postgres => "PostgreSQL",
            Backend::Memory => "In memory",
        };
        let workload = match self.workload {
            Workload::Events => "events",
            Workload::OrderedEvents => "one ordered key",
            Workload::Calls => "calls",
        };
        let detail = match (self.delay, self.size, self.pace) {
            (Some(delay), ..) => format!(", {} ms away", delay.as_millis()),
            (_, Size::Small, _) => " of 100 B".to_owned(),
            (_, Size::Large, _) => " of 100 KiB".to_owned(),
            (.., Pace::InFlight(IN_FLIGHT)) => String::new(),
            (.., Pace::InFlight(count)) => format!(", {count} in flight"),
            (.., Pace::Arrivals(rate)) => format!(", {rate} a second"),
        };
        format!("{broker}: {workload}{detail}")
    }

    /// Returns the address at which the clients reach `broker`, and the proxy that serves it.
    pub(crate) async fn route_to(self, broker: SocketAddr) -> Result<(SocketAddr, Option<Proxy>)> {
        let Some(delay) = self.delay else { return Ok((broker, None)) };
        let proxy = Proxy::start(broker).await?;
        proxy.delay(delay);
        Ok((proxy.address(), Some(proxy)))
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Backend {
    /// `mesh up` with default settings: two accounts, permissions, fsync and a controller.
    MeshUp,
    /// nats-server with one account and no permissions, which every client can use.
    Nats(Storage),
    RabbitMq,
    /// PostgreSQL with default settings, and nats-server without fsync.
    Postgres,
    Memory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Storage {
    /// Syncs every event and stages batches in memory, like the mesh's own server on Linux.
    Own,
    Synced,
    Unsynced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Variant {
    HandWritten,
    /// Commits the start and the success of each event.
    HandWrittenSqlite,
    /// Commits the starts of the events that have arrived together, and then their successes.
    HandWrittenGrouped,
    /// Publishes in atomic batches, and deduplicates in memory.
    HandWrittenBatches,
    RustStream,
    SdkMemory,
    SdkSqlite,
    /// SQLite, with `shared_store = true`.
    SdkShared,
    SdkPostgres,
    Service,
    TypeScript,
    NatsJs,
    FastStream,
    NatsPy,
    Python,
    PythonBlocking,
}

pub(crate) fn client_name(variant: Variant, workload: Workload) -> &'static str {
    match variant {
        Variant::HandWritten => "hand-written",
        Variant::HandWrittenSqlite => "hand-written, SQLite",
        Variant::HandWrittenGrouped => "hand-written, in groups",
        Variant::HandWrittenBatches => "hand-written, batches",
        Variant::RustStream => "RustStream",
        Variant::NatsJs => "nats.js",
        Variant::NatsPy => "nats-py",
        Variant::PythonBlocking => "SDK in Python, blocking",
        Variant::SdkShared => "SDK, shared SQLite store",
        Variant::SdkPostgres => "SDK, PostgreSQL store",
        Variant::Service => "SDK as a Service (default)",
        Variant::TypeScript => "SDK in TypeScript (default)",
        Variant::FastStream => "FastStream",
        Variant::Python => "SDK in Python (default)",
        _ if workload == Workload::Calls => "SDK (default)",
        Variant::SdkMemory => "SDK, memory store",
        Variant::SdkSqlite => "SDK, SQLite store (default)",
    }
}
