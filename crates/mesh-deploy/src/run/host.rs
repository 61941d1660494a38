//! Runs a node's host and builder. They need only the host's directory, not the mesh files.

use std::future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesh_control::builder::Builder;
pub use mesh_control::host::HostDir;
use mesh_control::host::{self, Host};
use mesh_control::messages::Membership;
use mesh_control::process::{BuildProgram, ProcessRuntime};
use mesh_core::credential::{EnrolmentToken, Secret};
use mesh_core::name::NodeName;
use mesh_core::port::TransportError;
use mesh_core::text::Printable;
use mesh_sdk::Endpoint;
use mesh_transport_nats::NatsOptions;
use mesh_transport_util::SystemClock;
use tokio::time::sleep;

use crate::connect;
use crate::error::{Error, Result, error_chain};

const TOKEN_HINT: &str = "run `mesh node token NODE` on the controller's machine, and pass its \
                          output in --token-file or MESH_TOKEN";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const BUILDER_RETRY: Duration = Duration::from_secs(2);

/// Joins a mesh with the token of an [`Admission`](crate::Admission), and returns the node's name.
/// A host that has joined before needs no token. This waits for a broker that is down.
///
/// # Errors
/// Fails if the token is missing, invalid, used or expired.
pub async fn join(dir: &HostDir, token: Option<&Secret>) -> Result<NodeName> {
    let invalid = |cause: &str| Error::invalid(format!("invalid token: {cause}"), TOKEN_HINT);
    match token.map(Secret::expose) {
        Some(json) if json.starts_with('{') => {
            // The parser's error could quote a secret from a file that was passed by mistake.
            let membership: Membership = serde_json::from_str(json)
                .map_err(|_| invalid("the JSON is not the output of `mesh node add`"))?;
            dir.join(&membership)?;
        }
        Some(text) => {
            let token = EnrolmentToken::parse(text).map_err(|error| invalid(&error.to_string()))?;
            if !dir.is_enrolled_with(&token) {
                enrol(dir, &token).await?;
            }
        }
        None => {}
    }
    dir.identity().map(|(node, _)| node).ok_or_else(not_joined)
}

fn not_joined() -> Error {
    Error::refused("this host has not joined a mesh", TOKEN_HINT)
}

async fn enrol(dir: &HostDir, token: &EnrolmentToken) -> Result<()> {
    let failed = |error: TransportError| {
        let hint = "the token may be used, expired or replaced; run `mesh node token` again";
        Error::refused(format!("cannot enrol: {}", error_chain(&error)), hint)
    };
    let endpoint = Endpoint::from_enrolment_token(token).map_err(failed)?;
    tracing::info!(node = %token.node(), "enrolling");
    let attempt = || mesh_transport_nats::connect(endpoint.clone(), NatsOptions::default());
    let connection = connect::retry(attempt).await.map_err(failed)?;
    let result = host::enrol(dir, token, &connection, None).await;
    connection.transport().close(Duration::ZERO).await;
    Ok(result?)
}

/// Runs the node's modules until `shutdown` completes, and then stops them. A builder runs
/// `build_command SOURCE REVISION`. `set_ready` learns twice a second whether the host is connected.
///
/// # Errors
/// Fails if the host has not [joined](join), or its directory is unusable.
pub async fn run(
    dir: HostDir,
    build_command: Option<&Path>,
    set_ready: impl Fn(bool) + Send + Sync,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<()> {
    let (node, controller_key) = dir.identity().ok_or_else(not_joined)?;
    let builder = build_command.map(|program| {
        let attempts = dir.artefacts_dir().with_file_name("build-attempts");
        Builder::new(
            node,
            dir.signing_key(),
            controller_key,
            Arc::new(BuildProgram::new(program)),
            attempts,
        )
    });
    let credential = dir.credential_path();
    let builder_credential = dir.builder_credential_path();
    let modules = Arc::new(ProcessRuntime::new(dir.artefacts_dir()));
    let host = Host::new(dir, modules, Arc::new(SystemClock::new()))?;

    let track_readiness = async {
        loop {
            set_ready(host.is_connected());
            sleep(POLL_INTERVAL).await;
        }
    };
    let until_shutdown = async {
        tokio::select! {
            () = shutdown => set_ready(false),
            never = run_builder(builder, &builder_credential) => never,
            () = track_readiness => {}
        }
    };
    host.run(|| mesh_sdk::connect(credential.clone()), until_shutdown).await;
    Ok(())
}

/// Runs the builder whenever the declaration includes its credential.
async fn run_builder(builder: Option<Builder>, credential: &Path) -> ! {
    let Some(builder) = builder else { future::pending::<!>().await };
    loop {
        let build = async { Ok(builder.run(&mesh_sdk::connect(credential).await?).await?) };
        if credential.exists()
            && let Err::<(), mesh_sdk::ConnectError>(error) = build.await
        {
            tracing::warn!(error = %Printable(&error_chain(&error)), "the builder will reconnect");
        }
        sleep(BUILDER_RETRY).await;
    }
}
