//! The commands that use the admin API of a running gateway.

use std::fmt;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use mesh_core::mx::{MxUri, Profile};
use mesh_core::name::RealmName;
use mesh_core::port::Connection;
use mesh_core::text::Printable;
use mesh_core::time::{Timestamp, parse_duration};
use mesh_deploy::{connect, error_chain};
use mesh_federation::LocalError;
use mesh_federation::service::admin::{
    AdminClient, AdminError, FailureKind, GatewayStatus, LeaseInfo, Page, RemoteFailure,
    RemoteWatch, SessionInfo, WatchItem,
};
use serde::Serialize;
use serde_json::value::RawValue;

use super::broker::Broker;
use super::{CLOSE_TIMEOUT, missing_realm};
use crate::gateway_config::load_config;
use crate::runtime::{self, until_interrupted};
use crate::service::{Service, ServiceArgs};
use crate::shell::secret_file::warn_if_exposed;
use crate::shell::signals::Signals;
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input, json};

const MAX_BODY_BYTES: usize = 1 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Call a command of another realm through this realm's gateway, and print the reply.
    ///
    /// Exits with 1 if the other realm refuses the call.
    Call(Outgoing),
    /// Send an event through this realm's gateway.
    ///
    /// An event of this realm is published on the local bus and reaches the realms that watch it.
    /// Success means that a broker accepted the event; the other realm may still refuse it.
    Emit(Outgoing),
    Watch(Watch),
    /// List other realms' time-limited subscriptions (leases) to this realm's events.
    Leases {
        /// End the lease with this ID and notify its holder.
        #[arg(long, value_name = "ID")]
        evict: Option<String>,
        #[command(flatten)]
        gateway: GatewayArgs,
    },
    /// List the sessions, such as browser tabs, that are registered in this realm.
    Sessions {
        #[command(flatten)]
        gateway: GatewayArgs,
    },
    /// Show the counters of a gateway's inbound checks (guards), and its subscriptions. Exits with
    /// 1 if a subscription is inactive.
    Guards {
        #[command(flatten)]
        gateway: GatewayArgs,
    },
}

#[derive(Debug, Args)]
pub(super) struct Outgoing {
    /// The command or event, such as `matrix://shop.example/stock.accepts.count`.
    #[arg(value_name = "URI")]
    uri: String,
    /// The body, or `-` for stdin.
    #[arg(value_name = "JSON", default_value = "null")]
    body: String,
    /// The timeout, up to 10 minutes.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    timeout: Duration,
    /// The wire format of the message. Default: the profile in the gateway's configuration.
    #[arg(long, value_parser = PossibleValuesParser::new(["matrix3", "mxenv1"])
        .try_map(|name| Profile::from_name(&name).ok_or("unknown profile")))]
    profile: Option<Profile>,
    #[command(flatten)]
    gateway: GatewayArgs,
}

/// Watch events of another realm through this realm's gateway, and print each as a line of JSON.
///
/// Status lines start with `#`. Exits with 1 if the other realm refuses or ends the watch.
#[derive(Debug, Args)]
pub(super) struct Watch {
    /// The event to watch, such as `matrix://shop.example/stock.emits.gone`.
    #[arg(value_name = "URI")]
    uri: String,
    /// Exit after this many events.
    #[arg(long, value_name = "NUMBER")]
    count: Option<NonZeroU64>,
    #[command(flatten)]
    gateway: GatewayArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

#[derive(Debug, Args)]
pub(super) struct GatewayArgs {
    /// The gateway's configuration file, which provides the realm and the local bus.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The local realm. Default: the realm in --config.
    #[arg(long, value_name = "REALM")]
    realm: Option<RealmName>,
    /// A credential for the realm's local bus. Default: `local` in --config, then MESH_CREDENTIAL.
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
}

enum LocalBus {
    Credential(PathBuf),
    Configured(Box<Broker>),
}

impl LocalBus {
    async fn connect_when_available(&self) -> Result<Connection, Failure> {
        match self {
            Self::Credential(path) => {
                warn_if_exposed(path);
                Ok(connect::when_available(path).await?)
            }
            Self::Configured(broker) => broker.connect_when_available().await,
        }
    }
}

impl GatewayArgs {
    async fn connect(&self, shell: &mut Shell) -> Result<AdminClient, Failure> {
        let (realm, bus) = self.resolve(shell)?;
        let connection = match bus {
            LocalBus::Credential(path) => {
                warn_if_exposed(&path);
                connect::once(&path).await?
            }
            LocalBus::Configured(broker) => broker.connect().await?,
        };
        Ok(AdminClient::new(realm, connection).await?)
    }

    /// Returns the realm and its local bus.
    fn resolve(&self, shell: &mut Shell) -> Result<(RealmName, LocalBus), Failure> {
        let config = self.config.as_deref().map(|path| load_config(path, shell)).transpose()?;
        let realm = self.realm.as_ref().or(config.as_ref().map(|config| config.realm()));
        let realm = realm.ok_or_else(missing_realm)?;
        let credential = match (&self.credential, &config) {
            (Some(path), _) => path.clone(),
            (None, Some(config)) => {
                let broker = Broker::new(config, "local", config.local())?.ok_or_else(|| {
                    let hint =
                        "set `local` to a URL or a credential in the gateway's configuration";
                    Failure::new("the local bus is in the gateway's memory", hint)
                })?;
                return Ok((realm.clone(), LocalBus::Configured(Box::new(broker))));
            }
            (None, None) => mesh_sdk::credential_path().map_err(|error| {
                Failure::new(
                    error.to_string(),
                    "set MESH_CREDENTIAL, or use --credential or --config",
                )
            })?,
        };
        Ok((realm.clone(), LocalBus::Credential(credential)))
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        let hint = match &error {
            AdminError::Request(LocalError::NoResponders { .. } | LocalError::TimedOut) => {
                "check that `mesh federation serve` is running for this realm on this bus"
            }
            AdminError::Request(LocalError::Denied(_)) => {
                "allow this user to publish to mx/1/<realm>/_operator.accepts.*"
            }
            AdminError::Subscription(_) => {
                "allow this user to subscribe to mx/1/<realm>/_reply.* and mx/1/<realm>/watch.*.emits.*"
            }
            AdminError::Codec(_) => {
                "check the JSON body, and that the gateway has the same version"
            }
            AdminError::Remote(failure) => match failure.kind {
                FailureKind::Denied => {
                    "in the mesh file, list another realm in `peers`, or a local path in `calls` or `emits`"
                }
                FailureKind::Unavailable => "check that the realm's gateway is on the backbone",
                FailureKind::TimedOut => {
                    "the request may have been handled; `mesh federation guards` in the other realm counts dropped messages"
                }
                FailureKind::TooLarge => "send a smaller body",
                FailureKind::Busy => "retry later",
                FailureKind::InvalidUri => {
                    "`call` needs an `accepts` URI, and `emit` and `watch` an `emits` URI"
                }
                _ => "run the gateway with MESH_LOG=debug for details",
            },
            _ => "set MESH_LOG=debug for details",
        };
        Self::new(error_chain(&error), hint)
    }
}

pub(super) fn run(command: &Command, shell: &mut Shell) -> Result<Exit, Failure> {
    match command {
        Command::Call(args) => call(args, shell),
        Command::Emit(args) => emit(args, shell),
        Command::Watch(args) => runtime::new()?.block_on(watch(args, shell)),
        Command::Leases { evict: Some(id), gateway } => until_interrupted(async {
            let ended = gateway.connect(shell).await?.evict(id).await?;
            shell.print(&Evicted { ended })?;
            Ok(if ended { Exit::Success } else { Exit::Failed })
        }),
        Command::Leases { evict: None, gateway } => {
            until_interrupted(list(gateway, "lease", AdminClient::leases, shell))
        }
        Command::Sessions { gateway } => {
            until_interrupted(list(gateway, "session", AdminClient::sessions, shell))
        }
        Command::Guards { gateway } => until_interrupted(async {
            let status = StatusOutput(gateway.connect(shell).await?.status().await?);
            shell.print(&status)?;
            Ok(if status.0.healthy { Exit::Success } else { Exit::Failed })
        }),
    }
}

fn validate_uri(text: &str) -> Result<(), Failure> {
    let hint = "`mesh explain uri` shows the position of the error";
    MxUri::parse(text)
        .map(drop)
        .map_err(|error| Failure::new(error.to_string(), hint).with_location(text))
}

/// Validates the arguments and returns the body.
fn read_body(args: &Outgoing) -> Result<Box<RawValue>, Failure> {
    validate_uri(&args.uri)?;
    let body = match args.body.as_str() {
        input::STDIN => input::read_text(input::STDIN.as_ref(), MAX_BODY_BYTES)?,
        text => text.into(),
    };
    serde_json::from_str(&body).map_err(|error| {
        Failure::new(format!("invalid JSON: {error}"), "quote it for the shell: '{\"article\": 7}'")
    })
}

fn emit(args: &Outgoing, shell: &mut Shell) -> Result<Exit, Failure> {
    let body = read_body(args)?;
    let uri = args.uri.as_str();
    until_interrupted(async {
        let client = args.gateway.connect(shell).await?;
        let sent = client.emit(uri, body, args.timeout, args.profile).await;
        sent.map_err(|error| Failure::from(error).with_location(uri))?;
        shell.print(&Emitted { uri, ok: true }).map(|()| Exit::Success)
    })
}

fn call(args: &Outgoing, shell: &mut Shell) -> Result<Exit, Failure> {
    let body = read_body(args)?;
    until_interrupted(async {
        let client = args.gateway.connect(shell).await?;
        let uri = args.uri.as_str();
        let (reply, refused) = match client.call(uri, body, args.timeout, args.profile).await {
            Ok(body) => (Some(json::compact(&body)), None),
            Err(error) => (None, Some(refusal(error, uri)?)),
        };
        let ok = refused.is_none();
        shell.print(&CallOutput { uri, ok, reply, refused })?;
        Ok(if ok { Exit::Success } else { Exit::Failed })
    })
}

/// Returns a refusal by the other realm as regular output, and any other error as a failure.
fn refusal(error: AdminError, uri: &str) -> Result<Refusal, Failure> {
    match error {
        AdminError::Remote(RemoteFailure {
            kind: FailureKind::Refused,
            code,
            message,
            details,
            retryable,
            ..
        }) => Ok(Refusal { code, message, details, retryable }),
        error => Err(Failure::from(error).with_location(uri)),
    }
}

async fn watch(args: &Watch, shell: &mut Shell) -> Result<Exit, Failure> {
    validate_uri(&args.uri)?;
    let (realm, bus) = args.gateway.resolve(shell)?;
    let mut signals = Signals::new()?;
    let service = Service::start(&args.service).await?;
    let connection = tokio::select! {
        connection = bus.connect_when_available() => connection?,
        exit = signals.any() => return Ok(exit),
    };
    let result = match AdminClient::new(realm, connection.clone()).await {
        Ok(client) => run_watch(args, &client, &service, &mut signals, shell).await,
        Err(error) => Err(error.into()),
    };
    connection.transport().close(CLOSE_TIMEOUT).await;
    result
}

/// Starts the watch, and prints its events until it ends or a signal arrives.
async fn run_watch(
    args: &Watch,
    client: &AdminClient,
    service: &Service,
    signals: &mut Signals,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let uri = args.uri.as_str();
    let mut watch = tokio::select! {
        biased;
        exit = signals.any() => return Ok(exit),
        started = client.watch(uri) => match started {
            Ok(watch) => watch,
            Err(error) => {
                shell.print(&WatchOutput::Refused { uri, refused: refusal(error, uri)? })?;
                return Ok(Exit::Failed);
            }
        },
    };
    service.set_ready(true);
    let result = tokio::select! {
        exit = signals.any() => Ok(exit),
        result = print_events(args, &mut watch, shell) => result,
    };
    service.set_ready(false);
    watch.stop().await;
    result
}

async fn print_events(
    args: &Watch,
    watch: &mut RemoteWatch<'_>,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    shell.print(&WatchOutput::Watching { uri: &args.uri })?;
    let mut events = 0;
    while args.count.is_none_or(|count| events < count.get()) {
        match watch.next().await? {
            WatchItem::Event(body) => {
                shell.print(&WatchOutput::Event { body: json::compact(&body) })?;
                events += 1;
            }
            WatchItem::Missed(at_least) => shell.print(&WatchOutput::Missed { at_least })?,
            WatchItem::Ended(reason) => {
                shell.print(&WatchOutput::Ended { reason })?;
                return Ok(Exit::Failed);
            }
        }
    }
    Ok(Exit::Success)
}

/// Prints every entry of a paginated listing, then the total.
async fn list<T>(
    gateway: &GatewayArgs,
    kind: &'static str,
    fetch: impl AsyncFn(&AdminClient, Option<u32>) -> Result<Page<T>, AdminError>,
    shell: &mut Shell,
) -> Result<Exit, Failure>
where
    Output<T>: CommandOutput,
{
    let client = gateway.connect(shell).await?;
    let mut total = Total { realm: client.realm().to_string(), kind, listed: 0, total: 0 };
    let mut cursor = None;
    loop {
        let page = fetch(&client, cursor).await?;
        total.total = total.total.max(page.total);
        total.listed += page.entries.len();
        page.entries.into_iter().try_for_each(|entry| shell.print(&Output(entry)))?;
        cursor = page.next;
        if cursor.is_none() {
            return shell.print(&total).map(|()| Exit::Success);
        }
    }
}

/// Adds a text form to a type of the admin API.
#[derive(Debug, Serialize)]
#[serde(transparent)]
struct Output<T>(T);

/// An error reply from the other realm.
#[derive(Debug, Serialize)]
struct Refusal {
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<String>,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    details: Option<Box<RawValue>>,
    retryable: bool,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = Printable(self.code.as_deref().unwrap_or("refused"));
        writeln!(f, "{ERROR}refused{ERROR:#}: {code}: {}", Printable(&self.message))?;
        self.details.iter().try_for_each(|details| writeln!(f, "{}", json::compact(details)))
    }
}

#[derive(Debug, Serialize)]
struct CallOutput<'a> {
    uri: &'a str,
    ok: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    refused: Option<Refusal>,
}

impl CommandOutput for CallOutput<'_> {
    const SCHEMA: &'static str = "mesh.federation.call/1";
}

impl fmt::Display for CallOutput<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reply.iter().try_for_each(|reply| writeln!(f, "{reply}"))?;
        self.refused.iter().try_for_each(|refused| refused.fmt(f))
    }
}

#[derive(Debug, Serialize)]
struct Emitted<'a> {
    uri: &'a str,
    ok: bool,
}

impl CommandOutput for Emitted<'_> {
    const SCHEMA: &'static str = "mesh.federation.emit/1";
}

impl fmt::Display for Emitted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{GOOD}sent{GOOD:#}: {}", Printable(self.uri))
    }
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum WatchOutput<'a> {
    Watching { uri: &'a str },
    Refused { uri: &'a str, refused: Refusal },
    Event { body: Box<RawValue> },
    Missed { at_least: u64 },
    Ended { reason: String },
}

impl CommandOutput for WatchOutput<'_> {
    const SCHEMA: &'static str = "mesh.federation.watch/1";
}

impl fmt::Display for WatchOutput<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = match self {
            Self::Event { body } => return writeln!(f, "{body}"),
            Self::Refused { refused, .. } => return refused.fmt(f),
            Self::Watching { uri } => format!("watching {uri}"),
            Self::Missed { at_least: 0 } => "events may be missing".to_owned(),
            Self::Missed { at_least } => format!("at least {at_least} events are missing"),
            Self::Ended { reason } => format!("ended: {reason}"),
        };
        writeln!(f, "{FAINT}# {}{FAINT:#}", Printable(&status))
    }
}

fn format_time(unix_millis: i64) -> String {
    Timestamp::try_from(unix_millis)
        .map_or_else(|_| unix_millis.to_string(), |time| time.to_string())
}

impl CommandOutput for Output<LeaseInfo> {
    const SCHEMA: &'static str = "mesh.federation.lease/1";
}

impl fmt::Display for Output<LeaseInfo> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LeaseInfo { id, source_path, sink_realm, sink_path, profile, forwarder, .. } = &self.0;
        let route = format!("{source_path} -> {sink_realm}/{sink_path}");
        let expires = format_time(self.0.expires_at_ms);
        let details = format!("expires {expires}, profile {profile}, forwarded by {forwarder}");
        writeln!(f, "{STRONG}{}{STRONG:#}", Printable(id))?;
        writeln!(f, "  {}\n  {}", Printable(&route), Printable(&details))
    }
}

impl CommandOutput for Output<SessionInfo> {
    const SCHEMA: &'static str = "mesh.federation.session/1";
}

impl fmt::Display for Output<SessionInfo> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SessionInfo { principal_key, tab_realm, profile, expires_at_ms, .. } = &self.0;
        let details =
            format!("in {tab_realm}, expires {}, profile {profile}", format_time(*expires_at_ms));
        writeln!(f, "{STRONG}{}{STRONG:#} {}", Printable(principal_key), Printable(&details))
    }
}

#[derive(Debug, Serialize)]
struct Evicted {
    ended: bool,
}

impl CommandOutput for Evicted {
    const SCHEMA: &'static str = "mesh.federation.evicted/1";
}

impl fmt::Display for Evicted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.ended { "lease ended\n" } else { "no such lease\n" })
    }
}

#[derive(Debug, Serialize)]
struct Total {
    realm: String,
    kind: &'static str,
    listed: usize,
    total: usize,
}

impl CommandOutput for Total {
    const SCHEMA: &'static str = "mesh.federation.total/1";
}

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.total == 1 { "" } else { "s" };
        writeln!(f, "{} {}{plural} in {}", self.total, self.kind, Printable(&self.realm))
    }
}

/// The output of `mesh federation guards`.
#[derive(Debug, Serialize)]
#[serde(transparent)]
struct StatusOutput(GatewayStatus);

impl CommandOutput for StatusOutput {
    const SCHEMA: &'static str = "mesh.federation.guards/1";
}

impl fmt::Display for StatusOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = &self.0;
        let escaped = |text: &str| Printable(text).to_string();
        let nonzero = |(_, value): &(&String, &u64)| **value > 0;
        writeln!(f, "{STRONG}{}{STRONG:#}\n", Printable(&status.realm))?;
        writeln!(f, "  guard            mode          passed    refused  in shadow")?;
        for guard in &status.guards {
            let name = escaped(&guard.guard);
            let mode = escaped(&guard.mode);
            let style = if guard.shadow_refused > 0 { WARNING } else { anstyle::Style::new() };
            write!(f, "  {name:<16} {mode:<9} {:>10} {:>10}", guard.passed, guard.refused)?;
            writeln!(f, " {style}{:>10}{style:#}", guard.shadow_refused)?;
            for (name, value) in guard.counters.iter().filter(nonzero) {
                writeln!(f, "    {:<24} {value:>10}", escaped(name))?;
            }
        }
        writeln!(f, "\n  {:<26} {:>10}", "checked", status.checked)?;
        writeln!(f, "  {:<26} {:>10}", "undecodable", status.undecodable)?;
        writeln!(f, "  {:<26} {:>10}", "pending", status.pending)?;
        for (prefix, counters) in [("", &status.counters), ("leases.", &status.leases)] {
            for (name, value) in counters.iter().filter(nonzero) {
                writeln!(f, "  {:<26} {value:>10}", escaped(&format!("{prefix}{name}")))?;
            }
        }
        writeln!(f)?;
        for subscription in &status.subscriptions {
            let (style, state) =
                if subscription.active { (GOOD, "active") } else { (ERROR, "inactive") };
            writeln!(
                f,
                "  {style}{state}{style:#} {} on {} ({}): {} received, {} lost, {} interruptions, {} restarts",
                Printable(&subscription.topic),
                Printable(&subscription.side),
                Printable(&subscription.system),
                subscription.received,
                subscription.lost,
                subscription.interrupted,
                subscription.ended,
            )?;
            if let Some(error) = &subscription.last_error {
                writeln!(f, "    last error: {}", Printable(error))?;
            }
        }
        if status.replica_conflict {
            writeln!(
                f,
                "  {ERROR}conflict{ERROR:#} with another gateway of this realm: stop one, or give \
                 both the same `state`"
            )?;
        }
        Ok(())
    }
}
