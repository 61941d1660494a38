//! Rendering of the nats-server configuration.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use mesh_core::permissions::{Permissions, ResponseBudget, Rules};
use mesh_core::topology::Export;
use mesh_manifest::{Bus, ServerLimits, SyncInterval};

use super::model::{Account, User};
use super::verifier::{Verifier, Verifiers};

/// Deployment-specific overrides for the rendered configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerOverrides {
    /// The base directory for relative paths. If unset, they are relative to the server's working
    /// directory.
    pub base_dir: Option<String>,
    /// The client address.
    pub listen: Option<SocketAddr>,
    /// The monitoring address, which must be on loopback.
    pub monitor: Option<SocketAddr>,
    /// The certificate and private key files.
    pub tls: Option<(String, String)>,
    /// The JetStream storage directory.
    pub store_dir: Option<String>,
}

/// An error from rendering a nats-server configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ComposeError {
    /// These users have no password hash.
    #[error("no credential has been issued for {}", .0.join(", "))]
    MissingVerifiers(Vec<String>),

    /// A value cannot be represented in the configuration.
    #[error("{field}: {reason}")]
    InvalidValue {
        /// The field that contains the value.
        field: String,
        /// The reason.
        reason: &'static str,
    },
    /// Two users have the same name.
    #[error("duplicate user name {0}")]
    DuplicateUser(String),
    /// The server would accept the file, but it is unsafe.
    #[error("unsafe configuration: {0}")]
    Unsafe(#[from] UnsafeConfig),
}

/// An unsafe configuration that nats-server accepts without a warning.
///
/// The composer cannot produce most such configurations. The supervisor checks files from other
/// sources.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnsafeConfig {
    /// There are no users. A server that starts with such a file requires no authentication.
    #[error("no users are defined, so the server would not require authentication")]
    NoUsers,
    /// The monitoring port, which lists all connections, is reachable from other machines.
    #[error("monitoring address {0} is not a loopback address")]
    Monitoring(SocketAddr),
}

/// The most tokens that a valid subject can have. Each token of a subscription costs the server
/// about 400 bytes.
pub const MAX_SUB_TOKENS: usize = mesh_core::subject::MAX_SUBJECT_BYTES.div_ceil(2);

/// The subjects that a member of a cluster does not import from routes: the stream and consumer
/// APIs, except for `CONSUMER.MSG.NEXT`, because a pull must reach the consumer's leader.
pub const ROUTE_DENY: [&str; 7] = [
    "$JS.API.STREAM.>",
    "$JS.API.CONSUMER.*.*",
    "$JS.API.CONSUMER.*.*.*",
    "$JS.API.CONSUMER.CREATE.>",
    "$JS.API.CONSUMER.DURABLE.>",
    "$JS.API.CONSUMER.LEADER.>",
    "$JS.API.CONSUMER.PEER.>",
];

/// Returns the `max_control_line` of a cluster's members, in bytes.
///
/// A route closes on a line of 16 times this limit, and a client can name a subject as long as a
/// message in `Nats-Trace-Dest`.
#[must_use]
pub fn max_control_line(limits: &ServerLimits) -> u32 {
    limits.max_payload / 16 + 4096
}

/// The number of seconds for which the server remembers a pull request from EDGE. It must outlast
/// the pull.
pub(super) const PULL_THRESHOLD_SECONDS: u64 = 5;
/// The size limit of each bucket in a realm's state account, in bytes.
pub(super) const STATE_BUCKET_BYTES: u64 = 256 * 1024 * 1024;

/// Renders the whole configuration.
pub(super) fn render_config(
    bus: &Bus,
    users: &[User],
    verifiers: &dyn Verifiers,
    overrides: &ServerOverrides,
) -> Result<String, ComposeError> {
    let monitor = overrides.monitor.unwrap_or(bus.monitor);
    if !Bus::is_valid_monitor_address(monitor) {
        return Err(UnsafeConfig::Monitoring(monitor).into());
    }
    let accounts = build_accounts(bus, users, verifiers)?;
    Ok(render_server_settings(bus, overrides, &accounts)? + &accounts.render_block()?)
}

/// Assigns each user to its account.
pub(super) fn build_accounts(
    bus: &Bus,
    users: &[User],
    verifiers: &dyn Verifiers,
) -> Result<Accounts, ComposeError> {
    if users.is_empty() {
        return Err(UnsafeConfig::NoUsers.into());
    }
    let mut accounts = Accounts::new(bus);
    let mut missing = Vec::new();
    for user in users {
        match verifiers.verifier(user.name()) {
            Some(verifier) => {
                let name = user.name();
                let account = user.account();
                accounts = accounts.with_user(name, account, &user.permissions(), &verifier)?;
            }
            None => missing.push(user.name().to_owned()),
        }
    }
    if !missing.is_empty() {
        return Err(ComposeError::MissingVerifiers(missing));
    }
    Ok(accounts)
}

/// Renders everything except the accounts. The system account is named first, so that a truncated
/// file fails to load instead of disabling authentication.
fn render_server_settings(
    bus: &Bus,
    overrides: &ServerOverrides,
    accounts: &Accounts,
) -> Result<String, ComposeError> {
    let listen = overrides.listen.unwrap_or(bus.listen);
    let monitor = overrides.monitor.unwrap_or(bus.monitor);
    let resolve_path = |field: &str, explicit: Option<&str>, configured: &str| match explicit {
        Some(path) => quoted(field, path),
        None => quoted(field, &resolve(overrides.base_dir.as_deref(), configured)),
    };
    let tls = overrides.tls.as_ref().map(|(cert, key)| (cert.as_str(), key.as_str())).unzip();
    let limits = &bus.limits;
    let mut text = String::from(
        "# Generated from the mesh files. Do not edit: changes are lost when the mesh is composed again.\n",
    );
    if bus.servers.is_empty() {
        _ = writeln!(text, "server_name: {}", quoted("bus.name", bus.name.as_str())?);
        text.push_str(&accounts.render_system_account()?);
        _ = writeln!(text, "listen: {}", quoted_address(listen)?);
        _ = writeln!(text, "http: {}", quoted_address(monitor)?);
    } else {
        // Each member's header has its name and addresses.
        text.push_str(&accounts.render_system_account()?);
        _ = writeln!(text, "max_control_line: {}", max_control_line(limits));
    }
    _ = writeln!(
        text,
        "tls {{ cert_file: {}, key_file: {}, min_version: \"1.2\", timeout: 15 }}",
        resolve_path("bus.tls.cert", tls.0, bus.tls.cert.as_str())?,
        resolve_path("bus.tls.key", tls.1, bus.tls.key.as_str())?,
    );
    _ = writeln!(text, "max_connections: {}", limits.connections);
    _ = writeln!(text, "max_subscriptions: {}", limits.subscriptions);
    _ = writeln!(text, "max_sub_tokens: {MAX_SUB_TOKENS}");
    _ = writeln!(text, "max_payload: {}", limits.max_payload);
    // A silent client gets its share of the calls until it has missed two pings. A cluster is meant
    // to survive the loss of a machine, together with the modules on it.
    let ping_seconds = if bus.servers.is_empty() { 20 } else { 3 };
    _ = writeln!(text, "ping_interval: \"{ping_seconds}s\"\nwrite_deadline: \"10s\"");
    _ = writeln!(text, "authorization {{ timeout: {} }}", bus.authorization_timeout.as_secs_f64());
    let sync_interval = match bus.sync_interval {
        SyncInterval::Always => "always".to_owned(),
        SyncInterval::Every(interval) => format!("{}s", interval.as_secs_f64()),
    };
    // The server stages unfinished batches on disk, outside the limits of their stream. The limits
    // need a restart, so they are in place before a change of `sync_interval` allows batches.
    let batch_limits = if bus.servers.is_empty() {
        ", limits { batch { max_inflight_per_stream: 8, max_msgs: 100 } }"
    } else {
        ""
    };
    _ = writeln!(
        text,
        "jetstream {{ store_dir: {}, max_memory_store: {}, max_file_store: {}, \
         sync_interval: \"{sync_interval}\", strict: true{batch_limits} }}",
        resolve_path("bus.store_dir", overrides.store_dir.as_deref(), bus.store_dir.as_str())?,
        limits.memory_store,
        limits.file_store,
    );
    Ok(text)
}

fn quoted_address(address: SocketAddr) -> Result<String, ComposeError> {
    quoted("address", &address.to_string())
}

/// Resolves a relative path against `base_dir`, if it is set.
fn resolve(base_dir: Option<&str>, path: &str) -> String {
    match base_dir {
        Some(base_dir) if !path.starts_with('/') => {
            format!("{}/{path}", base_dir.trim_end_matches('/'))
        }
        _ => path.to_owned(),
    }
}

/// The `system_account` and `accounts` sections of a nats-server configuration.
///
/// [`Composition::render_nats`](super::Composition::render_nats) renders them as part of a full
/// configuration. Use this type directly to add custom users.
///
/// ```
/// use mesh_policy::compose::{Account, Accounts, Verifier};
/// use mesh_manifest::Bus;
/// use mesh_core::permissions::Permissions;
///
/// let hash = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi";
/// let accounts = Accounts::new(&Bus::default())
///     .with_user("o\"dd", Account::Edge, &Permissions::default(), &Verifier::bcrypt(hash)?)?;
/// let text = accounts.render()?;
/// // Denial must be explicit, because an empty list would allow everything.
/// assert!(text.contains(r#"user: "o\"dd""#) && text.contains(r#"publish: { deny: [">"] }"#), "{text}");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Accounts {
    prefix: String,
    limits: ServerLimits,
    services: Vec<String>,
    /// The rendered users of each account, by name.
    users: BTreeMap<Account, BTreeMap<String, String>>,
}

impl Accounts {
    /// Creates accounts without users, with the names and limits of `bus`.
    #[must_use]
    pub fn new(bus: &Bus) -> Self {
        Self {
            prefix: bus.account_prefix.as_str().to_owned(),
            limits: bus.limits.clone(),
            services: Vec::new(),
            users: BTreeMap::new(),
        }
    }

    /// Adds a user.
    ///
    /// # Errors
    /// Returns [`ComposeError::DuplicateUser`] if any account already has a user with this name,
    /// and [`ComposeError::InvalidValue`] if the name contains a control character.
    pub fn with_user(
        mut self,
        name: &str,
        account: Account,
        permissions: &Permissions,
        verifier: &Verifier,
    ) -> Result<Self, ComposeError> {
        if self.users.values().any(|users| users.contains_key(name)) {
            return Err(ComposeError::DuplicateUser(name.to_owned()));
        }
        let entry = render_user(name, permissions, verifier)?;
        self.users.entry(account).or_default().insert(name.to_owned(), entry);
        Ok(self)
    }

    /// Adds a service that BUS exports to EDGE.
    #[must_use]
    pub fn with_service(mut self, subject: impl Into<String>) -> Self {
        self.services.push(subject.into());
        self
    }

    /// Renders both sections. Accounts without users are omitted, except the system account.
    ///
    /// # Errors
    /// Returns [`ComposeError::InvalidValue`] if a service subject contains a control character.
    pub fn render(&self) -> Result<String, ComposeError> {
        Ok(self.render_system_account()? + &self.render_block()?)
    }

    /// Renders the `system_account` line.
    fn render_system_account(&self) -> Result<String, ComposeError> {
        Ok(format!("system_account: {}\n", self.quoted_name(Account::Sys)?))
    }

    /// Renders the `accounts` block.
    fn render_block(&self) -> Result<String, ComposeError> {
        Ok(format!(
            "accounts {{\n  {} {{}}\n{}}}\n",
            self.quoted_name(Account::Sys)?,
            self.render_entries()?
        ))
    }

    /// Renders the contents of the `accounts` block, without the system account.
    pub(super) fn render_entries(&self) -> Result<String, ComposeError> {
        let mut text = String::new();
        for (account, users) in &self.users {
            _ = writeln!(text, "  {} {{", self.quoted_name(*account)?);
            match account {
                Account::Bus => {
                    text.push_str("    jetstream: enabled\n    exports: [\n");
                    for ExportEntry { kind, subject, export_options, .. } in self.exports() {
                        let subject = quoted("service subject", &subject)?;
                        let edge = self.quoted_name(Account::Edge)?;
                        _ = writeln!(
                            text,
                            "      {{ {kind}: {subject}, accounts: [{edge}]{export_options} }}"
                        );
                    }
                    text.push_str("    ]\n");
                }
                Account::Edge => {
                    let ServerLimits { edge_connections, edge_subscriptions, .. } = self.limits;
                    _ = writeln!(
                        text,
                        "    limits {{ max_connections: {edge_connections}, \
                         max_subscriptions: {edge_subscriptions} }}"
                    );
                    text.push_str("    imports: [\n");
                    for ExportEntry { kind, subject, import_options, .. } in self.exports() {
                        let subject = quoted("service subject", &subject)?;
                        let bus = self.quoted_name(Account::Bus)?;
                        _ = writeln!(
                            text,
                            "      {{ {kind}: {{ account: {bus}, subject: {subject} }}{import_options} }}"
                        );
                    }
                    text.push_str("    ]\n");
                }
                Account::Mesh => text.push_str("    jetstream: enabled\n"),
                // Gateways create the buckets, so they must not be able to fill the server's store.
                Account::State(_) => {
                    _ = writeln!(
                        text,
                        "    jetstream {{ max_streams: 3, max_mem: 0, max_bytes_required: true, \
                         disk_max_stream_bytes: {STATE_BUCKET_BYTES} }}"
                    );
                }
                Account::Sys | Account::Backbone | Account::Realm(_) => {}
            }
            text.push_str("    users: [\n");
            text.extend(users.values().map(String::as_str));
            text.push_str("    ]\n  }\n");
        }
        Ok(text)
    }

    fn quoted_name(&self, account: Account) -> Result<String, ComposeError> {
        quoted("account name", &format!("{}{account}", self.prefix))
    }

    /// Returns the exports between EDGE and BUS, which exist only if both accounts do.
    fn exports(&self) -> Vec<ExportEntry> {
        if !self.users.contains_key(&Account::Bus) || !self.users.contains_key(&Account::Edge) {
            return Vec::new();
        }
        let extra_services = self.services.iter().map(ExportEntry::service);
        Export::all().into_iter().map(ExportEntry::from).chain(extra_services).collect()
    }
}

/// The parts of an export and of the matching import. Each option starts with a comma.
#[derive(Default)]
struct ExportEntry {
    kind: &'static str,
    subject: String,
    export_options: String,
    import_options: String,
}

impl ExportEntry {
    fn service(subject: &impl ToString) -> Self {
        Self { kind: "service", subject: subject.to_string(), ..Self::default() }
    }
}

impl From<Export> for ExportEntry {
    fn from(export: Export) -> Self {
        match export {
            Export::Service(subject) => Self::service(&subject),
            Export::StreamedService(subject) => Self {
                export_options: format!(
                    ", response_type: stream, response_threshold: \"{PULL_THRESHOLD_SECONDS}s\""
                ),
                ..Self::service(&subject)
            },
            Export::MappedService { subject, to } => {
                Self { import_options: format!(", to: \"{to}\""), ..Self::service(&subject) }
            }
            Export::Stream(subject) => Self { kind: "stream", ..Self::service(&subject) },
        }
    }
}

fn render_user(
    name: &str,
    permissions: &Permissions,
    verifier: &Verifier,
) -> Result<String, ComposeError> {
    let field = format!("user {name:?}");
    let name = quoted(&field, name)?;
    let hash = quoted(&field, verifier.as_str())?;
    let permissions = render_permissions(permissions)?;
    Ok(format!(
        "      {{ user: {name}, password: {hash}, allowed_connection_types: [\"STANDARD\"], permissions: {permissions} }}\n"
    ))
}

/// Renders a user's permissions. An empty allow list is written as a rule that denies everything,
/// because nats-server would otherwise allow everything.
fn render_permissions(permissions: &Permissions) -> Result<String, ComposeError> {
    let Permissions { publish, subscribe, responses } = permissions;
    let mut text = "{ publish: ".to_owned();
    write_rules(&mut text, publish)?;
    text.push_str(", subscribe: ");
    write_rules(&mut text, subscribe)?;
    if let Some(ResponseBudget { max, expires }) = responses {
        let expires = expires.as_millis();
        _ = write!(text, ", allow_responses: {{ max: {max}, expires: \"{expires}ms\" }}");
    }
    Ok(text + " }")
}

fn write_rules(text: &mut String, rules: &Rules) -> Result<(), ComposeError> {
    if rules.allowed().is_empty() {
        text.push_str("{ deny: [\">\"] }");
        return Ok(());
    }
    let allowed = rules.allowed().iter().map(|rule| match &rule.group {
        Some(group) => Cow::Owned(format!("{} {group}", rule.filter)),
        None => Cow::Borrowed(rule.filter.as_str()),
    });
    text.push_str("{ allow: ");
    write_list(text, allowed.collect())?;
    if !rules.denied().is_empty() {
        text.push_str(", deny: ");
        write_list(text, rules.denied().iter().map(|filter| filter.as_str().into()).collect())?;
    }
    text.push_str(" }");
    Ok(())
}

/// Renders a sorted list.
fn write_list(text: &mut String, mut items: Vec<Cow<'_, str>>) -> Result<(), ComposeError> {
    items.sort_unstable();
    items.dedup();
    text.push('[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            text.push_str(", ");
        }
        write_quoted(text, "subject", item)?;
    }
    text.push(']');
    Ok(())
}

/// Quotes a string, so that `4e2x`, `true` or `2026-06-25` is not parsed as another type. `field`
/// names it in errors.
fn quoted(field: &str, text: &str) -> Result<String, ComposeError> {
    let mut quoted = String::with_capacity(text.len() + 2);
    write_quoted(&mut quoted, field, text)?;
    Ok(quoted)
}

/// Appends a quoted string.
fn write_quoted(out: &mut String, field: &str, text: &str) -> Result<(), ComposeError> {
    out.push('"');
    let mut rest = text;
    while let Some(offset) = rest.find(|c: char| c.is_control() || matches!(c, '"' | '\\')) {
        let (plain, special) = rest.split_at(offset);
        out.push_str(plain);
        let mut chars = special.chars();
        match chars.next() {
            Some('\t') => out.push_str("\\t"),
            Some('\n') => out.push_str("\\n"),
            Some('\r') => out.push_str("\\r"),
            Some(special_char @ ('"' | '\\')) => out.extend(['\\', special_char]),
            _ => {
                let reason = "control characters cannot be written to a nats-server configuration";
                return Err(ComposeError::InvalidValue { field: field.to_owned(), reason });
            }
        }
        rest = chars.as_str();
    }
    out.push_str(rest);
    out.push('"');
    Ok(())
}
