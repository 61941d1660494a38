//! Those faults that matter, on a real nats-server and a real RabbitMQ.

use mesh_tests::harness::amqp;
use mesh_tests::harness::nats;

use crate::scenes;

/// Plays scenes on both.
macro_rules! played {
    ($($scene:ident,)*) => {
        mod on_nats {
            use super::{nats::Nats, scenes};
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $scene() {
                    scenes::$scene(&Nats::OneAccount).await;
                }
            )*
        }
        mod on_amqp {
            use super::{amqp::Amqp, scenes};
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $scene() {
                    scenes::$scene(&Amqp).await;
                }
            )*
        }
    };
}

played! {
    dropped_publish,
    append_lost_before,
    append_lost_after,
    duplicated_publish_and_append,
    delayed_arrivals,
    partition,
    lost_verdict,
    lost_request_and_answer,
    crash_before_the_verdict,
}
