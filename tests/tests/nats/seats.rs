//! Seat ownership.

use mesh_core::name::SeatName;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_tests::servers::nats::{Layout, MeshServer};
use mesh_transport_nats::{Endpoint, NatsOptions, NatsSeats, ReleaseOutcome, TakeOutcome};

async fn server() -> MeshServer {
    let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
    let mail = ModuleManifest::parse("mail.toml", mail).unwrap();
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), [mail]).unwrap();
    MeshServer::launch(Layout::split(&mesh).unwrap()).await.unwrap()
}

async fn seats(server: &MeshServer, user: &str) -> NatsSeats {
    let endpoint = Endpoint::from_credential(&server.credential(user).unwrap()).unwrap();
    NatsSeats::connect(endpoint, NatsOptions::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_claims_produce_one_durable_holder() {
    let server = server().await;
    let seat = SeatName::broker();
    let one = seats(&server, "controller").await;
    let other = seats(&server, "controller").await;
    assert_eq!(one.holder(&seat).await.unwrap(), None);
    let (first, second) = tokio::join!(one.take(&seat, "one", 1), other.take(&seat, "other", 1));
    let holder = match (first.unwrap(), second.unwrap()) {
        (TakeOutcome::Acquired, TakeOutcome::AlreadyHeld(name)) if name == "one" => name,
        (TakeOutcome::AlreadyHeld(name), TakeOutcome::Acquired) if name == "other" => name,
        unexpected => panic!("{unexpected:?}"),
    };
    assert_eq!(one.holder(&seat).await.unwrap(), Some(holder.clone()));
    // The seat keeps its holder across a server restart.
    server.server().restart().await.unwrap();
    let reconnected = seats(&server, "controller").await;
    assert_eq!(
        reconnected.take(&seat, "third", 1).await.unwrap(),
        TakeOutcome::AlreadyHeld(holder)
    );
    // Seats are independent.
    let store: SeatName = "mesh-store".parse().unwrap();
    assert_eq!(reconnected.take(&store, "third", 1).await.unwrap(), TakeOutcome::Acquired);
    let long = "x".repeat(5000);
    assert!(reconnected.take(&"long".parse().unwrap(), &long, 1).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn module_cannot_take_or_read_a_seat() {
    let server = server().await;
    let seat = SeatName::broker();
    let mail = seats(&server, "mail.n1").await;
    assert!(mail.take(&seat, "mail", 1).await.is_err());
    assert!(mail.holder(&seat).await.is_err());
    let controller = seats(&server, "controller").await;
    assert_eq!(controller.holder(&seat).await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_seat_can_be_taken_again() {
    let server = server().await;
    let seat = SeatName::broker();
    let controller = seats(&server, "controller").await;
    let is_ours = |name: &str| name == "ours";
    assert_eq!(controller.release(&seat, is_ours).await.unwrap(), ReleaseOutcome::NotHeld);
    assert_eq!(controller.take(&seat, "theirs", 1).await.unwrap(), TakeOutcome::Acquired);
    let result = controller.release(&seat, is_ours).await.unwrap();
    assert_eq!(result, ReleaseOutcome::HeldByOther("theirs".to_owned()));
    assert_eq!(controller.holder(&seat).await.unwrap(), Some("theirs".to_owned()));
    // A module cannot release a seat.
    let mail = seats(&server, "mail.n1").await;
    assert!(mail.release(&seat, |_| true).await.is_err());
    assert_eq!(
        controller.release(&seat, |name| name == "theirs").await.unwrap(),
        ReleaseOutcome::Released
    );
    assert_eq!(controller.holder(&seat).await.unwrap(), None);
    assert_eq!(controller.take(&seat, "ours", 1).await.unwrap(), TakeOutcome::Acquired);
}
