//! Seat ownership.

use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_core::name::SeatName;
use mesh_tests::servers::nats::{Layout, MeshServer};
use mesh_transport_nats::{NatsOptions, NatsSeats, Released, Taken, Target};

async fn server() -> MeshServer {
    let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
    let mail = ModuleManifest::parse("mail.toml", mail).unwrap();
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), [mail]).unwrap();
    MeshServer::launch(Layout::split(&mesh).unwrap()).await.unwrap()
}

async fn seats(server: &MeshServer, user: &str) -> NatsSeats {
    let target = Target::of(&server.credential(user).unwrap()).unwrap();
    NatsSeats::connect(target, NatsOptions::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_claims_produce_one_durable_holder() {
    let server = server().await;
    let seat = SeatName::broker();
    let (one, other) = (seats(&server, "controller").await, seats(&server, "controller").await);
    assert_eq!(one.holder(&seat).await.unwrap(), None);
    let (first, second) = tokio::join!(one.take(&seat, "one"), other.take(&seat, "other"));
    let holder = match (first.unwrap(), second.unwrap()) {
        (Taken::Now, Taken::Before(by)) if by == "one" => by,
        (Taken::Before(by), Taken::Now) if by == "other" => by,
        unexpected => panic!("{unexpected:?}"),
    };
    assert_eq!(one.holder(&seat).await.unwrap(), Some(holder.clone()));
    // The holder survives a restart.
    server.server().restart().await.unwrap();
    let again = seats(&server, "controller").await;
    assert_eq!(again.take(&seat, "a third").await.unwrap(), Taken::Before(holder));
    // Seats are independent.
    let store: SeatName = "mesh-store".parse().unwrap();
    assert_eq!(again.take(&store, "a third").await.unwrap(), Taken::Now);
    let long = "x".repeat(5000);
    assert!(again.take(&"long".parse().unwrap(), &long).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn module_cannot_take_or_read_a_seat() {
    let server = server().await;
    let seat = SeatName::broker();
    let mail = seats(&server, "mail.n1").await;
    assert!(mail.take(&seat, "mail").await.is_err());
    assert!(mail.holder(&seat).await.is_err());
    let controller = seats(&server, "controller").await;
    assert_eq!(controller.holder(&seat).await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_seat_can_be_taken_again() {
    let server = server().await;
    let (seat, controller) = (SeatName::broker(), seats(&server, "controller").await);
    let ours = |by: &str| by == "ours";
    assert_eq!(controller.release(&seat, ours).await.unwrap(), Released::Nobody);
    assert_eq!(controller.take(&seat, "theirs").await.unwrap(), Taken::Now);
    let result = controller.release(&seat, ours).await.unwrap();
    assert_eq!(result, Released::Others("theirs".to_owned()));
    assert_eq!(controller.holder(&seat).await.unwrap(), Some("theirs".to_owned()));
    // A module cannot release a seat.
    let mail = seats(&server, "mail.n1").await;
    assert!(mail.release(&seat, |_| true).await.is_err());
    assert_eq!(controller.release(&seat, |by| by == "theirs").await.unwrap(), Released::Now);
    assert_eq!(controller.holder(&seat).await.unwrap(), None);
    assert_eq!(controller.take(&seat, "ours").await.unwrap(), Taken::Now);
}
