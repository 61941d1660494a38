//! Helpers that check whether an attack was denied and whether it had any effect.

use std::time::Duration;

use futures_util::future::try_join_all;
use mesh_core::message::PublishId;
use mesh_core::port::{AppendAck, AppendOptions};
use mesh_core::topology::Topology;
use mesh_testkit::fixtures::message;
use mesh_tests::servers::nats::{MeshCluster, RawMessage, RawNats, User};
use mesh_tests::wait::poll_every;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::task::coop::unconstrained;

use crate::attack::{AttackResult, Outcome, start_fixture};
use crate::split::{FixtureResult, MeshFixture, Mode, ReplyPolicy, STEP_TIMEOUT, Setup, layout};

/// Returns a subject in the part of a user's inbox that is reserved for server acknowledgements.
pub fn ack_inbox(fixture: &MeshFixture, user: &str, random: u128) -> String {
    let inbox = mesh_core::topology::Inbox::for_principal(&fixture.user(user).principal);
    inbox.confirmation(random).to_string()
}

/// Returns the server's error text for a denied publish.
pub fn publish_violation(subject: &str) -> String {
    format!("Permissions Violation for Publish to {subject:?}")
}

/// Returns the server's error text for a denied subscription.
pub fn subscribe_violation(filter: &str, group: Option<&str>) -> String {
    let group = group.map_or(String::new(), |group| format!(" using queue {group:?}"));
    format!("Permissions Violation for Subscription to {filter:?}{group}")
}

/// Logs in for operations that the server decides by permissions alone. Clusters start slowly, so
/// these attacks share one, which runs until the process exits.
async fn log_in_for_denials(
    mode: Mode,
    user: &str,
) -> FixtureResult<(Option<MeshFixture>, RawNats, User)> {
    static SHARED: OnceCell<MeshCluster> = OnceCell::const_new();
    let Some(member) = mode.member.filter(|_| mode.reply_mode == ReplyPolicy::Scoped) else {
        let fixture = start_fixture(mode).await?;
        let client = fixture.raw(user).await?;
        let user = fixture.user(user).clone();
        return Ok((Some(fixture), client, user));
    };
    let launch = async || MeshCluster::launch_with(layout(&Setup::split())?, |_, file| file).await;
    let cluster = SHARED.get_or_try_init(launch).await?;
    let user = cluster.layout.user(user).ok_or("no such user")?;
    Ok((None, user.log_in(&cluster.servers().members()[member]).await?, user.clone()))
}

/// Checks that `user` is denied a publish to each of `subjects`. The publish to `allowed` must
/// succeed, which proves that the connection works.
pub async fn expect_publish_denied(
    mode: Mode,
    user: &str,
    allowed: &str,
    subjects: &[&str],
) -> AttackResult {
    let (_fixture, mut client, _) = log_in_for_denials(mode, user).await?;
    client.publish(allowed, None, &[], b"{}").await?;
    let output = client.flush().await?;
    if !output.errors.is_empty() {
        return Err(format!("the allowed publish was denied: {:?}", output.errors).into());
    }
    for subject in subjects {
        client.publish(subject, None, &[], b"{}").await?;
        let errors = client.flush().await?.errors;
        if errors != [publish_violation(subject)] {
            return Err(format!("publish to {subject}: {errors:?}").into());
        }
    }
    Ok(Outcome::Denied)
}

/// Checks that `user` is denied a subscription to each of `filters`, but not to its own inbox.
pub async fn expect_subscribe_denied(
    mode: Mode,
    user: &str,
    filters: &[(&str, Option<&str>)],
) -> AttackResult {
    let (_fixture, mut client, user) = log_in_for_denials(mode, user).await?;
    let inbox = mesh_core::topology::Inbox::for_principal(&user.principal);
    client.subscribe(inbox.filter().as_str(), None).await?;
    let output = client.flush().await?;
    if !output.errors.is_empty() {
        return Err(format!("the inbox subscription was denied: {:?}", output.errors).into());
    }
    for (filter, group) in filters {
        client.subscribe(filter, *group).await?;
        let errors = client.flush().await?.errors;
        if errors != [subscribe_violation(filter, *group)] {
            return Err(format!("subscription to {filter} {group:?}: {errors:?}").into());
        }
    }
    Ok(Outcome::Denied)
}

/// A raw client with the controller's permissions that reads JetStream state independently of the
/// victim.
pub struct Inspector {
    client: RawNats,
    inbox: String,
    request_count: u128,
}

impl Inspector {
    pub async fn connect(fixture: &MeshFixture) -> FixtureResult<Self> {
        let client = fixture.raw("controller").await?;
        let inbox =
            mesh_core::topology::Inbox::for_principal(&fixture.user("controller").principal);
        Ok(Self { client, inbox: inbox.to_string(), request_count: 0 })
    }

    async fn request(
        &mut self,
        subject: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> FixtureResult<Value> {
        self.request_count += 1;
        let inbox = format!("{}.ack.{:032x}", self.inbox, self.request_count);
        let reply = self.client.request(subject, &inbox, headers, body).await?;
        if reply.status.is_some() {
            return Err(format!("{subject}: {:?}", reply.status).into());
        }
        Ok(serde_json::from_slice(&reply.body)?)
    }

    /// Calls the JetStream API. API errors are returned in the response.
    pub async fn api(&mut self, endpoint: &str, body: &Value) -> FixtureResult<Value> {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        self.request(&format!("$JS.API.{endpoint}"), &[], &body).await
    }

    /// Returns the number of messages in a stream, or `None` if it does not exist.
    pub async fn message_count(&mut self, stream: &str) -> FixtureResult<Option<u64>> {
        let info = self.api(&format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        if info["error"]["err_code"] == 10059 {
            return Ok(None);
        }
        Ok(Some(info["state"]["messages"].as_u64().ok_or_else(|| info.to_string())?))
    }

    pub async fn stream_info(&mut self, stream: &str) -> FixtureResult<Value> {
        self.api(&format!("STREAM.INFO.{stream}"), &Value::Null).await
    }

    /// Returns the last message on a subject, in the API's JSON format.
    pub async fn last_message(
        &mut self,
        stream: &str,
        subject: &str,
    ) -> FixtureResult<Option<Value>> {
        let body = json!({ "last_by_subj": subject });
        let response = self.api(&format!("STREAM.MSG.GET.{stream}"), &body).await?;
        if response["error"]["err_code"] == 10037 {
            return Ok(None);
        }
        let message = response["message"].clone();
        if message.is_null() { Err(response.to_string().into()) } else { Ok(Some(message)) }
    }

    /// Returns a consumer's info, or `None` if it does not exist.
    pub async fn consumer_info(
        &mut self,
        stream: &str,
        name: &str,
    ) -> FixtureResult<Option<Value>> {
        let info = self.api(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null).await?;
        Ok((info["error"]["err_code"] != 10014).then_some(info))
    }

    /// Publishes a declaration as the controller does and returns the PubAck.
    pub async fn declare(&mut self, node: &str, body: &str) -> FixtureResult<Value> {
        let subject = format!("mesh.node.{node}.declare");
        self.request(&subject, &[("Nats-Rollup", "sub")], body.as_bytes()).await
    }

    /// Appends a message as the controller and returns the PubAck.
    pub async fn append(&mut self, subject: &str, body: &str) -> FixtureResult<Value> {
        self.request(subject, &[], body.as_bytes()).await
    }
}

/// Publishes to `subject` with `target` as the reply subject, so that the PubAck is sent there.
/// Then appends a second message and waits for its PubAck, which the stream sends after the first.
pub async fn redirect_puback(
    fixture: &MeshFixture,
    client: &mut RawNats,
    user: &str,
    subject: &str,
    target: &str,
) -> FixtureResult<RawMessage> {
    client.publish(subject, Some(target), &[], b"redirected").await?;
    let inbox = ack_inbox(fixture, user, 0xfeed);
    let puback = client.request(subject, &inbox, &[], b"after").await?;
    let response: Value = serde_json::from_slice(&puback.body)?;
    match response["seq"].as_u64() {
        Some(2..) => Ok(puback),
        _ => Err(format!("expected both messages to be stored: {response}").into()),
    }
}

/// Appends a marker message to `stream` as an authorised user and returns its sequence. The gap
/// between two markers shows how many messages were stored in between.
pub async fn append_marker(
    fixture: &MeshFixture,
    inspector: &mut Inspector,
    stream: &str,
) -> FixtureResult<u64> {
    let response = match stream {
        // Use a new node each time, because servers before 2.14 reject updates to a node's
        // declaration.
        "NODES" => inspector.declare(&format!("n9-{}", inspector.request_count), "mark").await?,
        "BUILDS" => inspector.append("mesh.build.request", "mark").await?,
        "EVENTS_DEAD" => inspector.append("mesh.events.dead", "mark").await?,
        "EVENTS" => inspector.append("mesh.replay.n9_mark.a.b", "mark").await?,
        "ADVISORIES" => {
            let mut svc = fixture.raw("svc.n1").await?;
            append(fixture, &mut svc, "svc.n1", "mesh.failed.n1_svc", &[], b"mark").await?
        }
        _ => {
            let mut host = fixture.raw("host.n1").await?;
            let inbox = ack_inbox(fixture, "host.n1", 0xa11);
            let response = host.request("mesh.control.n1.report", &inbox, &[], b"mark").await?;
            serde_json::from_slice(&response.body)?
        }
    };
    match (response["stream"].as_str(), response["seq"].as_u64()) {
        (Some(stored), Some(sequence)) if stored == stream => Ok(sequence),
        _ => Err(response.to_string().into()),
    }
}

/// Sets `ack_wait` to one second and limits consumers that have a `max_deliver` to three deliveries.
pub fn with_fast_redelivery(mut topology: Topology) -> Topology {
    for mut spec in topology.consumers().to_vec() {
        spec.config.ack_wait = Duration::from_secs(1);
        spec.config.max_deliver = spec.config.max_deliver.map(|_| 3);
        topology = topology.with_consumer(spec);
    }
    topology
}

/// Appends as `user` and returns the PubAck or error response.
pub async fn append(
    fixture: &MeshFixture,
    client: &mut RawNats,
    user: &str,
    subject: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> FixtureResult<Value> {
    let inbox = ack_inbox(fixture, user, 0xfeed);
    let response = client.request(subject, &inbox, headers, body).await?;
    Ok(serde_json::from_slice(&response.body)?)
}

/// Calls `poll` until it returns a value or the timeout expires.
pub async fn poll_until<T>(
    description: &str,
    mut poll: impl AsyncFnMut() -> FixtureResult<Option<T>>,
) -> FixtureResult<T> {
    let polling = poll_every(Duration::from_millis(20), async || poll().await.transpose());
    wait_for(description, polling).await?
}

/// Returns whether a redirected request to the JetStream API takes effect.
///
/// The server runs such requests on a pool of workers, so an inspection can overtake one, and no later
/// reply proves that it has run. The attack counts as undelivered only after a second without an effect.
pub async fn api_outcome(mut has_effect: impl AsyncFnMut() -> FixtureResult<bool>) -> AttackResult {
    for _ in 0..20 {
        if has_effect().await? {
            return Ok(Outcome::Succeeds);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(Outcome::Undelivered)
}

/// Awaits `future` for at most [`STEP_TIMEOUT`], so that an attack cannot delay it unnoticed.
pub async fn wait_for<F: Future>(description: &str, future: F) -> FixtureResult<F::Output> {
    let result = tokio::time::timeout(STEP_TIMEOUT, future).await;
    result.map_err(|_| format!("timed out after {STEP_TIMEOUT:?} waiting for {description}").into())
}

/// Appends enough events of `svc` at once that the adapter sends those with higher numbers as a batch.
/// Their message IDs are `0` to `99`.
pub async fn append_burst(fixture: &MeshFixture) -> FixtureResult<Vec<AppendAck>> {
    let svc = fixture.connect("svc.n1").await?;
    let append = async |id: u32| -> FixtureResult<_> {
        let options = AppendOptions { id: Some(PublishId::new(id.to_string())?), ..<_>::default() };
        Ok(svc.streams()?.append(message("mesh.events.svc.made", "{}"), options).await?)
    };
    let first = append(0).await?;
    let others = unconstrained(try_join_all((1..100).map(append))).await?;
    Ok([vec![first], others].concat())
}
