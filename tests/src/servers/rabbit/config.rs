use std::fmt::{self, Write as _};
use std::net::SocketAddr;

use super::Definitions;
use super::paths::NodePaths;

/// The configuration of a test node. The harness chooses the ports, directories and certificate and
/// enables the management API. By default the node has no virtual hosts or users, not even `guest`.
#[derive(Clone, Default)]
pub struct RabbitConfig {
    definitions: Definitions,
    plain_listener: Option<SocketAddr>,
    lines: String,
}

impl RabbitConfig {
    /// Creates the default configuration.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Also accepts connections without TLS on `address`.
    #[must_use]
    pub fn plain_listener(mut self, address: SocketAddr) -> Self {
        self.plain_listener = Some(address);
        self
    }

    /// Sets the initial definitions. They are loaded on the first start only, so that a restart
    /// does not restore resources that a test has deleted.
    #[must_use]
    pub fn definitions(mut self, definitions: Definitions) -> Self {
        self.definitions = definitions;
        self
    }

    /// Appends text to `rabbitmq.conf`, such as `consumer_timeout = 5000`.
    #[must_use]
    pub fn with(mut self, lines: impl AsRef<str>) -> Self {
        self.lines.push_str(lines.as_ref());
        self.lines.push('\n');
        self
    }

    pub(super) fn initial_definitions(&self) -> &Definitions {
        &self.definitions
    }

    /// Renders `rabbitmq.conf`.
    pub(super) fn render(&self, paths: &NodePaths, load_definitions: bool) -> String {
        let (certificate, key) = paths.certificate_files();
        let plain = match self.plain_listener {
            Some(address) => format!("listeners.tcp.1 = {address}"),
            None => "listeners.tcp = none".to_owned(),
        };
        let mut text = format!(
            "{plain}\n\
             listeners.ssl.1 = {}\n\
             ssl_options.certfile = {}\n\
             ssl_options.keyfile = {}\n\
             ssl_options.verify = verify_none\n\
             ssl_options.fail_if_no_peer_cert = false\n\
             ssl_options.versions.1 = tlsv1.3\n\
             ssl_options.versions.2 = tlsv1.2\n\
             auth_mechanisms.1 = PLAIN\n\
             management.tcp.ip = {}\n\
             management.tcp.port = {}\n\
             collect_statistics_interval = 1000\n\
             disk_free_limit.absolute = 50MB\n\
             vm_memory_high_watermark.absolute = 2GB\n\
             log.file.level = info\n",
            paths.ports.amqp,
            certificate.display(),
            key.display(),
            paths.ports.management.ip(),
            paths.ports.management.port(),
        );
        if load_definitions {
            _ = writeln!(text, "load_definitions = {}", paths.definitions_file().display());
        }
        text + &self.lines
    }
}

/// Omits the appended text, which can contain secrets.
impl fmt::Debug for RabbitConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitConfig")
            .field("definitions", &self.definitions)
            .finish_non_exhaustive()
    }
}
