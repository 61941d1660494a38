//! The directory, ports and environment of a RabbitMQ test node.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{env, io};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::TempDir;

use super::account::random_secret;
use super::plugins;
use crate::servers::install::RabbitInstallation;
use crate::servers::port::Port;
use crate::servers::{Certificate, ServerError};

/// The Erlang name of a single node, or the first of a cluster. Each of those has its own port
/// mapper (epmd), so all of them can use the same name.
const NODE: &str = "mesh-test@localhost";

/// The loopback addresses of a node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ports {
    pub(super) amqp: SocketAddr,
    pub(super) management: SocketAddr,
    pub(super) epmd: SocketAddr,
    distribution: SocketAddr,
}

/// The directory and ports of a node.
#[derive(Debug)]
pub(super) struct NodePaths {
    pub(super) directory: PathBuf,
    pub(super) ports: Ports,
    pub(super) name: String,
    /// Released on drop. `None` if another process owns the node.
    _reservation: Option<(TempDir, [Port; 4])>,
}

impl NodePaths {
    pub(super) fn reserve() -> Result<Self, ServerError> {
        let port = || Port::reserve().map_err(ServerError::io("reserving a port"));
        let directory = tempfile::Builder::new()
            .prefix("mesh-rabbit-")
            .tempdir()
            .map_err(ServerError::io("creating RabbitMQ's directory"))?;
        let reserved = [port()?, port()?, port()?, port()?];
        let [amqp, management, epmd, distribution] = reserved.each_ref().map(Port::address);
        Ok(Self {
            directory: directory.path().to_owned(),
            ports: Ports { amqp, management, epmd, distribution },
            name: NODE.to_owned(),
            _reservation: Some((directory, reserved)),
        })
    }

    /// Refers to a node that another process owns.
    pub(super) fn borrowed(directory: &Path, ports: Ports) -> Self {
        Self { directory: directory.to_owned(), ports, name: NODE.to_owned(), _reservation: None }
    }

    /// Renames a populated node, and gives it the port mapper and cookie of `first`.
    pub(super) fn join(&mut self, first: &Self, name: String) -> io::Result<()> {
        self.name = name;
        self.ports.epmd = first.ports.epmd;
        fs::copy(first.file(".erlang.cookie"), self.file(".erlang.cookie")).map(drop)
    }

    pub(super) fn has_own_epmd(&self) -> bool {
        self.name == NODE
    }

    /// Writes the files that do not change between starts: scripts, plugins, cookie and certificate.
    pub(super) fn populate(
        &self,
        installation: &RabbitInstallation,
        certificate: &Certificate,
    ) -> Result<(), ServerError> {
        let cookie = random_secret()?;
        let write_files = || {
            for name in ["data", "epmd", "rabbitmq", "rabbitmq/sbin", "rabbitmq/plugins"] {
                fs::create_dir(self.file(name))?;
            }
            // RabbitMQ's scripts load plugins from the directory next to their own. Copying the
            // scripts lets us put links to only the required plugins there, which saves seconds on
            // every start.
            for script in fs::read_dir(installation.root.join("sbin"))? {
                let script = script?;
                fs::copy(script.path(), self.file("rabbitmq/sbin").join(script.file_name()))?;
            }
            let needed = plugins::needed(&installation.root.join("plugins"))?;
            for plugin in needed {
                if let Some(name) = plugin.file_name() {
                    symlink(&plugin, self.file("rabbitmq/plugins").join(name))?;
                }
            }
            write_private(&self.file(".erlang.cookie"), &cookie)?;
            let enabled = "[rabbitmq_auth_mechanism_ssl, rabbitmq_management].\n";
            fs::write(self.file("enabled_plugins"), enabled)?;
            fs::write(self.file("advanced.config"), "[].\n")?;
            let (certificate_file, key_file) = self.certificate_files();
            fs::write(certificate_file, certificate.cert_pem())?;
            write_private(&key_file, certificate.key_pem())
        };
        write_files().map_err(ServerError::io("populating RabbitMQ's directory"))
    }

    pub(super) fn write_definitions(&self, json: &Value) -> Result<(), ServerError> {
        write_private(&self.definitions_file(), &json.to_string())
            .map_err(ServerError::io("writing the definitions"))
    }

    pub(super) fn write_config(&self, text: &str) -> Result<(), ServerError> {
        fs::write(self.file("rabbitmq.conf"), text)
            .map_err(ServerError::io("writing the configuration"))
    }

    /// Returns an environment that isolates the node from the user's and the system's RabbitMQ files.
    pub(super) fn environment(
        &self,
        installation: &RabbitInstallation,
    ) -> Vec<(&'static str, OsString)> {
        let file = |name: &str| self.file(name).into_os_string();
        let port = |address: SocketAddr| OsString::from(address.port().to_string());
        let mut path = installation.erlang.clone().into_os_string();
        path.push(":");
        path.push(env::var_os("PATH").unwrap_or_default());
        vec![
            ("PATH", path),
            ("HOME", self.directory.clone().into()),
            ("LANG", "C.UTF-8".into()),
            ("ERL_EPMD_PORT", port(self.ports.epmd)),
            ("ERL_EPMD_ADDRESS", self.ports.epmd.ip().to_string().into()),
            ("ERL_CRASH_DUMP", file("erl_crash.dump")),
            ("RABBITMQ_CONF_ENV_FILE", file("none")),
            ("RABBITMQ_NODENAME", self.name.clone().into()),
            ("RABBITMQ_DIST_PORT", port(self.ports.distribution)),
            ("RABBITMQ_CONFIG_FILE", file("rabbitmq.conf")),
            ("RABBITMQ_ADVANCED_CONFIG_FILE", file("advanced.config")),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", file("enabled_plugins")),
            ("RABBITMQ_PLUGINS_EXPAND_DIR", file("data/plugins")),
            ("RABBITMQ_MNESIA_BASE", file("data")),
            ("RABBITMQ_MNESIA_DIR", file("data/db")),
            ("RABBITMQ_FEATURE_FLAGS_FILE", file("data/feature_flags")),
            ("RABBITMQ_GENERATED_CONFIG_DIR", file("data/config")),
            ("RABBITMQ_LOG_BASE", file("data/log")),
            ("RABBITMQ_LOGS", "-".into()),
            (
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                // Schedulers must not busy-wait, because they share the cores with the tests.
                "-start_epmd false +S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none \
                 -kernel inet_dist_use_interface {127,0,0,1}"
                    .into(),
            ),
            // Makes the script `exec` the node, so that signals reach the node itself.
            ("RUNNING_UNDER_SYSTEMD", "true".into()),
        ]
    }

    pub(super) fn program(&self) -> PathBuf {
        self.file("rabbitmq/sbin/rabbitmq-server")
    }

    /// Returns the directory that epmd's watchdog removes if the test is killed. It is a
    /// subdirectory, so that the watchdog does not remove files that the node is using.
    pub(super) fn epmd_directory(&self) -> PathBuf {
        self.file("epmd")
    }

    pub(super) fn definitions_file(&self) -> PathBuf {
        self.file("definitions.json")
    }

    /// Returns the paths of the certificate and its key.
    pub(super) fn certificate_files(&self) -> (PathBuf, PathBuf) {
        (self.file("cert.pem"), self.file("key.pem"))
    }

    /// Opens the log for appending.
    pub(super) fn open_log(&self) -> Result<File, ServerError> {
        let path = self.file("rabbitmq.log");
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        opened.map_err(ServerError::io(format!("opening {path:?}")))
    }

    /// Returns the output of the node and its port mapper.
    pub(super) fn log(&self) -> String {
        let bytes = fs::read(self.file("rabbitmq.log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}

/// Writes a file with mode 600.
pub(super) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    io::Write::write_all(&mut file, text.as_bytes())
}
