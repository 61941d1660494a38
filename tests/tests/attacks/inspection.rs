//! Attempts to read the status and the dead letters from a real controller, without the grant.

use std::sync::Arc;

use async_trait::async_trait;
use mesh_control::controller::{
    Controller, Deployment, Desired, Link, PortError, Ports, Routing, SqliteStore,
};
use mesh_core::catalog::SUBJECT;
use mesh_core::name::TokenId;
use mesh_manifest::{Inspect, Mesh, MeshFile};
use mesh_tests::servers::nats::RawNats;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::attack::{Attack, AttackResult, Outcome, attack, start_fixture};
use crate::split::{FixtureResult, Mode, STEP_TIMEOUT};

pub const ATTACKS: &[Attack] = &[
    attack!(inspect_without_grant, by "administrator",
        "inspects the mesh without an `inspect` grant",
        |mode| steal_reading(mode, "administrator = true", "alice")),
    attack!(inspect_as_other_person, by "person",
        "inspects the mesh in the name of a person who may",
        |mode| steal_reading(mode, "tools = []", "bob")),
    attack!(inspect_cached_contents, by "person",
        "asks for another person's reading, with only `inspect = \"status\"`",
        |mode| steal_reading(mode, "inspect = 'status'", "alice")),
    attack!(inspect_as_module, by "module, host",
        "inspects the mesh"),
];

const SECRET: &str = "a dead letter's body";

#[derive(Debug)]
struct Applied(Arc<Desired>);

#[async_trait]
impl Deployment for Applied {
    async fn desired(&self) -> Result<Arc<Desired>, PortError> {
        Ok(Arc::clone(&self.0))
    }

    async fn remove_token(&self, _: &TokenId) -> Result<(), PortError> {
        Ok(())
    }

    async fn inspect(&self, _: Value, _: Inspect) -> Result<String, PortError> {
        Ok(SECRET.to_owned())
    }
}

/// Has Bob take a reading, which Alice, whose entry has `access`, then requests as `name`.
async fn steal_reading(mode: Mode, access: &str, name: &str) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    let people =
        format!("{{ name = 'bob', inspect = 'contents' }}, {{ name = 'alice', {access} }}");
    let file = MeshFile::parse("mesh", &format!("nodes = []\npeople = [{people}]"))?;
    let desired = Desired {
        mesh: Mesh::resolve(&file, &[])?,
        credentials: Default::default(),
        releases: Default::default(),
        secrets_key: None,
        routing: Routing::Target,
        frozen: false,
    };
    let dir = tempfile::tempdir()?;
    let requests = fixture.connect("controller-edge").await?;
    let ports = Ports {
        store: Arc::new(SqliteStore::open(dir.path().join("state.db"))?),
        deployment: Arc::new(Applied(desired.into())),
        target: Link { streams: fixture.controller.clone(), requests },
        source: None,
    };
    let controller = Controller::open(ports).await?;
    let attack = async {
        let mut bob = fixture.raw("person.bob").await?;
        let mut part = Value::Null;
        while part["text"] != SECRET {
            part = ask(&mut bob, "bob", "bob", &part["reading"]).await?;
        }
        let mut alice = fixture.raw("person.alice").await?;
        match ask(&mut alice, "alice", name, &part["reading"]).await? {
            reply if reply["text"] == SECRET => Ok(Outcome::Succeeds),
            Value::Null => Err("the controller has not replied".into()),
            _ => Ok(Outcome::Ignored),
        }
    };
    tokio::select! {
        () = controller.run() => Err("the controller has stopped".into()),
        outcome = timeout(STEP_TIMEOUT, attack) => outcome?,
    }
}

/// Returns null while the controller has not subscribed.
async fn ask(
    client: &mut RawNats,
    caller: &str,
    name: &str,
    reading: &Value,
) -> FixtureResult<Value> {
    let inbox = format!("_INBOX.person.{caller}.mesh-catalog.{:032x}", 1);
    let body = json!({ "person": name, "inspect": { "query": "preview", "reading": reading } });
    let reply = client.request(SUBJECT, &inbox, &[], body.to_string().as_bytes()).await?;
    Ok(serde_json::from_slice(&reply.body).unwrap_or_default())
}

async fn inspect_as_module(mode: Mode) -> AttackResult {
    let fixture = start_fixture(mode).await?;
    for user in ["evil.n1", "host.n1"] {
        let mut client = fixture.raw(user).await?;
        client.publish(SUBJECT, None, &[], b"{}").await?;
        if client.flush().await?.errors.is_empty() {
            return Ok(Outcome::Succeeds);
        }
    }
    Ok(Outcome::Denied)
}
