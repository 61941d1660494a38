//! Federation between realms on real brokers.
//!
//! A case is a function of a [`fixture::Backend`], and [`test_on!`] generates one test per backend.

/// Generates a module of tests for each case.
///
/// `all:` runs the cases on the in-memory broker, NATS and RabbitMQ. Running the realms' local
/// buses on RabbitMQ needs a virtual host per realm, which is slow, so that backend runs only in
/// the full test tier.
macro_rules! test_on {
    (all: $($case:ident),+) => {
        test_on!({
            memory: Memory,
            nats: Nats,
            amqp: AmqpMemoryBus,
            full_tier_nats_memory_bus: NatsMemoryBus,
            full_tier_amqp_local_bus: Amqp
        }: $($case),+);
    };
    ($backends:tt: $($case:ident),+) => {
        test_on!(Normal, $backends: $($case),+);
    };
    ($weight:ident, $backends:tt: $($case:ident),+) => {
        $(test_on!(@module $weight $case $backends);)+
    };
    (@module $weight:ident $case:ident { $($test:ident: $backend:ident),+ }) => {
        mod $case {
            $(#[tokio::test]
            async fn $test() {
                mesh_tests::schedule::declare(mesh_tests::schedule::Weight::$weight);
                let case = super::$case(crate::federation::fixture::Backend::$backend);
                tokio::time::timeout(crate::federation::fixture::CASE_TIMEOUT, case).await.expect("timed out");
            })+
        }
    };
}

mod backbone;
mod captures;
mod crashes;
mod direct;
mod facades;
mod fixture;
mod floods;
mod guards;
mod interop;
mod migration;
mod requests;
mod routers;
mod stores;
