//! Every command that changes access, on every kind of bus, first without its broker and then with
//! it. What the command claims must be what a plain client finds.

use std::fmt::Write as _;

use super::adoption::{INCLUDE, JwtServer, SharedServer, run_with_owner};
use super::first_mesh::Terminal;
use super::rabbitmq::OnRabbit;
use super::*;

/// How a command ends. A number is its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// It exits with 0, and says that the change is in effect.
    Live,
    /// It says that the owner must act, and that it cannot check the user.
    Unverified,
    /// It says that the change is recorded, and that the server needs an export and a reload.
    Export(i32),
    /// It claims no effect.
    Exit(i32),
}

use Claim::{Exit, Export, Live, Unverified};

struct Case {
    /// `NODE` and `PERSON` stand for the names in the mesh file.
    command: &'static str,
    /// The user whose earlier credential must stop working.
    locks_out: Option<&'static str>,
    /// The user whose credential file must work afterwards.
    admits: Option<&'static str>,
    /// For each [`Kind`].
    unreachable: [Claim; 6],
    running: [Claim; 6],
}

/// Each case starts from the result of the one before it.
const CASES: [Case; 7] = [
    Case {
        command: "apply --yes",
        locks_out: None,
        admits: Some("NODE.post"),
        unreachable: [Exit(0), Exit(2), Exit(2), Exit(2), Exit(2), Export(0)],
        running: [Live, Live, Live, Unverified, Live, Export(0)],
    },
    Case {
        command: "apply --yes",
        locks_out: Some("NODE.post"),
        admits: None,
        unreachable: [Exit(0), Exit(2), Exit(2), Exit(2), Exit(2), Export(0)],
        running: [Live, Live, Live, Live, Live, Export(0)],
    },
    Case {
        command: "operator issue PERSON --plain",
        locks_out: None,
        admits: Some("person.PERSON"),
        unreachable: [Exit(0), Exit(2), Exit(2), Exit(2), Exit(2), Export(0)],
        running: [Live, Live, Live, Unverified, Live, Export(0)],
    },
    Case {
        command: "credential rotate NODE.mail",
        locks_out: Some("NODE.mail"),
        admits: Some("NODE.mail"),
        unreachable: [Exit(1), Exit(2), Exit(2), Exit(2), Exit(2), Export(1)],
        running: [Live, Live, Live, Exit(2), Live, Export(1)],
    },
    Case {
        command: "credential revoke NODE.mail",
        locks_out: Some("NODE.mail"),
        admits: None,
        unreachable: [Exit(1), Exit(1), Exit(2), Exit(2), Exit(2), Export(1)],
        running: [Live, Live, Live, Live, Live, Export(1)],
    },
    Case {
        command: "credential restore NODE.mail",
        locks_out: None,
        admits: Some("NODE.mail"),
        unreachable: [Exit(0), Exit(2), Exit(2), Exit(2), Exit(2), Export(0)],
        running: [Live, Live, Live, Live, Live, Export(0)],
    },
    Case {
        command: "node remove NODE",
        locks_out: Some("NODE.mail"),
        admits: None,
        unreachable: [Exit(2); 6],
        running: [Live, Live, Live, Live, Live, Exit(2)],
    },
];

const EXPORT: &str = "bus export server.conf";
const POST_ASSIGNMENT: &str = "{ module = 'post', manifest = 'post.toml', nodes = ['NODE'] }, ";
/// In a federation, the modules are the components of a realm.
const REALM: &str = "credentials = 'creds'\nnodes = []\npeople = [{ name = 'ada', tools = [] }]
    [[realms]]\nname = 'shop'\ngateways = ['g']
    components = [{ module = 'mail', nodes = ['n1'], emits = ['mail.emits.sent'] }]\n";
const POST_COMPONENT: &str = "{ module = 'post', nodes = ['n1'], emits = ['post.emits.sent'] }, ";
/// RabbitMQ's users are shared with other tests, so its node and its person have this name.
const ON_RABBIT: &str = "table";

#[derive(Debug, Clone, Copy)]
enum Kind {
    Server,
    Cluster,
    Adopted,
    Jwt,
    Amqp,
    /// A federation without nodes, whose operator runs the server from `mesh bus export`.
    Exported,
}

#[expect(clippy::large_enum_variant, reason = "there is one value at a time")]
enum Broker {
    Server(Project),
    /// With the running members, and their ports.
    Cluster(Project, Vec<Supervisor>, #[expect(dead_code, reason = "a guard")] Vec<Port>),
    Adopted(SharedServer),
    Jwt(JwtServer),
    Amqp(OnRabbit),
    Exported(Project, Option<Terminal>),
}

struct Mesh {
    /// This comes first, so that it stops before its broker.
    up: Option<Supervisor>,
    broker: Broker,
}

impl Mesh {
    async fn start(kind: Kind) -> Self {
        let broker = match kind {
            Kind::Server => Broker::Server(Project::new("")),
            Kind::Cluster => {
                let project = Project::new("");
                let mut file = project.read("mesh.toml").split("[bus]").next().unwrap().to_owned();
                let ports = Vec::from_iter((0..12).map(|_| Port::reserve().unwrap()));
                for (name, ports) in ["a", "b", "c"].iter().zip(ports.chunks(4)) {
                    writeln!(file, "[[bus.servers]]\nname = '{name}'").unwrap();
                    for (key, port) in ["client", "route", "admin", "monitor"].iter().zip(ports) {
                        writeln!(file, "{key} = '{}'", port.address()).unwrap();
                    }
                }
                project.write("mesh.toml", file);
                Broker::Cluster(project, Vec::new(), ports)
            }
            Kind::Adopted => Broker::Adopted(SharedServer::start().await),
            Kind::Jwt => Broker::Jwt(JwtServer::start().await),
            Kind::Amqp => Broker::Amqp(OnRabbit::new(ON_RABBIT).await),
            Kind::Exported => {
                let project = Project::empty();
                let [listen, monitor] = project.ports.each_ref().map(Port::address);
                let bus = format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'");
                project.write("mesh.toml", format!("{REALM}{bus}"));
                Broker::Exported(project, None)
            }
        };
        let mut mesh = Self { up: None, broker };
        let first = match kind {
            Kind::Server | Kind::Cluster => APPLY,
            Kind::Adopted | Kind::Jwt | Kind::Amqp => INSTALL,
            Kind::Exported => EXPORT,
        };
        mesh.run(first).await;
        mesh.project().write("post.toml", "name = 'post'\nversion = '1'\nemits = ['sent']");
        mesh.set_reachable(true).await;
        mesh
    }

    fn project(&self) -> &Project {
        match &self.broker {
            Broker::Server(project)
            | Broker::Cluster(project, ..)
            | Broker::Exported(project, _) => project,
            Broker::Adopted(shared) => &shared.project,
            Broker::Jwt(jwts) => &jwts.project,
            Broker::Amqp(rabbit) => &rabbit.project,
        }
    }

    fn named(&self, text: &str) -> String {
        if let Broker::Exported(..) = self.broker {
            let text =
                text.replace("NODE.mail", "mail-local.n1").replace("NODE.post", "post-local.n1");
            return text.replace("NODE", "n1").replace("PERSON", "ada");
        }
        let is_amqp = matches!(self.broker, Broker::Amqp(_));
        let [node, person] = if is_amqp { [ON_RABBIT; 2] } else { ["n1", "ada"] };
        text.replace("NODE", node).replace("PERSON", person)
    }

    async fn set_reachable(&mut self, is_reachable: bool) {
        self.up = None;
        match (&mut self.broker, is_reachable) {
            (Broker::Server(_), _) => {}
            (Broker::Cluster(_, members, _), false) => members.clear(),
            (Broker::Cluster(project, members, _), true) => {
                members.extend(["a", "b", "c"].map(|name| {
                    let dir = format!("bus run --interval 50ms --dir .mesh/bus/members/{name}");
                    let mut member = project.command(&[&dir]);
                    member.env("MESH_NATS_SERVER", find_program().unwrap());
                    Supervisor::spawn(member)
                }));
            }
            (
                Broker::Adopted(SharedServer { server, .. })
                | Broker::Jwt(JwtServer { server, .. }),
                _,
            ) => {
                // This fails if the server is stopped already.
                drop(server.stop().await);
                if is_reachable {
                    server.start().await.unwrap();
                }
            }
            (Broker::Exported(_, server), false) => *server = None,
            (Broker::Exported(project, server), true) => {
                let mut command = Command::new(find_program().unwrap());
                command.args(["-c", "server.conf"]).current_dir(&project.dir).stderr(Stdio::null());
                *server = Some(Terminal(command.spawn().unwrap()));
                let ready = async || project.connect("creds/gateway.g.json").await;
                wait_until(ready).await.transport().close(TIMEOUT).await;
                return;
            }
            (Broker::Amqp(rabbit), true) => rabbit.write_login(),
            // The broker itself is shared, and still serves its clients.
            (Broker::Amqp(rabbit), false) => {
                let login = r#"{"url": "http://a:b@127.0.0.1:1"}"#;
                rabbit.project.write(".mesh/management.json", login);
            }
        }
        if is_reachable {
            self.up = Some(self.project().up_without_host());
        }
    }

    /// Runs a command, with the help of the server's owner.
    async fn run(&mut self, command: &str) -> (i32, String) {
        let command = self.project().command(&[&self.named(command)]);
        run_with_owner(command, async || self.act_as_owner().await).await
    }

    async fn act_as_owner(&mut self) {
        match &mut self.broker {
            Broker::Adopted(shared) => shared.reload(INCLUDE).await,
            Broker::Jwt(jwts) => jwts.follow_export().await,
            Broker::Exported(project, server) => {
                project.ok(&[EXPORT]);
                signal(server.as_ref().unwrap().0.id(), Signal::HUP);
                block_until(|| !project.ok(&[LIST]).contains("unconfirmed"));
            }
            Broker::Server(_) | Broker::Cluster(..) | Broker::Amqp(_) => {}
        }
    }

    fn file(&self, user: &str) -> String {
        self.named(&format!("creds/{user}.json"))
    }

    async fn admits(&self, file: &str) -> bool {
        let connection = mesh_sdk::connect_without_store(self.project().path(file)).await;
        let Ok(connection) = connection else { return false };
        connection.transport().close(TIMEOUT).await;
        true
    }
}

fn claim(code: i32, output: &str) -> Claim {
    let has_unverified_user = ["not verified: the users", "cannot log in until"];
    let is_live = ["the change is live", "applied: the bus matches"];
    match code {
        0 if has_unverified_user.iter().any(|it| output.contains(it)) => Unverified,
        0 | 1 if output.contains("run `mesh bus export FILE`, and reload") => Export(code),
        _ if is_live.iter().any(|it| output.contains(it)) => {
            assert_eq!(code, 0, "{output}");
            Live
        }
        _ => Exit(code),
    }
}

async fn check(kind: Kind) {
    let mut mesh = Mesh::start(kind).await;
    let post = mesh.named(if let Kind::Exported = kind { POST_COMPONENT } else { POST_ASSIGNMENT });
    for (index, case) in CASES.iter().enumerate() {
        let context = format!("{kind:?}, case {index}: {}", case.command);
        match index {
            0 => drop(mesh.project().edit("mesh.toml", "[{ module", &format!("[{post}{{ module"))),
            1 => drop(mesh.project().edit("mesh.toml", &post, "")),
            _ => {}
        }
        if let Some(user) = case.locks_out {
            mesh.project().write("old.json", mesh.project().read(&mesh.file(user)));
            assert!(mesh.admits("old.json").await, "{context}");
        }

        mesh.set_reachable(false).await;
        let result =
            mesh.project().command(&[&mesh.named(case.command), "--timeout 1s"]).output().unwrap();
        let output = text(&result.stdout) + &text(&result.stderr);
        let found = claim(result.status.code().unwrap(), &output);
        assert_eq!(found, case.unreachable[kind as usize], "{context}, unreachable: {output}");
        let list = mesh.project().ok(&[LIST]);
        assert!(!list.contains(": live,") && !list.contains(": revoked,"), "{context}: {list}");

        mesh.set_reachable(true).await;
        // A command that has succeeded takes effect now, and cannot always be repeated.
        if found == Export(0) {
            mesh.act_as_owner().await;
        } else if found != Exit(0) {
            let (code, output) = mesh.run(case.command).await;
            let found = claim(code, &output);
            assert_eq!(found, case.running[kind as usize], "{context}: {output}");
            match found {
                Live => {}
                Unverified => {
                    assert!(!mesh.admits(&mesh.file(case.admits.unwrap())).await, "{context}");
                    mesh.act_as_owner().await;
                }
                Export(_) => {
                    assert!(mesh.admits("old.json").await, "{context}");
                    assert_contains!(mesh.project().ok(&[LIST]), "(unconfirmed)");
                    mesh.act_as_owner().await;
                }
                Exit(_) => {
                    assert!(mesh.admits("old.json").await, "{context}");
                    continue;
                }
            }
        }
        assert!(case.locks_out.is_none() || !mesh.admits("old.json").await, "{context}");
        if let Some(user) = case.admits {
            assert!(mesh.admits(&mesh.file(user)).await, "{context}");
        }
        let list = mesh.project().ok(&[LIST]);
        assert!(!list.contains("unconfirmed"), "{context}: {list}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_commands_claim_only_what_a_client_finds() {
    for kind in [Kind::Server, Kind::Cluster, Kind::Adopted, Kind::Jwt, Kind::Amqp, Kind::Exported]
    {
        Box::pin(check(kind)).await;
    }
}

/// The node is already locked out when these checks turn out to be impossible.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_node_is_replaced_without_the_monitoring_port_or_a_creds_file() {
    for (kind, code, note) in [(Kind::Adopted, 0, ""), (Kind::Jwt, 1, "cannot check that n1.mail")]
    {
        let mut mesh = Mesh::start(kind).await;
        let project = mesh.project();
        if let Broker::Adopted(shared) = &mesh.broker {
            let monitor = shared.server.monitoring_url().replace("http://", "");
            project.edit(".mesh/applied.json", &monitor, "127.0.0.1:1");
        } else {
            fs::remove_file(project.path("jwts/n1.mail.creds")).unwrap();
        }
        let keys = project.ok(&["node keygen"]);
        let (found, output) = mesh.run(&format!("node add n1 --replace --keys {keys}")).await;
        assert!(found == code && output.contains(note), "{kind:?}: {output}");
        assert!(mesh.admits(&mesh.file("n1.mail")).await, "{kind:?}");
    }
}
