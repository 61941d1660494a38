//! Recovery from a write-ahead log that only partly reached the disk.

use super::*;

#[tokio::test]
async fn truncated_wal_recovers_prefix_of_writes() {
    const EVENTS: usize = 40;
    let fixture = Fixture::new();
    let store = fixture.open().await;
    for number in 0..EVENTS {
        handle(&store, number).await;
    }
    let wal_path = fixture.dir.path().join("store-wal");
    let db = read_file(&fixture.path());
    let wal = read_file(&wal_path);
    let mut max_recovered = 0;
    for cut in (0..=40).map(|part| wal.len() * part / 40) {
        for torn in [false, true] {
            // Simulate a power failure: the tail of the log is either missing or garbage.
            let mut damaged = wal[..cut].to_vec();
            if torn {
                damaged.resize(wal.len(), 0x5a);
            }
            let copy = Fixture::new();
            std::fs::write(copy.path(), &db).unwrap();
            std::fs::write(copy.dir.path().join("store-wal"), damaged).unwrap();
            let store = copy.open().await;
            let mut recovered = 0;
            while recovered < EVENTS && status(&store, recovered).await == PROCESSED {
                recovered += 1;
            }
            for later in recovered + 1..EVENTS {
                assert_eq!(status(&store, later).await, unknown(), "cut at {cut}: {later}");
            }
            max_recovered = max_recovered.max(recovered);
        }
    }
    assert_eq!(max_recovered, EVENTS);
}
