//! Checks that the permission patterns of composed RabbitMQ accounts match exactly the routing keys
//! and queue names that the mesh files allow. The broker's own access control evaluates thousands
//! of names.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::subject::Subject;
use mesh_core::topology::{AmqpExchange, AmqpQueue, ConsumerRef, Inbox, MeshSubject};
use mesh_testkit::strategies::{GeneratedMesh, mesh as meshes};
use mesh_tests::amqp::{Fixture, definitions_for};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngSeed, TestRunner};

const MIN_CHECKS: usize = 1000;
/// Larger batches trigger the node's memory alarm.
const BATCH_SIZE: usize = 500;

struct Check {
    user: String,
    access: Access,
    /// Whether the principal's mesh permissions allow the access.
    expected: bool,
}

#[derive(Debug)]
enum Access {
    /// Needs both an exchange permission and a topic permission.
    Publish(AmqpExchange, String),
    Read(String),
    Declare(String),
}

#[tokio::test]
async fn full_tier_permission_patterns_match_the_grants() {
    let server = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    let seed = RngSeed::Fixed(7);
    let mut runner = TestRunner::new(Config { rng_seed: seed, ..Config::default() });
    let mut total = 0;
    let mut allowed = 0;
    // Generate more meshes until enough of the checked operations turn out to be allowed.
    while total < MIN_CHECKS || (allowed <= 50 && total < 10 * MIN_CHECKS) {
        let generated = meshes().new_tree(&mut runner).unwrap().current();
        let fixture = Fixture::empty(&server).await;
        let checks = build_checks(&generated);
        fixture.host.import(&definitions_for(&generated.mesh)).await.unwrap();
        for batch in checks.chunks(BATCH_SIZE) {
            for (check, actual) in
                batch.iter().zip(decisions(&server, fixture.host.name(), batch).await)
            {
                assert_eq!(
                    actual, check.expected,
                    "{} {:?}\n{}",
                    check.user, check.access, generated.file.text
                );
                allowed += usize::from(actual);
            }
        }
        total += checks.len();
    }
    // Most checks are denied, because most names belong to other accounts.
    assert!(allowed > 50, "{allowed} of {total} are allowed");
}

fn build_checks(generated: &GeneratedMesh) -> Vec<Check> {
    let mesh = &generated.mesh;
    let modules = mesh
        .instances()
        .map(|instance| Principal::Module { node: instance.node, module: instance.module });
    let hosts = mesh.nodes().iter().map(|node| Principal::Host { node: node.clone() });
    let builders = mesh.builders().iter().map(|node| Principal::Builder { node: node.clone() });
    let people = mesh.people().map(|(name, _)| Principal::Person { name: name.clone() });
    let principals: Vec<Principal> = modules.chain(hosts).chain(builders).chain(people).collect();
    let (keys, queues) = names(generated, &principals);
    let mut checks = Vec::new();
    for principal in &principals {
        let permissions = mesh.permissions(principal).unwrap();
        let user = principal.amqp_user();
        let mut add =
            |access, expected| checks.push(Check { user: user.clone(), access, expected });
        for (exchange, key) in &keys {
            let exchange = AmqpExchange::from_name(exchange).unwrap();
            let expected = may_publish(exchange, key, &permissions, principal);
            add(Access::Publish(exchange, key.clone()), expected);
        }
        for queue in &queues {
            add(Access::Read(queue.clone()), may_read(queue, &permissions, principal));
            add(Access::Declare(queue.clone()), false);
        }
    }
    checks
}

/// Returns the routing keys and queue names of the mesh, and near misses.
fn names(
    generated: &GeneratedMesh,
    principals: &[Principal],
) -> (BTreeSet<(&'static str, String)>, BTreeSet<String>) {
    let mesh = &generated.mesh;
    let mut keys = BTreeSet::new();
    let mut queues: BTreeSet<String> =
        ["control", "control.catchup", "builds", "mesh.events.dead"].map(String::from).into();
    for module in mesh.modules() {
        let name = &module.manifest.name;
        for event in &module.manifest.emits {
            let subject = MeshSubject::Event { module: name.clone(), event: event.clone() };
            keys.insert((AmqpExchange::Events.as_str(), subject.to_amqp().key));
        }
        for tool in &module.manifest.tools {
            let queue = AmqpQueue::for_tool(name, &tool.name).unwrap().name;
            keys.insert((AmqpExchange::Rpc.as_str(), queue.clone()));
            queues.insert(queue);
        }
        for tool in ["provision_grant", "provision_withdraw"] {
            keys.insert((AmqpExchange::Rpc.as_str(), format!("serve.{name}.{tool}")));
            queues.insert(format!("serve.{name}.{tool}"));
        }
    }
    for principal in principals {
        for suffix in ["", ".8", ".9"] {
            let replies = format!("reply.{}{suffix}", principal.amqp_user());
            keys.insert((AmqpExchange::Rpc.as_str(), replies.clone()));
            queues.insert(replies);
        }
        if let Principal::Module { node, module } = principal {
            queues.insert(format!("{node}.{module}.events"));
        }
        if let Principal::Host { node } = principal {
            queues.insert(format!("node.{node}"));
            keys.insert((AmqpExchange::Alive.as_str(), node.to_string()));
            keys.insert((AmqpExchange::Rpc.as_str(), format!("ask.{node}.status")));
        }
    }
    keys.insert((AmqpExchange::EventsDead.as_str(), "dead".to_owned()));
    keys.insert((AmqpExchange::Live.as_str(), "some.where".to_owned()));
    let near: Vec<_> = keys
        .iter()
        .flat_map(|(exchange, key)| near_misses(key).map(|key| (*exchange, key)))
        .collect();
    keys.extend(near);
    let near: Vec<_> = queues.iter().flat_map(|queue| near_misses(queue)).collect();
    queues.extend(near);
    (keys, queues)
}

/// Returns names that an unanchored or unescaped pattern for `name` would match.
fn near_misses(name: &str) -> [String; 4] {
    [name.replacen('.', "x", 1), format!("{name}\n"), format!("x{name}"), format!("{name}.x")]
}

/// Returns whether `permissions` allow publishing to the subject that `key` encodes.
fn may_publish(
    exchange: AmqpExchange,
    key: &str,
    permissions: &Permissions,
    principal: &Principal,
) -> bool {
    if exchange == AmqpExchange::Rpc && key.starts_with("reply.") {
        let may_reply = permissions.publish.allowed().iter().any(|rule| {
            rule.filter.as_str().starts_with("_INBOX.")
                && !Inbox::for_principal(principal).filter().contains(&rule.filter)
        });
        let tokens: Vec<&str> = key.split('.').collect();
        let is_valid_token = |token: &&str| {
            let is_valid_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            !token.is_empty() && token.chars().all(is_valid_char)
        };
        return may_reply
            && matches!(tokens[..], [_, _, _] | [_, _, _, "8"])
            && tokens.iter().all(is_valid_token);
    }
    // A permission may also cover subjects that no module serves.
    let subject = match (exchange, key.split_once('.')) {
        (AmqpExchange::Events, Some(("replay", _))) => format!("mesh.{key}"),
        (AmqpExchange::Events, _) => format!("mesh.events.{key}"),
        (AmqpExchange::Rpc, Some(("serve", rest))) => format!("mesh.tools.{rest}"),
        (AmqpExchange::Rpc, Some(("ask", _))) => format!("mesh.{key}"),
        (AmqpExchange::Alive, None) => format!("mesh.control.{key}.alive"),
        (AmqpExchange::Live, _) => key.to_owned(),
        _ => return false,
    };
    Subject::new(subject).is_ok_and(|subject| permissions.publish.permits(&subject))
}

/// Returns whether `permissions` allow subscribing to the consumer, tool or inbox behind `queue`.
fn may_read(queue: &str, permissions: &Permissions, principal: &Principal) -> bool {
    if AmqpQueue::reply_queue_names(&principal.amqp_user()).any(|own| own == queue) {
        return true;
    }
    permissions.subscribe.allowed().iter().any(|rule| {
        let tokens: Vec<&str> = rule.filter.as_str().split('.').collect();
        match tokens.as_slice() {
            ["mesh", "tools", module, tool] => queue == format!("serve.{module}.{tool}"),
            ["mesh", "deliver", stream, consumer, ..] => {
                let stream = mesh_core::topology::StreamName::from_name(stream).unwrap();
                let consumer = ConsumerRef::new(stream, consumer.parse().unwrap());
                consumer.amqp_queues().iter().any(|own| own == queue)
            }
            _ => false,
        }
    })
}

/// Evaluates `checks` on the node with one `rabbitmqctl` call.
async fn decisions(server: &RabbitServer, vhost: &str, checks: &[Check]) -> Vec<bool> {
    let mut list = String::new();
    for check in checks {
        let (kind, permission, name, key) = match &check.access {
            Access::Publish(exchange, key) => ("exchange", "write", exchange.as_str(), Some(key)),
            Access::Read(queue) => ("queue", "read", queue.as_str(), None),
            Access::Declare(name) => ("queue", "configure", name.as_str(), None),
        };
        let key = key.map_or("none".to_owned(), |key| binary(key));
        let comma = if list.is_empty() { "" } else { "," };
        let user = binary(&check.user);
        write!(list, "{comma}{{{user},{kind},{permission},{},{key}}}", binary(name)).unwrap();
    }
    let expression = format!(
        "Host = {host}, \
         LogIn = fun(Name) -> {{ok, User}} = rabbit_access_control:check_user_login(Name, []), User end, \
         Decide = fun(Check) -> try Check() of ok -> $y catch _:_ -> $n end end, \
         Evaluate = fun({{UserName, Kind, Permission, Name, Key}}) -> \
           User = LogIn(UserName), \
           Resource = fun(Type) -> rabbit_misc:r(Host, Type, Name) end, \
           Decide(fun() -> \
             ok = rabbit_access_control:check_resource_access(User, Resource(Kind), Permission, #{{}}), \
             case Key of \
               none -> ok; \
               _ -> ok = rabbit_access_control:check_topic_access(User, Resource(topic), Permission, \
                 #{{routing_key => Key, variable_map => #{{}}}}) \
             end end) end, \
         lists:map(Evaluate, [{list}]).",
        host = binary(vhost),
    );
    // The expression is too long for a command-line argument.
    let file = server.directory().join(format!("{vhost}.erl"));
    std::fs::write(&file, expression).unwrap();
    let output = server.control(&["eval_file", file.to_str().unwrap()]).await.unwrap();
    let results: Vec<bool> =
        output.chars().filter(|c| matches!(c, 'y' | 'n')).map(|c| c == 'y').collect();
    assert_eq!(results.len(), checks.len(), "{output}");
    results
}

/// Formats `text` as an Erlang binary literal.
fn binary(text: &str) -> String {
    let bytes: Vec<String> = text.bytes().map(|byte| byte.to_string()).collect();
    format!("<<{}>>", bytes.join(","))
}
