//! Two realms with least-privilege users on a real broker, and long-running `mesh` processes.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

use mesh_core::identity::Principal;
use mesh_core::mx::{MailboxKind, MxPath, Shard};
use mesh_core::name::{InstanceName, RealmName};
use mesh_core::permissions::{Permissions, RealmGrants};
use mesh_core::port::QueueGroup;
use mesh_core::store::BucketName;
use mesh_core::topology::{AmqpExchange, AmqpQueue};
use mesh_federation::{Call, ComponentHost, HostOptions, Registration};
use mesh_tests::servers::nats::{Account, Layout, MeshServer, User};
use mesh_tests::servers::rabbit::{self, DeclarePolicy, Definitions, VirtualHost};
use mesh_tests::wait::block_until;
use mesh_transport_nats::{BucketSettings, Endpoint, NatsKv, NatsOptions};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::{TestDir, program};

pub(super) const ACME: Realm = Realm { index: 0, name: "acme.com", directory: "acme" };
pub(super) const SHOP: Realm = Realm { index: 1, name: "shop.example", directory: "shop" };

pub(super) const MAILBOXES: [MailboxKind; 2] = [MailboxKind::Legacy, MailboxKind::Mx(Shard(0))];

/// The commands that a gateway serves on its local bus.
const GATEWAY_COMMANDS: [(&str, &str); 3] = [
    ("_federation", "subscribe refresh unsubscribe"),
    ("sessions", "register heartbeat lookup"),
    ("_operator", "leases evict sessions guards call emit watch renew unwatch"),
];

#[derive(Clone, Copy)]
pub(super) struct Realm {
    index: u8,
    name: &'static str,
    /// The directory of the realm's files, and the name of its gateway.
    directory: &'static str,
}

impl Realm {
    fn gateway(self) -> InstanceName {
        self.directory.parse().unwrap()
    }

    fn backbone_user(self) -> (Principal, Permissions) {
        let name = self.gateway();
        let realm = self.name.parse().unwrap();
        let peer: RealmName = [SHOP, ACME][usize::from(self.index)].name.parse().unwrap();
        let mailboxes = MAILBOXES.map(|kind| (peer.clone(), kind));
        let group = QueueGroup::new("mx-edge").unwrap();
        let permissions =
            Permissions::for_shared_gateway(&name, &realm, &MAILBOXES, &mailboxes, &group)
                .merge(Permissions::for_router(&name, &realm, &[peer]));
        (Principal::Gateway { name }, permissions)
    }

    /// Returns the users of the local bus, with the names of their credential files.
    fn local_users(self) -> [(&'static str, Principal, Permissions); 3] {
        let path = |path: &str| -> Vec<MxPath<'static>> { vec![path.parse().unwrap()] };
        let commands = GATEWAY_COMMANDS.iter().flat_map(|(component, names)| {
            names.split(' ').flat_map(move |name| path(&format!("{component}.accepts.{name}")))
        });
        let commands: Vec<_> = commands.collect();
        let accepts = path("stock.accepts.count");
        let emits = path("stock.emits.gone");
        let gateway = RealmGrants {
            calls: [accepts.clone(), commands.clone()].concat(),
            accepts: commands.clone(),
            emits: path("_edge.emits.reply"),
            subscribes: [emits.clone(), path("_edge.emits.reply")].concat(),
            watches: true,
            serves_watches: true,
        };
        let app = Principal::Module { node: "n1".parse().unwrap(), module: "app".parse().unwrap() };
        let operator = Principal::Person { name: "ann".parse().unwrap() };
        [
            ("local", Principal::Gateway { name: self.gateway() }, gateway),
            ("app", app, RealmGrants { accepts, emits, ..RealmGrants::default() }),
            (
                "operator",
                operator,
                RealmGrants { calls: commands, watches: true, ..RealmGrants::default() },
            ),
        ]
        .map(|(file, principal, grants)| {
            let permissions =
                Permissions::for_realm(&principal, &self.name.parse().unwrap(), &grants);
            (file, principal, permissions.unwrap())
        })
    }
}

/// The configuration and credential files of both realms.
pub(super) struct Realms(pub(super) TestDir);

impl Realms {
    fn new(name: &str) -> Self {
        let realms = Self(TestDir::new(name));
        realms.configure(ACME, "");
        realms.configure(SHOP, "");
        realms
    }

    /// Starts a NATS server with a backbone account, and a local and a state account per realm.
    pub(super) async fn on_nats(name: &str) -> (Self, MeshServer) {
        let buckets = ["leases", "sessions", "replay"].map(|name| BucketName::new(name).unwrap());
        let mut layout = Layout::empty();
        let mut files = Vec::new();
        for realm @ Realm { index, directory, .. } in [ACME, SHOP] {
            let (gateway, permissions) = realm.backbone_user();
            layout = layout.with_user(User::new(Account::Backbone, gateway, permissions).unwrap());
            files.push((format!("{directory}/backbone.json"), format!("gateway.{directory}")));
            layout = layout.with_state(index.into(), &[realm.gateway()], &buckets).unwrap();
            files.push((format!("{directory}/state.json"), format!("state.{index}.{directory}")));
            for (file, principal, permissions) in realm.local_users() {
                let user = format!("{file}.{directory}");
                layout = layout.with_user(
                    User::named(user.clone(), Account::Realm(index.into()), principal, permissions)
                        .unwrap(),
                );
                files.push((format!("{directory}/{file}.json"), user));
            }
        }
        let realms = Self::new(name);
        let server = MeshServer::launch(layout).await.unwrap();
        for (file, user) in files {
            realms
                .0
                .write(&file, server.credential(&user).unwrap().to_document().unwrap().expose());
        }
        let admin = Endpoint::from_credential(&server.credential("state.1.administrator").unwrap())
            .unwrap();
        let admin = NatsKv::connect(admin, NatsOptions::default()).await.unwrap();
        for bucket in &buckets {
            admin.create(bucket, BucketSettings::default()).await.unwrap();
        }
        (realms, server)
    }

    /// Creates virtual hosts for the backbone and for each realm on the shared RabbitMQ node.
    pub(super) async fn on_amqp(name: &str) -> (Self, Vec<VirtualHost>) {
        let realms = Self::new(name);
        let add_user = async |host: &VirtualHost, file: String, user, declares| {
            realms.0.write(&file, add_amqp_user(host, user, declares).await);
        };
        let mut hosts = vec![amqp_backbone(&[ACME, SHOP].map(Realm::backbone_user)).await];
        for realm @ Realm { directory, .. } in [ACME, SHOP] {
            add_user(
                &hosts[0],
                format!("{directory}/backbone.json"),
                realm.backbone_user(),
                DeclarePolicy::Forbidden,
            )
            .await;
            let local = virtual_host(Definitions::new()).await;
            for (file, principal, permissions) in realm.local_users() {
                add_user(
                    &local,
                    format!("{directory}/{file}.json"),
                    (principal, permissions),
                    DeclarePolicy::OwnQueues,
                )
                .await;
            }
            hosts.push(local);
        }
        (realms, hosts)
    }

    /// Replaces the optional part of a realm's configuration file.
    pub(super) fn configure(&self, Realm { name, directory, .. }: Realm, extra: &str) {
        let buses =
            "backbone = { credential = 'backbone.json' }\nlocal = { credential = 'local.json' }";
        let open = "policy.default_access = 'allow'";
        let access = if extra.contains("default_access") { "" } else { open };
        // The rename keeps a running gateway from reading a partial file.
        let draft =
            self.0.write("draft", format!("realm = '{name}'\n{buses}\n{access}\n{extra}\n"));
        std::fs::create_dir_all(self.0.0.join(directory)).unwrap();
        std::fs::rename(draft, self.0.0.join(directory).join("gateway.toml")).unwrap();
    }

    pub(super) fn serve(&self, realm: Realm) -> (Process, Value) {
        Process::serve(&self.0, &format!("{}/gateway.toml", realm.directory))
    }

    /// Returns the arguments for a `mesh federation` command by the realm's operator.
    pub(super) fn command(Realm { name, directory, .. }: Realm, command: &str) -> String {
        format!("federation {command} --realm {name} --credential {directory}/operator.json")
    }

    /// Runs an operator command, and returns the exit code and the first line of JSON output.
    pub(super) fn admin(&self, realm: Realm, command: &str) -> (i32, Value) {
        let (code, stdout, stderr) =
            self.0.run(&format!("--json {}", Self::command(realm, command)));
        (code, serde_json::from_str((stdout + &stderr).lines().next().unwrap()).unwrap())
    }

    /// Repeats an operator command until its first line satisfies `condition`.
    pub(super) fn wait_for(&self, realm: Realm, command: &str, condition: impl Fn(&Value) -> bool) {
        block_until(|| {
            let (_, output) = self.admin(realm, command);
            if condition(&output) { Ok(()) } else { Err(format!("{command}: {output}")) }
        });
    }

    /// Starts to watch the shop's events from acme, and returns when the lease exists.
    pub(super) fn watch(&self, arguments: &str) -> Process {
        let command = Self::command(ACME, &format!("watch {} {arguments}", super::GONE));
        let mut watch = Process::start(&self.0, &command);
        watch.wait_for("watching");
        watch
    }

    /// Connects the shop's `stock` component.
    pub(super) async fn stock(&self) -> ComponentHost {
        let connection = mesh_sdk::connect(self.0.0.join("shop/app.json")).await.unwrap();
        ComponentHost::new(SHOP.name.parse().unwrap(), connection, HostOptions::default())
    }

    /// Serves `stock.accepts.count` with a handler that returns its request.
    pub(super) async fn echo(&self) -> (ComponentHost, Registration) {
        let host = self.stock().await;
        let echo = |call: Call| async move { Ok(call.params) };
        let registration = host.accept("stock.accepts.count".parse().unwrap(), echo).await.unwrap();
        (host, registration)
    }
}

async fn virtual_host(definitions: Definitions) -> VirtualHost {
    let server = rabbit::shared().await.unwrap();
    let add =
        |all: Definitions, exchange: AmqpExchange| all.exchange("", exchange.as_str(), "topic");
    let host = server.virtual_host().await.unwrap();
    host.import(&AmqpExchange::NAMED.into_iter().fold(definitions, add)).await.unwrap();
    host
}

/// Creates a virtual host with the gateways' mailbox queues, which they may not declare themselves.
pub(super) async fn amqp_backbone(gateways: &[(Principal, Permissions)]) -> VirtualHost {
    let mut queues = Definitions::new();
    for (_, permissions) in gateways {
        for rule in permissions.subscribe.allowed() {
            let Some(group) = &rule.group else { continue };
            let queue = AmqpQueue::for_group(group, &rule.filter).unwrap();
            queues = queues.queue("", &queue.name, &json!({}));
            for (exchange, key) in &queue.bindings {
                queues = queues.binding("", exchange.as_str(), &queue.name, key.as_str());
            }
        }
    }
    virtual_host(queues).await
}

/// Creates a user, and returns the text of its credential file.
pub(super) async fn add_amqp_user(
    host: &VirtualHost,
    (principal, permissions): (Principal, Permissions),
    declares: DeclarePolicy,
) -> String {
    let server = rabbit::shared().await.unwrap();
    let user = principal.amqp_user();
    let password = format!("password of {}", principal.amqp_user());
    let url = host.url_for(&user, &password);
    let fingerprint = server.fingerprint();
    let account =
        rabbit::Account::new(user, password).with_permissions(&principal, &permissions, declares);
    host.account(&account).await.unwrap();
    let (kind, name) = principal.inbox_tokens();
    let document = match principal {
        Principal::Module { .. } => {
            json!({ "url": url, "fingerprint": fingerprint, "node": "n1", "module": "app" })
        }
        _ => json!({ "url": url, "fingerprint": fingerprint, "kind": kind, "name": name }),
    };
    document.to_string()
}

/// A running `mesh --json` process that is killed when dropped.
pub(super) struct Process {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Process {
    pub(super) fn start(dir: &TestDir, command: &str) -> Self {
        Self::spawn(program().env("MESH_LOG", "error"), dir, command)
    }

    /// Starts a process with `filter` as `MESH_LOG`, for use with [`log_until`](Self::log_until).
    pub(super) fn start_logging(dir: &TestDir, command: &str, filter: &str) -> Self {
        Self::spawn(program().env("MESH_LOG", filter).stderr(Stdio::piped()), dir, command)
    }

    /// Returns the log through the first line that contains `part`, and closes the pipe.
    pub(super) fn log_until(&mut self, part: &str) -> String {
        let mut stderr = BufReader::new(self.child.stderr.take().unwrap());
        let mut log = String::new();
        while !log.contains(part) {
            assert_ne!(stderr.read_line(&mut log).unwrap(), 0, "ended before {part:?}: {log}");
        }
        log
    }

    fn spawn(program: &mut Command, dir: &TestDir, command: &str) -> Self {
        program.current_dir(&dir.0).arg("--json").args(command.split_whitespace());
        let mut child = program.stdout(Stdio::piped()).spawn().unwrap();
        Self { stdout: BufReader::new(child.stdout.take().unwrap()), child }
    }

    /// Starts a gateway, and returns it with its `listening` line.
    pub(super) fn serve(dir: &TestDir, file: &str) -> (Self, Value) {
        let mut process = Self::start(dir, &format!("federation serve {file}"));
        let listening = process.wait_for("listening");
        (process, listening)
    }

    /// Returns the next line of this kind.
    pub(super) fn wait_for(&mut self, kind: &str) -> Value {
        let mut lines = (&mut self.stdout)
            .lines()
            .map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let found = lines.find(|line| line["kind"] == kind);
        assert!(found.is_some(), "the process ended before {kind:?}");
        found.unwrap()
    }

    pub(super) fn signal(&mut self, signal: Signal) -> &mut Self {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        self
    }

    pub(super) fn exit_code(&mut self) -> Option<i32> {
        self.child.wait().unwrap().code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
