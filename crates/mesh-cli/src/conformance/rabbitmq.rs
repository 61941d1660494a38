//! The temporary virtual host and users of a conformance run on RabbitMQ.
//!
//! User names are global to a broker, so each one contains the test mesh's random node name.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use mesh_bus::secrets::{Endpoint, Method, Overwrite, SecretStore, prepare_dir, write_private};
use mesh_core::credential::{BrokerUrl, Fingerprint, LegacyModules, VirtualHost};
use mesh_core::identity::Principal;
use mesh_policy::compose::rabbit::{Definitions, PasswordHash, VhostBuilder, VhostUser};
use mesh_transport_amqp::management::ManagementApi;

use super::TestMesh;
use crate::credential::{local, now};
use crate::perm::files::LoadedMesh;
use crate::rabbitmq::{api_failure, verify_import};
use crate::runtime::error_chain;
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
    fn endpoint(&self, vhost: &str) -> Result<Endpoint, Failure> {
        let url = match (self.amqp.parse(), VirtualHost::new(vhost)) {
            (Ok(BrokerUrl::Amqps { server, .. }), Ok(vhost)) if server.login().is_none() => {
                BrokerUrl::Amqps { server, vhost }
            }
            _ => {
                let hint = "pass a URL such as amqps://HOST:5671, without a user or password";
                return Err(Failure::new("invalid --amqp", hint));
            }
        };
        Ok(Endpoint {
            url,
            servers: Vec::new(),
            fingerprints: self.fingerprint.into(),
            legacy: LegacyModules::default(),
        })
    }
}

/// Creates a virtual host and users for the test mesh, awaits `suite`, and deletes them. Also
/// returns whether the deletion succeeded. After a signal, the import may continue for `timeout`.
pub(super) async fn with_virtual_host<T>(
    args: &RabbitMqArgs,
    mesh: &TestMesh,
    timeout: Duration,
    shell: &mut Shell,
    suite: impl Future<Output = T>,
) -> Result<(T, bool), Failure> {
    let mut signals = Signals::new()?;
    let vhost = mesh.node.as_str();
    let (endpoint, loaded) = (args.endpoint(vhost)?, mesh.write("")?);
    let api = ManagementApi::from_file(&args.management, vhost).map_err(|e| api_failure(&e))?;
    let mut store = local::lock_store(&mesh.project, "mesh conformance", shell)?;
    let credentials = mesh.project.credentials_dir();
    let definitions =
        compose(&loaded, vhost, &endpoint, &mut store, &credentials).map_err(|error| {
            let message = format!("cannot compose the test mesh: {}", error_chain(&*error));
            Failure::new(message, "check the temporary directory, or select another with TMPDIR")
        })?;
    // If the API is unusable, there is nothing to delete.
    api.definitions().await.map_err(|error| api_failure(&error))?;

    let hint = format!("delete the virtual host and the users whose names contain {vhost}");
    let test = async {
        // A signal does not cancel the import at once: RabbitMQ would continue it after the deletion.
        let json = definitions.to_json();
        tokio::select! {
            result = api.import(&json) => result.map_err(|error| api_failure(&error))?,
            () = signals.next().then(|_| tokio::time::sleep(timeout)) => {
                return Err(Failure::new("RabbitMQ may still finish the abandoned set-up", &hint));
            }
        }
        let imported = api.definitions().await.map_err(|error| api_failure(&error))?;
        verify_import(&definitions, &imported)?;
        Ok(suite.await)
    };
    let result = test.await;
    let users = definitions.rows("users").iter().filter_map(|row| row["name"].as_str());
    let deleted = api.delete_virtual_host(&users.collect::<Vec<_>>()).await;
    if let Err(error) = &deleted {
        shell.print_error(&Failure::new(format!("cannot clean up: {}", error_chain(error)), hint));
    }
    Ok((result?, deleted.is_ok()))
}

/// Writes the credentials to `dir` and returns the definitions. They are those of `mesh up --amqp`,
/// except that the controller is `controller.<vhost>` instead of `substrate`.
fn compose(
    LoadedMesh { mesh, .. }: &LoadedMesh,
    vhost: &str,
    endpoint: &Endpoint,
    store: &mut SecretStore,
    dir: &Path,
) -> Result<Definitions, Box<dyn Error>> {
    prepare_dir(dir)?;
    let mut builder = VhostBuilder::new(vhost)?;
    for user in mesh.users() {
        let is_controller = user.name() == "controller";
        let (principal, file) = match user.principal() {
            _ if is_controller => {
                (Principal::Controller { name: vhost.parse()? }, "controller".to_owned())
            }
            module @ Principal::Module { .. } => (module.clone(), module.amqp_user()),
            _ => continue,
        };
        let login = principal.amqp_user();
        let document = store.mint(&login.parse()?, Method::Rabbit, now())?.document(
            &principal,
            endpoint,
            &[],
        )?;
        write_private(&dir.join(format!("{file}.json")), &document, Overwrite::Replace)?;
        let hash = store.active(&login).ok_or("the secret store has lost a new user")?;
        let user = VhostUser::new(principal, user.permissions(), PasswordHash::new(hash.as_str())?);
        builder = builder.user(if is_controller { user.unrestricted() } else { user })?;
    }
    Ok(builder.topology(mesh.topology())?.definitions())
}
