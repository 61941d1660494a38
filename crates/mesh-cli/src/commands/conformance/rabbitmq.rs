//! The temporary virtual host and users of a conformance run on RabbitMQ.
//!
//! User names are global to a broker, so each one contains the test mesh's random node name.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use mesh_core::credential::{BrokerUrl, Fingerprint, VirtualHost};
use mesh_core::port::TransportError;
use mesh_deploy::error_chain;
use mesh_secrets::StoreError;
use mesh_transport_amqp::management::ManagementApi;

use super::{BrokerKind, Environment, TestMesh};
use crate::shell::signals::Signals;
use crate::shell::{Failure, Shell};

// `amqp` is parsed here because clap would echo a password in it.
#[derive(Debug, Args)]
#[group(requires_all = ["amqp", "management", "fingerprint"])]
pub(super) struct RabbitMqArgs {
    /// Test on this RabbitMQ, in a temporary virtual host. The URL's virtual host is ignored.
    #[arg(long, value_name = "URL", required = false)]
    amqp: String,
    /// The address and administrator of RabbitMQ's management API, as JSON.
    #[arg(long, value_name = "FILE", required = false)]
    management: PathBuf,
    /// The SHA-256 of RabbitMQ's certificate.
    #[arg(long, value_name = "SHA256", required = false)]
    fingerprint: Fingerprint,
}

impl RabbitMqArgs {
    /// Returns the `[bus]` table of the test mesh.
    fn bus_table(&self, vhost: &str) -> Result<String, Failure> {
        let url = match (self.amqp.parse(), VirtualHost::new(vhost)) {
            (Ok(BrokerUrl::Amqps { server, .. }), Ok(vhost)) if server.login().is_none() => {
                BrokerUrl::Amqps { server, vhost }
            }
            _ => {
                let hint = "pass a URL such as amqps://HOST:5671, without a user or password";
                return Err(Failure::new("invalid --amqp", hint));
            }
        };
        let pin = self.fingerprint;
        Ok(format!(
            "[bus]\ncontroller = '{vhost}'\namqp = {{ url = '{url}', fingerprint = '{pin}' }}\n"
        ))
    }
}

/// Creates a virtual host and users for the test mesh, awaits `suite`, and deletes them. Also
/// returns whether the deletion succeeded. After a signal, the import may continue for `timeout`.
pub(super) async fn with_virtual_host<T>(
    args: &RabbitMqArgs,
    mesh: &TestMesh,
    timeout: Duration,
    shell: &mut Shell,
    suite: impl AsyncFnOnce(Environment) -> T,
) -> Result<(T, bool), Failure> {
    let mut signals = Signals::new()?;
    let vhost = mesh.node.as_str();
    mesh.write(BrokerKind::Amqp, &args.bus_table(vhost)?)?;
    let api = ManagementApi::from_file(&args.management, vhost).map_err(|e| api_failure(&e))?;
    mesh.project.create_state_dir()?;
    let login = mesh.project.management_file();
    fs::copy(&args.management, &login).map_err(|error| StoreError::Io(login, error))?;
    let files = mesh.project.files()?;
    let users = Vec::from_iter(
        files.composition().users().iter().filter_map(|user| files.composition().amqp_login(user)),
    );
    // If the API is unusable, there is nothing to delete.
    let definitions = api.definitions().await.map_err(|error| api_failure(&error))?;
    let denies_subjects = definitions["lavinmq_version"].is_null();

    let hint = format!("delete the virtual host and the users whose names contain {vhost}");
    let test = async {
        // A signal does not cancel the import at once: RabbitMQ would continue it after the deletion.
        tokio::select! {
            result = mesh.apply() => result?,
            () = signals.next().then(|_| tokio::time::sleep(timeout)) => {
                return Err(Failure::new("RabbitMQ may still finish the abandoned set-up", &hint));
            }
        }
        Ok(suite(Environment { denies_subjects, ..mesh.environment(BrokerKind::Amqp) }).await)
    };
    let result = test.await;
    let users = users.iter().map(String::as_str).filter(|user| user.contains(vhost));
    let deleted = api.delete_virtual_host(&users.collect::<Vec<_>>()).await;
    if let Err(error) = &deleted {
        shell.print_error(&Failure::new(format!("cannot clean up: {}", error_chain(error)), hint));
    }
    Ok((result?, deleted.is_ok()))
}

fn api_failure(error: &TransportError) -> Failure {
    Failure::new(error_chain(error), "check the --management file, and that RabbitMQ is running")
}
