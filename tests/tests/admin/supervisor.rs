//! Starting, reloading and stopping a supervised server.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::{Duration, Instant};

use mesh_core::permissions::{ReplyMode, ResponseBudget};
use mesh_core::port::Clock as _;
use mesh_manifest::Bus;
use mesh_secrets::digest::Digest;
use mesh_server::conf::Conf;
use mesh_server::dir::{BusDir, Outcome};
use mesh_server::supervisor::{Command, ExitStatus, StartError};
use mesh_tests::servers::nats::{Layout, RawNats};

use crate::admin::fixture::*;

fn signal(pid: Option<u32>, signal: &str) {
    let status =
        std::process::Command::new("kill").args([signal, &pid.unwrap().to_string()]).status();
    assert!(status.unwrap().success());
}

#[tokio::test]
async fn reload_adds_and_removes_users_without_a_restart() {
    let base = layout();
    let mut bus = SupervisedBus::started(with_user(&base, "old")).await;
    let before = bus.varz().await;
    let mut old = bus.login("old").await;
    let mut shop = bus.login("shop.n1").await;
    bus.layout = base;
    let config = bus.add_user("new");
    let report = bus.apply(&config).await;
    let after = bus.varz().await;
    assert_eq!(
        (report.outcome, report.digest, after.server_id),
        (Outcome::Live, after.config_digest, before.server_id)
    );
    bus.try_login("new").await.unwrap();
    old.wait_for_close().await.unwrap();
    assert_eq!(shop.flush().await.unwrap().errors, [""; 0]);
}

#[tokio::test]
async fn comments_cause_no_reload_but_the_reload_command_does() {
    let bus = SupervisedBus::started(layout()).await;
    let loaded = bus.varz().await.config_load_time;
    assert_eq!(bus.apply(&format!("# Comment\n{}", bus.config())).await.outcome, Outcome::Live);
    assert_eq!(bus.varz().await.config_load_time, loaded);
    bus.send(Command::Reload).await;
    wait_until(async || bus.varz().await.config_load_time != loaded).await;
}

#[tokio::test]
async fn rapid_changes_share_reloads_even_if_the_wall_clock_jumps() {
    let mut bus = SupervisedBus::new(layout());
    bus.settings.interval = Duration::from_millis(250);
    bus.write(&bus.config());
    bus.start().await.unwrap();
    let started = Instant::now();
    for days in [-1, 3650, -3650] {
        bus.clock.set_offset(days * DAY_MS);
        let before = bus.clock.now();
        for number in 0..10 {
            // Written in place, so the file is empty or partial for a moment.
            fs::write(bus.path("nats-server.conf"), bus.add_user(&format!("u{days}-{number}")))
                .unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let report = bus.apply(&bus.config()).await;
        assert!(
            report.outcome == Outcome::Live && (before..=bus.clock.now()).contains(&report.at),
            "{report:?}"
        );
    }
    // There is about one reload per interval at most. A slow machine takes longer, which only
    // loosens this bound.
    assert!(bus.reloads()() as u128 <= started.elapsed().as_millis() / 250 + 2);
}

#[tokio::test]
async fn file_may_be_swapped_through_symlinks_removed_or_moved_with_its_directory() {
    let mut bus = SupervisedBus::started(layout()).await;
    // Kubernetes updates a volume by replacing the `..data` link.
    fs::remove_file(bus.path("nats-server.conf")).unwrap();
    assert_eq!(
        bus.report(|report| report.outcome == Outcome::Missing).await.digest,
        bus.varz().await.config_digest
    );
    symlink("..data/nats-server.conf", bus.path("nats-server.conf")).unwrap();
    for name in ["first", "second"] {
        fs::create_dir(bus.path(name)).unwrap();
        fs::write(bus.path(name).join("nats-server.conf"), bus.add_user(name)).unwrap();
        symlink(name, bus.path("..next")).unwrap();
        fs::rename(bus.path("..next"), bus.path("..data")).unwrap();
        bus.login(name).await;
    }

    fs::rename(bus.settings.dir.path(), bus.root.path().join("old")).unwrap();
    let config = bus.add_user("third");
    assert_eq!(bus.apply(&config).await.outcome, Outcome::Live);
    wait_until(async || bus.settings.dir.is_supervised().unwrap()).await;
    assert!(fs::read_to_string(bus.path("running.conf")).unwrap().contains("third"));
}

#[tokio::test]
async fn rejected_files_leave_the_running_configuration_in_place() {
    use Outcome::{NeedsRestart, Refused};

    let mut bus = SupervisedBus::started(layout()).await;
    let config = bus.config();
    let loaded = bus.varz().await.config_load_time;
    let running = fs::read_to_string(bus.path("running.conf")).unwrap();
    let truncated = |marker: &str| config[..config.find(marker).unwrap()].to_owned();
    for (file, outcome, error) in [
        (truncated("users"), Refused, "nats-server.conf"),
        (truncated("accounts {"), Refused, "accounts is not set"),
        (format!("publsh: 3\n{config}"), Refused, "unknown field \"publsh\""),
        (format!("allow_non_tls: true\n{config}"), Refused, "without TLS"),
        (config.replace("/js", "/other"), NeedsRestart, "jetstream.store_dir"),
        // Only the server knows that it cannot reload this setting.
        (format!("max_subscriptions: 3000\n{config}"), NeedsRestart, "MaxSubs"),
    ] {
        let report = bus.apply(&file).await;
        assert!(
            report.outcome == outcome && report.error.as_ref().unwrap().contains(error),
            "{report:?}"
        );
        assert_eq!(fs::read_to_string(bus.path("running.conf")).unwrap(), running);
    }
    assert_eq!(bus.apply(&config).await.outcome, Outcome::Live);
    assert_eq!(bus.varz().await.config_load_time, loaded);
    let config = bus.add_user("new");
    assert_eq!(bus.apply(&config).await.outcome, Outcome::Live);
}

#[tokio::test]
async fn full_tier_unconfirmed_file_is_live_only_after_the_server_confirms_it() {
    let mut bus = SupervisedBus::new(layout());
    bus.settings.reload_timeout = Duration::from_millis(300);
    bus.write(&bus.config());
    bus.start().await.unwrap();
    let pid = bus.report(|_| true).await.pid;
    let config = bus.add_user("new");
    let commented = format!("# Comment\n{config}");
    signal(pid, "-STOP");
    let outcomes = [bus.apply(&config).await.outcome, bus.apply(&commented).await.outcome];
    signal(pid, "-CONT");
    assert_eq!(outcomes, [Outcome::Unconfirmed; 2]);
    assert_eq!(
        bus.report(|report| report.outcome == Outcome::Live).await.file,
        Some(Digest::compute(commented))
    );
    bus.try_login("new").await.unwrap();
}

#[tokio::test]
async fn start_falls_back_to_the_last_valid_file() {
    let mut bus = SupervisedBus::new(layout());
    assert!(matches!(bus.start().await, Err(StartError::Missing(_))));
    bus.write("server_name: a\n");
    assert!(matches!(bus.start().await, Err(StartError::Invalid(_))));
    bus.write(&bus.config());
    bus.start().await.unwrap();
    bus.send(Command::Stop).await;
    assert!(!bus.join().await.killed);

    bus.write("server_name: a\n");
    bus.start().await.unwrap();
    assert_eq!(bus.report(|_| true).await.outcome, Outcome::Refused);
    bus.try_login("shop.n1").await.unwrap();
}

#[tokio::test]
async fn directory_and_monitoring_port_have_one_owner() {
    let mut bus = SupervisedBus::started(layout()).await;
    assert!(matches!(bus.start().await, Err(StartError::Supervised(_))));
    bus.settings.dir = BusDir::new(bus.root.path().join("other"));
    bus.write(&bus.config());
    assert!(matches!(bus.start().await, Err(StartError::AddressInUse(..))));
}

#[tokio::test]
async fn impostor_on_the_monitoring_port_is_not_trusted() {
    let mut bus = SupervisedBus::new(layout());
    bus.write(&bus.config());
    let running = bus.path("running.conf");
    let impostor = TcpListener::bind(bus.monitor.address()).unwrap();
    std::thread::spawn(move || {
        for (index, mut client) in impostor.incoming().flatten().enumerate() {
            let _ = client.read(&mut [0; 4096]);
            let text = fs::read_to_string(&running).unwrap_or_else(|_| "a: 1".to_owned());
            let digest = Conf::parse(&text).unwrap().digest();
            // The first request is the check whether the port is in use.
            let status = if index == 0 { 500 } else { 200 };
            let _ = write!(
                client,
                "HTTP/1.0 {status} X\r\n\r\n{{\"server_id\":\"X\",\"config_digest\":\"{digest}\"}}"
            );
        }
    });
    assert!(
        matches!(bus.start().await, Err(StartError::Server(error)) if error.contains("exited"))
    );
    assert_eq!(bus.settings.dir.report().unwrap(), None);
}

#[tokio::test]
async fn server_exit_is_reported() {
    let mut bus = SupervisedBus::started(layout()).await;
    signal(bus.report(|_| true).await.pid, "-KILL");
    let shutdown = bus.join().await;
    let report = bus.report(|_| true).await;
    assert_eq!((shutdown.status, shutdown.requested), (ExitStatus::Signal(9), false));
    assert_eq!((report.outcome, report.pid, report.digest), (Outcome::Ended, None, None));
}

#[tokio::test]
async fn lame_duck_keeps_existing_clients_and_can_be_stopped() {
    let mut bus = SupervisedBus::started(layout()).await;
    let mut client = bus.login("shop.n1").await;
    bus.send(Command::LameDuck).await;
    // Polling with a login would not work: the server never serves a connection that it accepts
    // while entering the mode, so the login would hang until existing clients are disconnected.
    wait_until(async || TcpStream::connect(bus.client.address()).err()).await;
    assert_eq!(client.flush().await.unwrap().errors, [""; 0]);
    bus.send(Command::Stop).await;
    assert_eq!(bus.join().await.status, ExitStatus::Code(0));
}

#[tokio::test]
async fn insecure_modes_are_warnings() {
    let bus = SupervisedBus::started(layout()).await;
    assert_eq!(bus.report(|_| true).await.warnings, [""; 0]);
    for path in [bus.path(""), bus.root.path().join("key")] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
    }
    let warnings = bus.apply(&format!("# Comment\n{}", bus.config())).await.warnings.join("\n");
    assert!(warnings.contains("world-writable") && warnings.contains("TLS key"), "{warnings}");
}

/// A request that `shop` has received and not yet replied to (protocol §4).
struct OpenRequest {
    bus: SupervisedBus,
    responder: RawNats,
    caller: RawNats,
    reply: String,
}

impl OpenRequest {
    async fn new(mode: ReplyMode) -> Self {
        let mut settings = Bus::default();
        settings.reply_mode = mode;
        let bus = SupervisedBus::started(Layout::with_bus(&mesh(), &settings).unwrap()).await;
        let mut responder = bus.login("shop.n1").await;
        let mut caller = bus.login("mail.n1").await;
        responder.subscribe("mesh.tools.shop.echo", Some("serve")).await.unwrap();
        responder.flush().await.unwrap();
        let reply = format!("_INBOX.mail.n1.shop.{:032x}", 7);
        caller.subscribe(&reply, None).await.unwrap();
        caller.publish("mesh.tools.shop.echo", Some(&reply), &[], b"?").await.unwrap();
        caller.flush().await.unwrap();
        responder.next().await.unwrap();
        Self { bus, responder, caller, reply }
    }

    /// Replies and returns whether the caller received the reply.
    async fn reply(&mut self) -> bool {
        self.responder.publish(&self.reply, None, &[], b"!").await.unwrap();
        let allowed = self.responder.flush().await.unwrap().errors.is_empty();
        assert_eq!(self.caller.flush().await.unwrap().messages.len(), usize::from(allowed));
        allowed
    }
}

#[tokio::test]
async fn reload_cancels_allow_responses_but_not_scoped_replies() {
    let allow_responses = ReplyMode::AllowResponses(ResponseBudget { max: 1, expires: TIMEOUT });
    for (mode, survives) in [(ReplyMode::Scoped, true), (allow_responses, false)] {
        let mut request = OpenRequest::new(mode).await;
        let config = request.bus.add_user("new");
        request.bus.apply(&config).await;
        wait_until(async || request.bus.reloads()() > 0).await;
        assert_eq!(request.reply().await, survives);
    }
}

#[tokio::test]
async fn full_tier_allow_responses_expires_but_scoped_replies_do_not() {
    let mut scoped = OpenRequest::new(ReplyMode::Scoped).await;
    let limit = ResponseBudget { max: 100_000, expires: Duration::from_secs(2) };
    let mut limited = OpenRequest::new(ReplyMode::AllowResponses(limit)).await;
    assert!(limited.reply().await);
    // After `TIMEOUT`, the permission to reply would expire anyway.
    tokio::time::timeout(TIMEOUT, wait_until(async || !limited.reply().await)).await.unwrap();
    assert!(scoped.reply().await);
}
