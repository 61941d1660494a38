//! A Kubernetes API server with its etcd. It validates and stores objects, but runs no pods.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::install::install_kubernetes;
use super::process::ChildProcess;
use super::{Certificate, Port, ServerError};
use crate::wait::block_until;

/// A running kube-apiserver, which is killed on drop.
#[derive(Debug)]
pub struct ApiServer {
    _processes: [ChildProcess; 2],
    /// Those of the API server, and of etcd's clients and peers.
    ports: [Port; 3],
    bin: PathBuf,
    certificate: Certificate,
    directory: TempDir,
}

impl ApiServer {
    /// Installs the programs if necessary, starts them, and waits for the namespace `default`.
    pub fn launch() -> Result<Self, ServerError> {
        let failed = || ServerError::io("starting kube-apiserver");
        let bin = install_kubernetes()?;
        let directory = tempfile::tempdir().map_err(failed())?;
        let certificate = Certificate::local()?;
        for (name, content) in [
            ("cert.pem", certificate.cert_pem()),
            ("key.pem", certificate.key_pem()),
            ("tokens.csv", "admin,admin,admin,system:masters"),
        ] {
            fs::write(directory.path().join(name), content).map_err(failed())?;
        }
        let log = File::create(directory.path().join("log")).map_err(failed())?;
        let start = |program: &str, arguments: &str| {
            let arguments = Vec::from_iter(arguments.split_whitespace().map(OsStr::new));
            let dir = directory.path();
            ChildProcess::start_with(&bin.join(program), &arguments, &log, dir, |command| {
                command.current_dir(dir);
            })
            .map_err(failed())
        };

        let reserve = || Port::reserve().map_err(failed());
        let ports = [reserve()?, reserve()?, reserve()?];
        let [api, client, peer] = ports.each_ref().map(Port::address);
        let etcd = format!(
            "--listen-client-urls=http://{client} --advertise-client-urls=http://{client}
             --listen-peer-urls=http://{peer}"
        );
        // Without a reconciler, the server may advertise a loopback address.
        let server = format!(
            "--etcd-servers=http://{client} --bind-address=127.0.0.1 --secure-port={}
             --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
             --tls-cert-file=cert.pem --tls-private-key-file=key.pem
             --token-auth-file=tokens.csv --authorization-mode=RBAC
             --service-account-issuer=https://test --service-account-key-file=cert.pem
             --service-account-signing-key-file=key.pem --service-cluster-ip-range=10.0.0.0/24",
            api.port()
        );
        let processes = [start("etcd", &etcd)?, start("kube-apiserver", &server)?];
        let server = Self { _processes: processes, ports, bin, certificate, directory };
        let succeeds =
            |arguments| server.kubectl(arguments).output().is_ok_and(|it| it.status.success());
        block_until(|| succeeds("get --raw /readyz") && succeeds("get namespace default"));
        Ok(server)
    }

    /// Returns the server's URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("https://{}", self.ports[0].address())
    }

    /// Returns the server's self-signed certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns a `kubectl` command of the administrator, with space-separated `arguments`.
    #[must_use]
    pub fn kubectl(&self, arguments: &str) -> Command {
        let mut kubectl = Command::new(self.bin.join("kubectl"));
        // The developer's own configuration may name a real cluster.
        kubectl.env_clear().env("HOME", self.directory.path());
        kubectl.args(["--server", &self.url(), "--token", "admin", "--certificate-authority"]);
        kubectl.arg(self.directory.path().join("cert.pem")).args(arguments.split_whitespace());
        kubectl
    }
}
