//! The users of a mesh on each kind of broker, and the address in their credentials.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use mesh_bus::dir::BusDir;
use mesh_bus::secrets::{CryptoError, Endpoint, Method, Recipient, certificate_fingerprint};
use mesh_core::credential::{BrokerUrl, Fingerprint, Fingerprints, LegacyModules};
use mesh_core::identity::Principal;
use mesh_core::manifest::{Bus, MeshFile};
use mesh_core::name::UserName;
use mesh_policy::compose::{Composition, User};

use super::certificate::current_pins;
use crate::shell::{Failure, input};

pub(super) const MAX_CERTIFICATE_BYTES: usize = 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// A complete nats-server configuration.
    Nats,
    /// RabbitMQ definitions, which need a separate secret store.
    Rabbit,
}

impl Format {
    pub(super) fn method(self, mesh: &Composition) -> Method {
        match self {
            Self::Nats => Method::from_bus(mesh.bus()),
            Self::Rabbit => Method::Rabbit,
        }
    }

    /// Returns each user that exists on this broker, with its login name there.
    pub(super) fn users(self, mesh: &Composition) -> impl Iterator<Item = (UserName, &User)> {
        mesh.users().iter().filter_map(move |user| Some((self.login_name(user)?, user)))
    }

    pub(super) fn login_name(self, user: &User) -> Option<UserName> {
        // The composer has validated these names.
        match (self, user.principal()) {
            (Self::Nats, _) => user.name().parse().ok(),
            // RabbitMQ has no realms or enrolment tokens, and one controller user (protocol §7).
            _ if user.account().is_federation() || user.name() == "controller-edge" => None,
            (Self::Rabbit, Principal::Enrolment { .. }) => None,
            (Self::Rabbit, Principal::Controller { .. }) => "substrate".parse().ok(),
            (Self::Rabbit, principal) => principal.amqp_user().parse().ok(),
        }
    }
}

// The recipients and the broker address of new credentials. `url` and `recipient` are parsed here
// because clap would echo an invalid value, which may be a password or a secret key.
#[derive(Debug, Args)]
pub(super) struct CredentialArgs {
    /// An age public key (`age1…`) to encrypt the credentials to. May be repeated.
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
    /// The broker's URL, such as tls://host:4222. Default: the address in the mesh file.
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// The SHA-256 of a certificate that the broker may present. May be repeated.
    #[arg(long, value_name = "SHA256")]
    fingerprint: Vec<Fingerprint>,
    /// A PEM certificate that the broker may present. May be repeated. Default: the bus's active
    /// and staged certificates, or else the mesh file's.
    #[arg(long, value_name = "FILE", conflicts_with = "fingerprint")]
    certificate: Vec<PathBuf>,
}

impl CredentialArgs {
    pub(super) fn with_url(url: String) -> Self {
        Self {
            recipient: Vec::new(),
            url: Some(url),
            fingerprint: Vec::new(),
            certificate: Vec::new(),
        }
    }

    pub(super) fn pinning(self, fingerprint: Vec<Fingerprint>) -> Self {
        Self { fingerprint, ..self }
    }

    pub(super) fn recipients(&self) -> Result<Vec<Recipient>, Failure> {
        let invalid = |error: CryptoError| {
            Failure::new(
                error.to_string(),
                "`mesh operator keygen` prints a public key to pass to --recipient",
            )
            .with_location("--recipient")
        };
        self.recipient.iter().map(|text| text.parse().map_err(invalid)).collect()
    }

    /// Returns the endpoint. The mesh file's certificate path is relative to `bus_dir`.
    pub(super) fn endpoint(&self, bus: &Bus, bus_dir: &Path) -> Result<Endpoint, Failure> {
        let invalid = |message: String| {
            Failure::new(message, "pass a URL such as --url tls://bus.example:4222")
        };
        if self.url.is_none() && bus.advertise.is_none() && bus.listen.ip().is_unspecified() {
            return Err(invalid(format!(
                "clients cannot connect to the listen address {}",
                bus.listen
            )));
        }
        let url = self.url.clone().unwrap_or_else(|| super::local::url(bus));
        let url = url.parse::<BrokerUrl>().map_err(|error| invalid(error.to_string()))?;
        if url.server().is_none_or(|server| server.login().is_some()) {
            return Err(invalid("expected a server URL without a user or password".to_owned()));
        }
        let mut pins = self.fingerprint.clone();
        for path in &self.certificate {
            pins.push(read_fingerprint(path)?);
        }
        if pins.is_empty() {
            pins = current_pins(&BusDir::new(bus_dir))?;
        }
        if pins.is_empty() {
            pins.push(read_fingerprint(&bus_dir.join(bus.tls.cert.as_str()))?);
        }
        // The members apply only to the mesh file's own address, which `--url` may replace.
        let mut servers: Vec<_> = bus.servers.iter().map(|member| member.client.clone()).collect();
        if !url.server().is_some_and(|server| servers.contains(&server.into())) {
            servers.clear();
        }
        Ok(Endpoint {
            url,
            servers,
            fingerprints: to_pins(pins)?,
            legacy: LegacyModules::default(),
        })
    }

    /// Returns the endpoint for a kind of broker. On RabbitMQ, it includes the legacy modules.
    pub(super) fn endpoint_for(
        &self,
        format: Format,
        file: &MeshFile,
        bus_dir: &Path,
    ) -> Result<Endpoint, Failure> {
        if format == Format::Nats {
            return self.endpoint(&file.bus, bus_dir);
        }
        if !matches!(self.url(), Some(BrokerUrl::Amqps { .. })) {
            let hint = "pass a URL such as --url amqps://bus.example/mesh";
            return Err(Failure::new("a RabbitMQ credential needs a valid amqps:// URL", hint));
        }
        Ok(Endpoint { legacy: file.legacy_modules(), ..self.endpoint(&file.bus, bus_dir)? })
    }

    /// Returns the value of `--url`, if it is valid.
    pub(super) fn url(&self) -> Option<BrokerUrl> {
        self.url.as_ref()?.parse().ok()
    }
}

pub(super) fn read_fingerprint(path: &Path) -> Result<Fingerprint, Failure> {
    let pem = if path.exists() { input::read(path, MAX_CERTIFICATE_BYTES)? } else { Vec::new() };
    certificate_fingerprint(&pem).ok_or_else(|| {
        let hint = "pass the certificate's path, or create one with `mesh bus certificate`";
        Failure::new("no PEM certificate found", hint).with_location(path.display())
    })
}

pub(super) fn to_pins(mut pins: Vec<Fingerprint>) -> Result<Fingerprints, Failure> {
    pins.dedup();
    Fingerprints::new(pins).ok_or_else(|| {
        Failure::new(
            format!("more than {} fingerprints", Fingerprints::MAX),
            "pin only the current and the next certificate",
        )
    })
}
