//! The AMQP broker on which the mesh starts.

use std::collections::BTreeSet;

use super::Predecessor;
use crate::servers::rabbit::{
    ExternalBroker, Management, RabbitConfig, RabbitServer, Rules, RulesProxy,
};
use crate::servers::{Certificate, Port, Proxy};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceKind {
    /// A private RabbitMQ node.
    Node,
    /// A private node whose AMQP traffic passes through [`Source::proxy`].
    Proxied,
    /// Three private nodes. Clients use the first, and the last holds the classic queues.
    Cluster,
    /// The broker in `MESH_TEST_AMQP_URL` if that is set, and otherwise a private node with the rules
    /// of the newest release.
    FromEnvironment,
}

pub struct Source {
    pub predecessor: Predecessor,
    pub management: Management,
    /// The users that existed before the mesh was deployed.
    pub other_users: BTreeSet<String>,
    /// Empty for an external broker.
    pub nodes: Vec<RabbitServer>,
    pub proxy: Option<Proxy>,
    pub(super) url: String,
    pub(super) fingerprint: String,
    _external: Option<ExternalBroker>,
    _rules: Option<RulesProxy>,
}

impl Source {
    /// Prepares a broker for `users`. A private one accepts plain AMQP on `port`.
    pub(super) async fn start(kind: SourceKind, port: &Port, users: Vec<String>) -> Self {
        if kind == SourceKind::FromEnvironment
            && let Some(broker) = ExternalBroker::from_environment(users).await
        {
            return Self::external(broker).await;
        }
        let config = RabbitConfig::new()
            .plain_listener(port.address())
            .definitions(Predecessor::definitions())
            // RabbitMQ's default, which the fixture shortens.
            .with("collect_statistics_interval = 5000");
        let mut nodes = vec![RabbitServer::launch(config).await.unwrap()];
        if kind == SourceKind::Cluster {
            for name in ["rabbit2", "rabbit3"] {
                nodes.push(nodes[0].launch_peer(name).await.unwrap());
            }
        }
        let proxy = match kind {
            SourceKind::Proxied => Some(Proxy::start(nodes[0].address()).await.unwrap()),
            _ => None,
        };
        let mut address = proxy.as_ref().map_or(nodes[0].address(), Proxy::address);
        let mut management = nodes[0].management().clone();
        let mut rules = None;
        if kind == SourceKind::FromEnvironment && !nodes[0].disconnects_on_permission_change() {
            let proxy = rules.insert(RulesProxy::start(&nodes[0], Rules::NEWEST).await.unwrap());
            (address, management) = (proxy.address, proxy.management.clone());
        }
        Self {
            predecessor: Predecessor::connect(port.address()).await,
            management,
            other_users: nodes[0].management().names("users").await.unwrap(),
            url: format!("amqps://{address}/mesh"),
            fingerprint: nodes[0].fingerprint(),
            nodes,
            proxy,
            _external: None,
            _rules: rules,
        }
    }

    async fn external(broker: ExternalBroker) -> Self {
        let definitions = Predecessor::definitions_in(&broker.vhost).to_json();
        broker.management.post(&["definitions"], &definitions).await.unwrap();
        let certificate = Certificate::local().unwrap();
        let address = broker.serve_tls(&certificate).await.unwrap();
        Self {
            predecessor: Predecessor::connect_to(broker.plain_address, &broker.vhost).await,
            management: broker.management.clone(),
            other_users: broker.management.names("users").await.unwrap(),
            url: format!("amqps://{address}/{}", broker.vhost),
            fingerprint: certificate.fingerprint(),
            nodes: Vec::new(),
            proxy: None,
            _external: Some(broker),
            _rules: None,
        }
    }
}
