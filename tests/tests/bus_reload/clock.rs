//! A wall clock that jumps under the supervisor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_control::folder::Outcome;
use mesh_core::port::Clock as _;
use mesh_transport_util::SystemClock;

use crate::bed::Site;
use crate::people::{layout, with};
use crate::stepped::Stepped;

const DAY_MS: i64 = 86_400_000;

#[tokio::test]
async fn a_wall_clock_that_jumps_delays_no_change_and_lets_none_come_faster() {
    let clock = Stepped::of(Arc::new(SystemClock::new()));
    let (base, site) = (layout(), Site::new());
    site.write(&base);
    let interval = Duration::from_secs(1);
    let settings = site.settings(interval);
    let started = site.start_by(base.clone(), settings, Arc::new(clock.clone())).await;
    let mut bed = started.map_err(|(_, error)| error).unwrap();
    let began = Instant::now();
    for (number, days) in [-1, 3650, -3650, 0].into_iter().enumerate() {
        clock.step(days * DAY_MS);
        let before = clock.now();
        for burst in 0..5 {
            bed.write(with(&base, &format!("p{number}-{burst}")));
        }
        let last = bed.write(with(&base, &format!("p{number}")));
        bed.admitted(&format!("p{number}")).await;
        // The report says what the clock says, and counts whatever the one before it said.
        let report = bed.judged(last).await;
        assert_eq!(report.outcome, Outcome::Live);
        assert!(report.at >= before && report.at <= clock.now(), "{days} days: {report:?}");
    }
    let most = began.elapsed().as_secs() + 2;
    assert!(bed.reloads() as u64 <= most, "{} reloads, at most {most}", bed.reloads());
    assert!(!bed.end().await.killed);
}
