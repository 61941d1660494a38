//! Credentials of modules and of the controller are given anew and taken away while the bus runs.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use mesh_control::adoption::Survey;
use mesh_control::folder::BusFolder;
use mesh_control::supervisor::Monitor;
use mesh_core::port::{Connection, ErrorKind, TransportError};
use mesh_transport_nats::{NatsOptions, Source, connect};

use super::operator_live::{PATIENCE, good, raised};
use super::{Folder, program, text};

/// As a program connects that keeps its credential in a file.
async fn connected(folder: &Folder, file: &str) -> Result<Connection, TransportError> {
    connect(Source::file(folder.0.join(file)), NatsOptions::default()).await
}

async fn denied(folder: &Folder, file: &str) {
    let refused = connected(folder, file).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Denied, "{file}: {refused}");
}

/// Who is connected, by the numbers that the server gives.
async fn connections(folder: &Folder) -> BTreeSet<u64> {
    let report = BusFolder::at(folder.0.join("bus")).report().unwrap().unwrap();
    let survey = Survey::of(&Monitor::at(report.monitor.unwrap())).await.unwrap();
    survey.connections.into_keys().collect()
}

/// Waits until it is connected again, which it sees to itself.
async fn back(connection: &Connection) {
    let deadline = Instant::now() + PATIENCE;
    while connection.transport().flush(PATIENCE).await.is_err() {
        assert!(Instant::now() < deadline, "it does not come back");
    }
}

const PLACES: &str = "--store store --bus bus";

#[tokio::test(flavor = "multi_thread")]
async fn who_is_given_another_credential_is_disconnected_and_comes_back_with_it() {
    for (name, bus) in [("rotate-bcrypt", ""), ("rotate-nkey", "secrets = 'nkey'")] {
        let (_running, folder) = raised(name, bus);
        let none = connections(&folder).await;
        let mail = connected(&folder, "given/n1.mail.json").await.unwrap();
        let first = connections(&folder).await;
        let host = connected(&folder, "given/host.n1.json").await.unwrap();
        let both = connections(&folder).await;
        let mails: Vec<u64> = first.difference(&none).copied().collect();
        let hosts: Vec<u64> = both.difference(&first).copied().collect();
        assert!(!mails.is_empty() && !hosts.is_empty());
        fs::copy(folder.0.join("given/n1.mail.json"), folder.0.join("old.json")).unwrap();

        let rotated = format!(
            "--json credential rotate mail.n1 --mesh mesh.toml {PLACES} --credentials given"
        );
        let rotated = good(&folder, &rotated);
        assert_eq!(rotated["reached"], "live");
        assert_eq!(rotated["users"][0]["file"], "given/n1.mail.json");
        // At once: it was told when it counted.
        denied(&folder, "old.json").await;
        connected(&folder, "given/n1.mail.json").await.unwrap();
        // Its connection was ended, and it made another by itself.
        back(&mail).await;
        host.transport().flush(PATIENCE).await.unwrap();
        let now = connections(&folder).await;
        assert!(!mails.iter().any(|cid| now.contains(cid)), "{mails:?} in {now:?}");
        // Nobody else has noticed.
        assert!(hosts.iter().all(|cid| now.contains(cid)), "{hosts:?} in {now:?}");
        mail.transport().close(PATIENCE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_revoked_stays_out_whatever_is_composed_until_it_is_given_back() {
    let (_running, folder) = raised("revoke-module", "");
    let mail = connected(&folder, "given/n1.mail.json").await.unwrap();
    let host = connected(&folder, "given/host.n1.json").await.unwrap();
    let mut states = mail.transport().states();
    // Whatever stands in the mesh's files by now.
    let manifest = fs::read_to_string(folder.0.join("mail.toml")).unwrap();
    folder.write("mail.toml", "name = ");
    let revoked = good(&folder, &format!("--json credential revoke mail.n1 {PLACES}"));
    assert_eq!(
        (&revoked["reached"], &revoked["users"][0]["changed"]),
        (&"live".into(), &true.into())
    );
    let lost = async { while states.next().await.unwrap().is_connected() {} };
    tokio::time::timeout(PATIENCE, lost).await.expect("its connection goes on");
    denied(&folder, "given/n1.mail.json").await;

    folder.write("mail.toml", manifest);
    let composed = good(
        &folder,
        "--json perm compose --mesh mesh.toml --store store --out bus --credentials given",
    );
    // What was taken out is just what composing leaves out.
    assert_eq!((&composed["reached"], &composed["changed"]), (&"live".into(), &false.into()));
    assert_eq!(composed["handed"].as_array().unwrap().len(), 0);
    denied(&folder, "given/n1.mail.json").await;

    let restored =
        good(&folder, &format!("--json credential restore mail.n1 --mesh mesh.toml {PLACES}"));
    assert_eq!(restored["reached"], "live");
    connected(&folder, "given/n1.mail.json").await.unwrap();
    // The connection that was ended comes back by itself.
    back(&mail).await;
    host.transport().flush(PATIENCE).await.unwrap();
}

/// A file that waits for a restart would keep who is revoked in for as long.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_revoked_is_out_also_while_the_composed_file_is_not_in_force() {
    let (_running, folder) = raised("revoke-restart", "");
    let whole = fs::read_to_string(folder.0.join("mesh.toml")).unwrap();
    folder.write("mesh.toml", format!("{whole}store_dir = 'elsewhere'\n"));
    let compose = "perm compose --mesh mesh.toml --store store --out bus";
    let ran = program().current_dir(&folder.0).args(compose.split(' ')).output().unwrap();
    let told = text(&ran.stderr);
    assert!(ran.status.code() == Some(2) && told.contains("needs-restart"), "{told}");
    connected(&folder, "given/n1.mail.json").await.unwrap();
    let revoked = good(&folder, &format!("--json credential revoke mail.n1 {PLACES}"));
    assert_eq!((&revoked["reached"], &revoked["gave_way"]), (&"live".into(), &true.into()));
    denied(&folder, "given/n1.mail.json").await;
    connected(&folder, "given/host.n1.json").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_removed_from_the_mesh_file_and_added_again_is_not_let_in_with_the_old_credential()
{
    let (_running, folder) = raised("left-live", "");
    let places = format!("--mesh mesh.toml {PLACES}");
    good(&folder, &format!("--json operator issue ada --plain --out ada.json {places}"));
    connected(&folder, "ada.json").await.unwrap();
    let compose = "--json perm compose --mesh mesh.toml --store store --out bus";
    let whole = fs::read_to_string(folder.0.join("mesh.toml")).unwrap();
    folder.write("mesh.toml", whole.replace("{ name = 'ada', tools = [] }, ", ""));
    assert_eq!(good(&folder, compose)["gone"][0], "person.ada");
    denied(&folder, "ada.json").await;
    folder.write("mesh.toml", whole);
    assert_eq!(good(&folder, compose)["reached"], "live");
    denied(&folder, "ada.json").await;
    good(&folder, &format!("--json operator issue ada --plain --out new.json {places}"));
    connected(&folder, "new.json").await.unwrap();
    denied(&folder, "ada.json").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_controller_is_given_another_credential_while_it_is_connected() {
    let (_running, folder) = raised("rotate-controller", "");
    let controller = connected(&folder, "given/controller.json").await.unwrap();
    fs::copy(folder.0.join("given/controller.json"), folder.0.join("old.json")).unwrap();
    let rotate = format!(
        "--json credential rotate controller controller-edge --mesh mesh.toml {PLACES} --credentials given"
    );
    assert_eq!(good(&folder, &rotate)["users"].as_array().unwrap().len(), 2);
    denied(&folder, "old.json").await;
    connected(&folder, "given/controller-edge.json").await.unwrap();
    back(&controller).await;
}

/// Of one user a server knows one password: in a file with two it takes neither. So there is no time in which both
/// the credential before and the next would do.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_takes_no_two_passwords_of_one_user() {
    let (_running, folder) = raised("two-passwords", "");
    let file = folder.0.join("bus/nats-server.conf");
    let composed = fs::read_to_string(&file).unwrap();
    let line = composed.lines().find(|line| line.contains("user: \"mail.n1\"")).unwrap();
    let host = composed.lines().find(|line| line.contains("user: \"host.n1\"")).unwrap();
    let hash = |line: &str| line.split('"').nth(3).unwrap().to_owned();
    let second = line.replace(&hash(line), &hash(host));
    fs::write(folder.0.join("two.conf"), composed.replace(line, &format!("{line}\n{second}")))
        .unwrap();
    let server = mesh_tests::servers::nats::find_program().unwrap();
    let check = |file: &str| {
        let mut check = std::process::Command::new(&server);
        check
            .current_dir(folder.0.join("bus"))
            .args(["-t", "-c"])
            .arg(folder.0.join(file))
            .output()
            .unwrap()
    };
    assert!(check("bus/nats-server.conf").status.success());
    let told = check("two.conf");
    let words = String::from_utf8_lossy(&[told.stdout, told.stderr].concat()).into_owned();
    assert!(!told.status.success() && words.contains("Duplicate user \"mail.n1\""), "{words}");
}
