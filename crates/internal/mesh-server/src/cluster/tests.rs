use std::fs;

use mesh_core::time::Timestamp;
use mesh_manifest::MeshFile;
use tokio::time::Duration;

use super::MemberState::{Confirmed, Failed, NeedsRestart, Pending, Superseded, Unreachable};
use super::files::MemberFile::{Certificate, Config};
use super::*;
use crate::dir::{Outcome, ReloadReport};

/// Creates a cluster, moves the directory of member `a` away, and serves its admin endpoint.
async fn start(root: &Path) -> (Cluster, BusDir) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let admin = listener.local_addr().unwrap();
    let text = format!(
        "nodes = []\nbus.servers = [
        {{ name = 'a', client = 'a:1', route = 'a:2', admin = '{admin}' }},
        {{ name = 'b', client = 'b:1', route = 'b:2', admin = '127.0.0.1:1' }},
        {{ name = 'c', client = 'c:1', route = 'c:2', admin = '127.0.0.1:2' }}]"
    );
    let dir = BusDir::new(root.join("bus"));
    let remote = BusDir::new(root.join("a"));
    dir.write("user: revoked\n").unwrap();
    fs::write(dir.certificate_file(), "first").unwrap();
    Cluster::create(&MeshFile::parse("mesh.toml", &text).unwrap().bus, &dir).unwrap();
    fs::rename(dir.path().join("members/a"), remote.path()).unwrap();
    let member = read_member(&remote).unwrap().unwrap();
    tokio::spawn(AdminListener::new(listener, &remote, &member).unwrap().serve());
    let cluster = Cluster::open(&dir).unwrap().unwrap();
    cluster.sync(Duration::ZERO).await;
    (cluster, remote)
}

#[tokio::test]
async fn member_is_confirmed_once_it_reports_both_current_files() {
    let root = tempfile::tempdir().unwrap();
    let (cluster, remote) = start(root.path()).await;
    let sync =
        async || Vec::from_iter(cluster.sync(Duration::ZERO).await.iter().map(|it| it.state));
    let report = |outcome| {
        let mut report =
            ReloadReport::new(Timestamp::UNIX_EPOCH, outcome, Config.digest(&remote).unwrap());
        report.certificate = Certificate.digest(&remote).unwrap();
        remote.write_report(&report).unwrap();
    };
    for path in [cluster.dir.composed_file(), cluster.dir.certificate_file()] {
        report(Outcome::Live);
        assert_eq!(sync().await, [Confirmed, Unreachable, Unreachable]);
        fs::write(path, "second").unwrap();
        assert_eq!([sync().await[0], sync().await[0]], [Pending; 2]);
    }
    for dir in [&remote, &cluster.member_dir(&cluster.members[1])] {
        assert!(dir.read().unwrap().unwrap().ends_with(b"}\nsecond"));
        assert_eq!(fs::read(dir.certificate_file()).unwrap(), b"second");
    }
    report(Outcome::NeedsRestart);
    assert_eq!(sync().await[0], NeedsRestart);
    report(Outcome::Refused);
    assert_eq!(sync().await[0], Failed);
}

#[tokio::test]
async fn slow_writer_cannot_restore_an_earlier_file() {
    let root = tempfile::tempdir().unwrap();
    let (cluster, remote) = start(root.path()).await;
    let client = cluster.client(&cluster.members[0]);
    let stale = Config.digest(&remote).unwrap();
    // The content is the same again, as after a user has been added and revoked.
    cluster.record_change().unwrap();
    cluster.sync(Duration::ZERO).await;
    let current = remote.read().unwrap();
    let term = term::read(&cluster.dir).unwrap().unwrap();
    client.replace(Config, term, stale, b"stale".into()).await.unwrap();
    assert_eq!(remote.read().unwrap(), current);
}

#[tokio::test]
async fn member_refuses_the_term_that_a_restored_controller_has_superseded() {
    let root = tempfile::tempdir().unwrap();
    let (cluster, remote) = start(root.path()).await;
    // The old controller's clock was ahead of the new one's.
    let old = Timestamp::MAX.saturating_sub(Duration::from_secs(1));
    write_json(&term_file(&cluster.dir), &old).unwrap();
    cluster.sync(Duration::ZERO).await;

    fs::remove_file(term_file(&cluster.dir)).unwrap();
    cluster.dir.write("restored").unwrap();
    cluster.sync(Duration::ZERO).await;

    write_json(&term_file(&cluster.dir), &old).unwrap();
    cluster.dir.write("user: revoked").unwrap();
    assert_eq!(cluster.sync(Duration::ZERO).await[0].state, Superseded);
    // The member itself refuses, for example a write that was already under way.
    let client = cluster.client(&cluster.members[0]);
    client.replace(Config, old, Config.digest(&remote).unwrap(), "stale".into()).await.unwrap();
    assert!(remote.read().unwrap().unwrap().ends_with(b"restored"));
}

#[tokio::test]
async fn copy_without_the_latest_change_sends_nothing_until_it_is_restored() {
    let root = tempfile::tempdir().unwrap();
    let (cluster, remote) = start(root.path()).await;
    let has_received = async |text: &str| {
        cluster.record_change().unwrap();
        cluster.dir.write(text).unwrap();
        cluster.sync(Duration::ZERO).await;
        remote.read().unwrap().unwrap().ends_with(text.as_bytes())
    };
    // This command is interrupted before it reaches the member.
    cluster.record_change().unwrap();
    let history = cluster.dir.path().join("history");
    let copy = fs::read(&history).unwrap();
    assert!(has_received("rotated").await);

    fs::write(&history, copy).unwrap();
    assert!(!has_received("old secret").await);
    assert_eq!(cluster.status().await[0].state, MemberState::Diverged);
    fs::remove_file(term_file(&cluster.dir)).unwrap();
    assert!(has_received("old secret").await);
}
