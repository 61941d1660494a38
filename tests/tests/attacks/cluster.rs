//! Runs the attacks through each member of a cluster, and attacks its other listeners.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::try_join_all;
use libtest_mimic::{Failed, Trial};
use mesh_server::supervisor::{Command, LogSink, Program, Settings, Supervisor};
use mesh_tests::schedule::Weight;
use mesh_tests::servers::nats::{ClusterFiles, find_program};
use mesh_transport_util::SystemClock;
use mesh_transport_util::tls::crypto_provider;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::attack::{Attack, Outcome};
use crate::helpers::wait_for;
use crate::split::{FixtureResult, Mode};
use crate::table::Table;
use crate::{compare, recovery, runtime, trial};

/// Returns a trial per attack in the default mode, and one with `allow_responses` if that matters.
pub fn trials(table: &Arc<Table>, attacks: &[Attack]) -> Vec<Trial> {
    let [scoped, responses, ..] = Mode::ALL;
    let listeners = || Ok(runtime()?.block_on(attack_listeners())?);
    let recover =
        || Ok(runtime()?.block_on(recovery::stopped_stream_is_recovered_as_documented())?);
    let mut trials = vec![
        trial("full_tier_cluster::routes_and_admin_endpoint", Weight::Normal, listeners),
        trial(
            "full_tier_cluster::stopped_stream_is_recovered_as_documented",
            Weight::Normal,
            recover,
        ),
    ];
    // A cluster allows no batches, as `request_atomic_batch` shows.
    for &attack in attacks.iter().filter(|attack| attack.name != "flood_invalid_batches") {
        let differs = table.expected(attack.name, scoped) != table.expected(attack.name, responses);
        let modes = [Some(("", scoped)), differs.then_some(("_allow_responses", responses))];
        for (suffix, mode) in modes.into_iter().flatten() {
            let name = format!("full_tier_cluster{suffix}::{}", attack.name);
            let table = Arc::clone(table);
            let run = move || run_through_members(&table, attack, mode);
            trials.push(trial(&name, attack.cluster_weight(), run));
        }
    }
    trials
}

/// An attack succeeds if it does through any member. Otherwise, all outcomes must match the table.
fn run_through_members(table: &Table, attack: Attack, mode: Mode) -> Result<(), Failed> {
    let modes = [0, 1, 2].map(|member| Mode { member: Some(member), ..mode });
    let outcomes = runtime()?.block_on(try_join_all(modes.map(attack.run)))?;
    let succeeds = outcomes.contains(&Outcome::Succeeds).then_some(Outcome::Succeeds);
    outcomes.into_iter().try_for_each(|it| compare(table, attack, modes[0], succeeds.unwrap_or(it)))
}

/// Presents each certificate to a supervised member's route and admin listeners.
async fn attack_listeners() -> FixtureResult<()> {
    let files = ClusterFiles::compose()?;
    let other = ClusterFiles::compose()?;
    let dir = files.dir.path();
    let member = &files.cluster.members()[0];
    let program = Program::find(Some(&find_program()?))?;
    let mut settings = Settings::new(files.cluster.member_dir(member), program);
    settings.log = LogSink::new(|_| {});
    let supervisor = Supervisor::start(settings, Arc::new(SystemClock::new()), drop).await?;
    let (commands, receiver) = tokio::sync::mpsc::channel(1);
    let running = tokio::spawn(supervisor.run(receiver));
    let pair =
        |dir: &Path, name| Some([".pem", "-key.pem"].map(|end| dir.join(format!("{name}{end}"))));
    for (identity, expected) in [
        (pair(dir, "members/n2/cluster/member"), [true, false]),
        (pair(dir, "cluster/operator"), [false, true]),
        (None, [false; 2]),
        (Some([dir.join("active.pem"), dir.join("active.pem")]), [false; 2]),
        (pair(other.dir.path(), "members/n2/cluster/member"), [false; 2]),
        (pair(other.dir.path(), "cluster/operator"), [false; 2]),
    ] {
        let tls = connector(&dir.join("cluster/root.pem"), identity.as_ref())?;
        for (address, is_admitted) in [&member.route, &member.admin].into_iter().zip(expected) {
            let stream = TcpStream::connect(address.to_string()).await?;
            let mut stream = tls.connect("127.0.0.1".try_into()?, stream).await?;
            // With TLS 1.3, a refused certificate shows as an error after the handshake.
            let _ = stream.write_all(b"GET /status HTTP/1.0\r\n\r\n").await;
            let response = wait_for("a response", stream.read_u8()).await?;
            assert_eq!(response.is_ok(), is_admitted, "{identity:?} at {address}");
        }
    }
    commands.send(Command::Stop).await?;
    Ok(running.await.map(drop)?)
}

fn connector(root: &Path, identity: Option<&[PathBuf; 2]>) -> FixtureResult<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(root)?)?;
    let builder = ClientConfig::builder_with_provider(crypto_provider());
    let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    let Some([certificate, key]) = identity else {
        return Ok(Arc::new(builder.with_no_client_auth()).into());
    };
    let chain = vec![CertificateDer::from_pem_file(certificate)?];
    Ok(Arc::new(builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key)?)?).into())
}
