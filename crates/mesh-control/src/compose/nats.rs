//! Rendering of the nats-server configuration.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use mesh_core::manifest::{Bus, Limits, SecretKind};
use mesh_core::permissions::{Permissions, Responses, Rules};
use mesh_core::topology::Passage;

use super::model::{Account, User};
use super::verifier::{Verifier, Verifiers};

/// Deployment-specific overrides for the rendered configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers name fields and take the rest from Default")]
pub struct Place {
    /// The base directory for relative paths. If unset, they are relative to the server's working
    /// directory.
    pub folder: Option<String>,
    /// The client address.
    pub listen: Option<SocketAddr>,
    /// The monitoring address, which must be on loopback.
    pub monitor: Option<SocketAddr>,
    /// The certificate and private key files.
    pub tls: Option<(String, String)>,
    /// The JetStream storage directory.
    pub store_dir: Option<String>,
    /// The server's version, if known. Newer options are rendered only for servers that support
    /// them, because one unknown key invalidates the whole file.
    pub server: Option<(u32, u32, u32)>,
}

/// An error from rendering a nats-server configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ComposeError {
    /// These users have no verifier.
    #[error("no secret was minted for {}", .0.join(", "))]
    NoVerifier(Vec<String>),

    /// A value cannot be represented in the configuration.
    #[error("{field}: {why}")]
    Value {
        /// The field that contains the value.
        field: String,
        /// The reason.
        why: &'static str,
    },
    /// Two users have the same name.
    #[error("two users are called {0}")]
    UserTwice(String),
    /// The server would accept the file, but it is unsafe.
    #[error("refused although a server would take it: {0}")]
    Dangerous(#[from] Danger),
}

/// An unsafe configuration that nats-server accepts without a warning.
///
/// The composer cannot produce most such configurations. The supervisor checks files from other
/// sources.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Danger {
    /// There are no users. A server that starts with such a file requires no authentication.
    #[error("nobody has a user, and a server that starts so asks nobody for a name")]
    NoUsers,
    /// The monitoring port, which lists all connections, is reachable from other machines.
    #[error("monitoring at {0} is not on loopback")]
    Monitoring(SocketAddr),
}

/// The first version with `feature_flags`. Version 2.12.8 rejects the whole file.
const FEATURE_FLAGS_SINCE: (u32, u32, u32) = (2, 14, 0);

/// Renders the whole configuration.
pub(super) fn file(
    bus: &Bus,
    users: &[User],
    verifiers: &dyn Verifiers,
    place: &Place,
) -> Result<String, ComposeError> {
    let monitor = place.monitor.unwrap_or(bus.monitor);
    if !Bus::may_monitor_at(monitor) {
        return Err(Danger::Monitoring(monitor).into());
    }
    let accounts = accounts(bus, users, verifiers)?;
    Ok(head(bus, place, &accounts)? + &accounts.block()?)
}

/// Assigns each user to its account.
pub(super) fn accounts(
    bus: &Bus,
    users: &[User],
    verifiers: &dyn Verifiers,
) -> Result<Accounts, ComposeError> {
    if users.is_empty() {
        return Err(Danger::NoUsers.into());
    }
    let mut accounts = Accounts::of(bus);
    let mut missing = Vec::new();
    for user in users {
        match verifiers.verifier(user.name()) {
            Some(verifier) => {
                let (name, account) = (user.name(), user.account());
                accounts = accounts.with(name, account, &user.permissions(), &verifier)?;
            }
            None => missing.push(user.name().to_owned()),
        }
    }
    if !missing.is_empty() {
        return Err(ComposeError::NoVerifier(missing));
    }
    Ok(accounts)
}

/// Renders everything except the accounts. The system account is named first, so that a truncated
/// file fails to load instead of disabling authentication.
fn head(bus: &Bus, place: &Place, accounts: &Accounts) -> Result<String, ComposeError> {
    let listen = place.listen.unwrap_or(bus.listen);
    let monitor = place.monitor.unwrap_or(bus.monitor);
    let resolve_path = |field: &str, own: Option<&str>, configured: &str| match own {
        Some(path) => quoted(field, path),
        None => quoted(field, &resolve(place.folder.as_deref(), configured)),
    };
    let tls = place.tls.as_ref().map(|(cert, key)| (cert.as_str(), key.as_str())).unzip();
    let limits = &bus.limits;
    let mut text = String::from(
        "# Composed from the files of a mesh: what is changed here is lost when they are composed again.\n",
    );
    _ = writeln!(text, "server_name: {}", quoted("bus.name", bus.name.as_str())?);
    text.push_str(&accounts.system()?);
    _ = writeln!(text, "listen: {}", address(listen)?);
    _ = writeln!(text, "http: {}", address(monitor)?);
    _ = writeln!(
        text,
        "tls {{ cert_file: {}, key_file: {}, min_version: \"1.2\", timeout: 5 }}",
        resolve_path("bus.tls.cert", tls.0, bus.tls.cert.as_str())?,
        resolve_path("bus.tls.key", tls.1, bus.tls.key.as_str())?,
    );
    _ = writeln!(text, "max_connections: {}", limits.connections);
    _ = writeln!(text, "max_subscriptions: {}", limits.subscriptions);
    _ = writeln!(text, "max_payload: {}", limits.max_payload);
    text.push_str("ping_interval: \"20s\"\nwrite_deadline: \"10s\"\n");
    _ = writeln!(text, "authorization {{ timeout: {} }}", bus.authorization_timeout.as_secs_f64());
    _ = writeln!(
        text,
        "jetstream {{ store_dir: {}, max_memory_store: {}, max_file_store: {}, strict: true }}",
        resolve_path("bus.store_dir", place.store_dir.as_deref(), bus.store_dir.as_str())?,
        limits.memory_store,
        limits.file_store,
    );
    if place.server.is_some_and(|version| version >= FEATURE_FLAGS_SINCE) {
        text.push_str("feature_flags { js_ack_fc_v2: false }\n");
    }
    Ok(text)
}

fn address(address: SocketAddr) -> Result<String, ComposeError> {
    quoted("an address", &address.to_string())
}

/// Resolves a relative path against `folder`, if it is set.
fn resolve(folder: Option<&str>, path: &str) -> String {
    match folder {
        Some(folder) if !path.starts_with('/') => {
            format!("{}/{path}", folder.trim_end_matches('/'))
        }
        _ => path.to_owned(),
    }
}

/// The `system_account` and `accounts` sections of a nats-server configuration.
///
/// [`Composition::nats`](super::Composition::nats) renders them with the rest. Use this type
/// directly to add custom users.
///
/// ```
/// use mesh_control::compose::{Account, Accounts, Verifier};
/// use mesh_core::manifest::Bus;
/// use mesh_core::permissions::Permissions;
///
/// let hash = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi";
/// let accounts = Accounts::of(&Bus::default())
///     .with("o\"dd", Account::Edge, &Permissions::default(), &Verifier::bcrypt(hash)?)?;
/// let text = accounts.text()?;
/// // Denial must be explicit, because an empty list would allow everything.
/// assert!(text.contains(r#"user: "o\"dd""#) && text.contains(r#"publish: { deny: [">"] }"#), "{text}");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Accounts {
    prefix: String,
    limits: Limits,
    services: Vec<String>,
    /// The rendered users of each account, by name.
    users: BTreeMap<Account, BTreeMap<String, String>>,
}

impl Accounts {
    /// Creates accounts without users, with the names and limits of `bus`.
    #[must_use]
    pub fn of(bus: &Bus) -> Self {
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
    /// Returns [`ComposeError::UserTwice`] if any account has the name, and [`ComposeError::Value`]
    /// if it contains a control character.
    pub fn with(
        mut self,
        name: &str,
        account: Account,
        permissions: &Permissions,
        verifier: &Verifier,
    ) -> Result<Self, ComposeError> {
        if self.users.values().any(|users| users.contains_key(name)) {
            return Err(ComposeError::UserTwice(name.to_owned()));
        }
        let line = line(name, permissions, verifier)?;
        self.users.entry(account).or_default().insert(name.to_owned(), line);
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
    /// Returns [`ComposeError::Value`] if a service contains a control character.
    pub fn text(&self) -> Result<String, ComposeError> {
        Ok(self.system()? + &self.block()?)
    }

    /// Renders the `system_account` line.
    fn system(&self) -> Result<String, ComposeError> {
        Ok(format!("system_account: {}\n", self.name(Account::Sys)?))
    }

    /// Renders the `accounts` block.
    fn block(&self) -> Result<String, ComposeError> {
        Ok(format!("accounts {{\n  {} {{}}\n{}}}\n", self.name(Account::Sys)?, self.within()?))
    }

    /// Renders the contents of the `accounts` block, without the system account.
    ///
    /// # Errors
    /// See [`text`](Self::text).
    pub fn within(&self) -> Result<String, ComposeError> {
        let mut text = String::new();
        for (account, users) in &self.users {
            _ = writeln!(text, "  {} {{", self.name(*account)?);
            match account {
                Account::Bus => {
                    text.push_str("    jetstream: enabled\n    exports: [\n");
                    for (kind, subject) in self.exports() {
                        let (subject, edge) =
                            (quoted("a service", &subject)?, self.name(Account::Edge)?);
                        _ = writeln!(text, "      {{ {kind}: {subject}, accounts: [{edge}] }}");
                    }
                    text.push_str("    ]\n");
                }
                Account::Edge => {
                    let Limits { edge_connections, edge_subscriptions, .. } = self.limits;
                    _ = writeln!(
                        text,
                        "    limits {{ max_connections: {edge_connections}, \
                         max_subscriptions: {edge_subscriptions} }}"
                    );
                    text.push_str("    imports: [\n");
                    for (kind, subject) in self.exports() {
                        let (subject, bus) =
                            (quoted("a service", &subject)?, self.name(Account::Bus)?);
                        _ = writeln!(
                            text,
                            "      {{ {kind}: {{ account: {bus}, subject: {subject} }} }}"
                        );
                    }
                    text.push_str("    ]\n");
                }
                Account::Mesh | Account::State(_) => text.push_str("    jetstream: enabled\n"),
                Account::Sys | Account::Backbone | Account::Realm(_) => {}
            }
            text.push_str("    users: [\n");
            text.extend(users.values().map(String::as_str));
            text.push_str("    ]\n  }\n");
        }
        Ok(text)
    }

    fn name(&self, account: Account) -> Result<String, ComposeError> {
        quoted("an account", &format!("{}{account}", self.prefix))
    }

    /// Returns the exports between EDGE and BUS, which exist only if both accounts do.
    fn exports(&self) -> Vec<(&'static str, String)> {
        if !self.users.contains_key(&Account::Bus) || !self.users.contains_key(&Account::Edge) {
            return Vec::new();
        }
        let (mut services, mut deliveries) = (Vec::new(), Vec::new());
        for passage in Passage::all() {
            match passage {
                Passage::Service(subject) => services.push(("service", subject.to_string())),
                Passage::Stream(subject) => deliveries.push(("stream", subject.to_string())),
            }
        }
        let more = self.services.iter().map(|subject| ("service", subject.clone()));
        services.into_iter().chain(more).chain(deliveries).collect()
    }
}

fn line(
    name: &str,
    permissions: &Permissions,
    verifier: &Verifier,
) -> Result<String, ComposeError> {
    let field = format!("the user {name:?}");
    let name = quoted(&field, name)?;
    let verifier_text = quoted(&field, verifier.as_str())?;
    let (comment, login) = match verifier.kind() {
        // The server identifies the user by its key, so the name is only a comment.
        SecretKind::NKey => (format!("      # {name}\n"), format!("nkey: {verifier_text}")),
        SecretKind::Bcrypt => (String::new(), format!("user: {name}, password: {verifier_text}")),
    };
    let permissions = self::permissions(permissions)?;
    Ok(format!(
        "{comment}      {{ {login}, allowed_connection_types: [\"STANDARD\"], permissions: {permissions} }}\n"
    ))
}

/// Renders a user's permissions. An empty list would allow everything.
fn permissions(permissions: &Permissions) -> Result<String, ComposeError> {
    let Permissions { publish, subscribe, responses } = permissions;
    let mut text = "{ publish: ".to_owned();
    rules(&mut text, publish)?;
    text.push_str(", subscribe: ");
    rules(&mut text, subscribe)?;
    if let Some(Responses { max, expires }) = responses {
        let expires = expires.as_millis();
        _ = write!(text, ", allow_responses: {{ max: {max}, expires: \"{expires}ms\" }}");
    }
    Ok(text + " }")
}

fn rules(text: &mut String, rules: &Rules) -> Result<(), ComposeError> {
    if rules.allowed().is_empty() {
        text.push_str("{ deny: [\">\"] }");
        return Ok(());
    }
    let allowed = rules.allowed().iter().map(|rule| match &rule.group {
        Some(group) => Cow::Owned(format!("{} {group}", rule.filter)),
        None => Cow::Borrowed(rule.filter.as_str()),
    });
    text.push_str("{ allow: ");
    list(text, allowed.collect())?;
    if !rules.denied().is_empty() {
        text.push_str(", deny: ");
        list(text, rules.denied().iter().map(|filter| filter.as_str().into()).collect())?;
    }
    text.push_str(" }");
    Ok(())
}

/// Renders a sorted list.
fn list(text: &mut String, mut items: Vec<Cow<'_, str>>) -> Result<(), ComposeError> {
    items.sort_unstable();
    items.dedup();
    text.push('[');
    for (number, item) in items.iter().enumerate() {
        if number > 0 {
            text.push_str(", ");
        }
        quote(text, "a subject", item)?;
    }
    text.push(']');
    Ok(())
}

/// Quotes a string, so that `4e2x`, `true` or `2026-06-25` is not parsed as another type. `field`
/// names it in errors.
fn quoted(field: &str, text: &str) -> Result<String, ComposeError> {
    let mut quoted = String::with_capacity(text.len() + 2);
    quote(&mut quoted, field, text)?;
    Ok(quoted)
}

/// Appends a quoted string.
fn quote(into: &mut String, field: &str, text: &str) -> Result<(), ComposeError> {
    into.push('"');
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| c.is_control() || matches!(c, '"' | '\\')) {
        let (plain, special) = rest.split_at(at);
        into.push_str(plain);
        let mut chars = special.chars();
        match chars.next() {
            Some('\t') => into.push_str("\\t"),
            Some('\n') => into.push_str("\\n"),
            Some('\r') => into.push_str("\\r"),
            Some(special_char @ ('"' | '\\')) => into.extend(['\\', special_char]),
            _ => {
                let why = "a control character, which a server's configuration can't hold";
                return Err(ComposeError::Value { field: field.to_owned(), why });
            }
        }
        rest = chars.as_str();
    }
    into.push_str(rest);
    into.push('"');
    Ok(())
}
