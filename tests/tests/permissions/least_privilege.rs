//! Checks least privilege: removing any single permission rule (a "grant") from any user must break
//! a [`Flow`], an operation that the mesh's files say the user can perform.

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::permissions::{Direction, Effect, Permissions, Rule, Rules};
use mesh_core::port::Connection;
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{Account, ConsumerRef, Topology};
use mesh_policy::compose::{Composition, User};

use super::brokers::{MemoryBroker, in_memory_user};
use super::flow_runner::{Backend, run_flow};
use super::flows::{self, Flow};
use super::meshes::{MODES, MeshCase, MeshGenerator, Mode, SPLIT_RESPONSES, SPLIT_SCOPED, example};

/// The number of generated meshes.
const MESHES: usize = 12;

/// A grant to remove from a user.
#[derive(Debug, Clone, Copy)]
pub enum Removal<'u> {
    /// A publish or subscribe allow rule.
    Rule { direction: Direction, rule: &'u Rule },
    /// The `allow_responses` permission.
    Responses,
}

/// Returns the permissions of `user` without one grant.
pub fn without(user: &User, removal: Removal<'_>) -> Permissions {
    let mut permissions = user.permissions();
    let Removal::Rule { direction, rule: removed } = removal else {
        assert!(permissions.responses.take().is_some(), "the user has no response permission");
        return permissions;
    };
    let rules = match direction {
        Direction::Publish => &mut permissions.publish,
        Direction::Subscribe => &mut permissions.subscribe,
    };
    let remaining: Vec<Rule> =
        rules.allowed().iter().filter(|rule| *rule != removed).cloned().collect();
    assert_eq!(
        remaining.len() + 1,
        rules.allowed().len(),
        "expected to remove exactly one rule: {removal:?}"
    );
    *rules = Rules::allow(remaining).with_denied(rules.denied().iter().cloned());
    permissions
}

/// Returns the grants that can be removed from `user`.
pub fn grants(user: &User) -> impl Iterator<Item = Removal<'_>> {
    let grants = user.grants().iter().filter(|grant| grant.effect == Effect::Allow);
    let rules = grants.map(|grant| Removal::Rule { direction: grant.direction, rule: &grant.rule });
    rules.chain(user.responses().map(|_| Removal::Responses))
}

struct MemoryBackend {
    memory: MemoryBroker,
    topology: Topology,
}

#[async_trait]
impl Backend for MemoryBackend {
    async fn connect_peer(&self, account: Account, principal: Principal) -> Connection {
        let broker = self.memory.mesh.broker();
        broker.connect_in(account, principal, Permissions::allow_all()).unwrap()
    }

    async fn reset_consumer(&self, consumer: &ConsumerRef) {
        recreate_consumer(self.memory.mesh.controller(), &self.topology, consumer).await;
    }
}

/// Deletes a consumer and recreates it from the topology.
pub async fn recreate_consumer(
    controller: &Connection,
    topology: &Topology,
    consumer: &ConsumerRef,
) {
    let administration = controller.administration().unwrap();
    administration.retire(consumer).await.unwrap();
    mesh_tests::topology::converge(&**administration, topology).await.unwrap();
}

/// Runs the flows and describes the first one that fails, if any.
pub async fn first_failure(
    flows: &[Flow],
    connection: &Connection,
    backend: &dyn Backend,
) -> Option<String> {
    for flow in flows {
        if let Err(error) = run_flow(flow, connection, backend).await {
            return Some(format!("{flow:?}: {error}"));
        }
    }
    None
}

/// Removes each grant of each user in turn and returns the number of grants checked.
async fn check_each_grant(case: &MeshCase) -> usize {
    let composition = &case.composition;
    let backend = MemoryBackend {
        memory: MemoryBroker::start(composition).await,
        topology: composition.topology().clone(),
    };
    let mesh = &backend.memory.mesh;
    let all_users = super::brokers::users(composition);
    let mut count = 0;
    for user in composition.users().iter().filter(|user| is_mesh_user(user)) {
        let flows = flows::declared(composition, user);
        mesh.reload(all_users.clone()).unwrap();
        let connection = mesh.log_in(user.name()).unwrap();
        let failure = first_failure(&flows, &connection, &backend).await;
        assert_eq!(failure, None, "{} failed a declared flow in\n{}", user.name(), case.files);
        for removal in grants(user) {
            let restricted = mesh_transport_mem::User {
                permissions: without(user, removal),
                ..in_memory_user(user).unwrap()
            };
            let others = all_users.iter().filter(|other| other.name != user.name()).cloned();
            mesh.reload(others.chain([restricted])).unwrap();
            let connection = mesh.log_in(user.name()).unwrap();
            let failure = first_failure(&flows, &connection, &backend).await;
            let needed = failure.is_some();
            assert!(needed, "{} does not need {removal:?} in\n{}", user.name(), case.files);
            count += 1;
        }
        for grant in user.grants().iter().filter(|grant| grant.effect == Effect::Deny) {
            check_deny_rule(composition, user, &grant.rule);
            count += 1;
        }
    }
    count
}

/// Returns whether the user's permissions can be checked by running flows. This excludes gateways,
/// which are tested separately, and `sys`, the server's system user.
pub fn is_mesh_user(user: &User) -> bool {
    user.name() != "sys" && !matches!(user.principal(), Principal::Gateway { .. })
}

/// Checks that a deny rule blocks its subject. Only people have deny rules. Without the rule, an
/// administrator would be allowed to publish to the subject, but other people still would not.
fn check_deny_rule(composition: &Composition, user: &User, denied: &Rule) {
    let subject = Subject::new(denied.filter.as_str().replace('*', "mail")).unwrap();
    let permissions = user.permissions();
    assert!(!permissions.publish.permits(&subject), "{}: {denied:?}", user.name());
    let Principal::Person { name } = user.principal() else {
        panic!("{} has an unexpected deny rule {denied:?}", user.name());
    };
    let without_denials = Rules::allow(permissions.publish.allowed().iter().cloned());
    let access = composition.mesh().people().find(|(person, _)| *person == name).unwrap().1;
    let is_administrator = *access == mesh_manifest::Access::Administrator;
    assert_eq!(without_denials.permits(&subject), is_administrator, "{}: {denied:?}", user.name());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn example_mesh_needs_every_grant() {
    for mode in MODES {
        let case = example(mode);
        let count = check_each_grant(&case).await;
        println!("example mesh ({}): all {count} grants are needed", mode.name);
        assert!(count > 50, "{count}");
        check_response_grants(&case, mode);
    }
}

/// Checks that response permissions are tested in exactly the `allow_responses` modes.
fn check_response_grants(case: &MeshCase, mode: Mode) {
    let users = case.composition.users().iter().filter(|user| is_mesh_user(user));
    let budgets =
        users.flat_map(grants).filter(|removal| matches!(removal, Removal::Responses)).count();
    assert_eq!(budgets > 0, mode.bus.contains("allow_responses"), "{}: {budgets}", mode.name);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_meshes_need_every_grant() {
    let mut count = 0;
    for mode in MODES {
        let mut generator = MeshGenerator::new(mode);
        for _ in 0..MESHES / MODES.len() {
            count += check_each_grant(&generator.generate()).await;
        }
    }
    println!("{MESHES} generated meshes: all {count} grants are needed");
    assert!(count > 100);
}

/// A gateway needs to subscribe to its inbox and mailbox, and to publish to its echo subject and
/// its peer's mailbox.
#[test]
fn gateway_needs_every_grant() {
    let own = "public.ingress.acme%2Ecom";
    let peer = "public.ingress.other%2Eorg";
    let mut generator = MeshGenerator::new(SPLIT_SCOPED);
    let mut count = 0;
    for _ in 0..MESHES {
        let MeshCase { composition, files, .. } = generator.generate();
        let users = composition.users().iter();
        for user in users.filter(|user| matches!(user.principal(), Principal::Gateway { .. })) {
            let group = grants(user).find_map(|removal| match removal {
                Removal::Rule { rule, .. } => rule.group.as_ref(),
                Removal::Responses => None,
            });
            let count_missing = |permissions: &Permissions| {
                let can_publish = |text| permissions.publish.permits(&Subject::new(text).unwrap());
                let can_subscribe = |text, group| {
                    permissions.subscribe.permits_filter(&Filter::new(text).unwrap(), group)
                };
                let allowed = [
                    can_publish("_INBOX.gateway.g1.echo.1"),
                    can_publish(peer),
                    can_subscribe("_INBOX.gateway.g1.>", None),
                    can_subscribe(own, group),
                ];
                allowed.into_iter().filter(|allowed| !allowed).count()
            };
            assert_eq!(count_missing(&user.permissions()), 0, "in\n{files}");
            for removal in grants(user) {
                assert_eq!(
                    count_missing(&without(user, removal)),
                    1,
                    "without {removal:?}, in\n{files}"
                );
                count += 1;
            }
        }
    }
    assert!(count > 0 && count % 4 == 0, "{count}");
}

/// Shows that the check can fail: flows succeed both with and without an unused grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_unused_grant_breaks_no_flow() {
    let case = MeshGenerator::new(SPLIT_SCOPED).generate();
    let backend = MemoryBackend {
        memory: MemoryBroker::start(&case.composition).await,
        topology: case.composition.topology().clone(),
    };
    let controller = case.composition.user("controller").unwrap();
    let mut widened = in_memory_user(controller).unwrap();
    let unused = Filter::new("mesh.ask.>").unwrap();
    widened.permissions.publish = widened.permissions.publish.with_allowed([unused]);
    let flows = flows::declared(&case.composition, controller);
    for permissions in [widened.permissions.clone(), controller.permissions()] {
        let user = mesh_transport_mem::User { permissions, ..widened.clone() };
        backend.memory.mesh.reload([user]).unwrap();
        let connection = backend.memory.mesh.log_in("controller").unwrap();
        assert_eq!(first_failure(&flows, &connection, &backend).await, None);
    }
}

/// A user that serves no tools does not need `allow_responses`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_unused_response_grant_breaks_no_flow() {
    let case = example(SPLIT_RESPONSES);
    let backend = MemoryBackend {
        memory: MemoryBroker::start(&case.composition).await,
        topology: case.composition.topology().clone(),
    };
    let users = case.composition.users();
    let budget = users.iter().find_map(User::responses).unwrap();
    let idle = users.iter().find(|user| user.responses().is_none() && is_mesh_user(user)).unwrap();
    let flows = flows::declared(&case.composition, idle);
    for responses in [Some(budget), None] {
        let mut user = in_memory_user(idle).unwrap();
        user.permissions.responses = responses;
        backend.memory.mesh.reload([user]).unwrap();
        let connection = backend.memory.mesh.log_in(idle.name()).unwrap();
        assert_eq!(first_failure(&flows, &connection, &backend).await, None);
    }
}
