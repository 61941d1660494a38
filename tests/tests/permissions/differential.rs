//! Checks that nats-server, `perm::can` and the memory broker agree on generated meshes in every
//! mode.

use super::brokers::{MemoryBroker, NatsBroker};
use super::compare::{ComparisonReport, compare};
use super::meshes::{
    MeshGenerator, Mode, ONE_ACCOUNT_RESPONSES, ONE_ACCOUNT_SCOPED, SPLIT_RESPONSES, SPLIT_SCOPED,
    checks,
};
use super::replies::compare_replies;

const CHECKS_PER_MESH: usize = 1000;

async fn check_mode(mode: Mode) {
    let target = checks();
    let mut generator = MeshGenerator::new(mode);
    let mut nats: Option<NatsBroker> = None;
    let mut total = ComparisonReport::default();
    let mut meshes = 0;
    let mut users = 0;
    while total.checks < target {
        let mesh = generator.generate();
        let nats = match &mut nats {
            Some(nats) => {
                nats.reload(&mesh.composition).await;
                nats
            }
            none => none.insert(NatsBroker::launch(&mesh.composition).await),
        };
        let mut memory = MemoryBroker::start(&mesh.composition).await;
        if let Some(revoked) = &mesh.revoked {
            let error = nats.log_in(revoked).await.unwrap_err();
            assert!(error.contains("Authorization Violation"), "{revoked}: {error}");
            assert!(memory.mesh.log_in(revoked).is_err(), "{revoked}");
        }
        let count = CHECKS_PER_MESH.min(target - total.checks);
        let mut report = compare(nats, &mut memory, &mesh, generator.rng(), count).await;
        report.merge(compare_replies(nats, &mut memory, &mesh).await);
        assert_eq!(report.differences, [""; 0], "mode {}, mesh:\n{}", mode.name, mesh.files);
        meshes += 1;
        users += mesh.composition.users().len();
        total.merge(report);
    }
    let ComparisonReport { checks, allowed, reserved_reply, .. } = total;
    println!(
        "{}: {checks} checks on {meshes} meshes with {users} users, 0 differences; \
 {allowed} allowed, {reserved_reply} denied for a reserved reply subject",
        mode.name
    );
    // The comparison is only meaningful with a mix of allowed and denied operations.
    assert!(allowed * 10 > checks && allowed * 10 < checks * 9, "{allowed} of {checks}");
    assert!(reserved_reply > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_scoped() {
    check_mode(SPLIT_SCOPED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_split_allow_responses() {
    check_mode(SPLIT_RESPONSES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_one_account_scoped() {
    check_mode(ONE_ACCOUNT_SCOPED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_one_account_allow_responses() {
    check_mode(ONE_ACCOUNT_RESPONSES).await;
}
