//! The cases for `KeyValue`. Each has the name by which the port documentation cites it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use mesh_core::store::{
    Change, Entry, Precondition, RemoveOutcome, Revision, StoreErrorKind, WriteOutcome,
};

use crate::adapter::context::{CaseResult, Failure, ensure, ensure_eq};
use crate::adapter::kv::fixture::{
    Bucket, StoreFixture, describe_change, expect_written, key, text,
};
use crate::adapter::kv::{StoreCase, case};

pub(super) const CASES: &[StoreCase] = &[
    case!(read_returns_written_value),
    case!(read_returns_none_if_absent),
    case!(read_returns_none_if_expired),
    case!(read_sees_write_from_other_handle),
    case!(read_is_scoped_to_bucket),
    case!(write_if_absent_succeeds_once),
    case!(write_if_revision_requires_exact_match),
    case!(write_without_precondition_replaces_entry),
    case!(write_increases_revision),
    case!(write_has_one_winner_under_contention),
    case!(write_treats_expired_entry_as_absent),
    case!(write_resets_lifetime),
    case!(write_at_limit_succeeds),
    case!(write_over_limit_is_too_large),
    case!(write_to_full_bucket_fails, by SmallBucket),
    case!(write_during_outage_is_unavailable, by Outage),
    case!(remove_deletes_entry),
    case!(remove_with_wrong_revision_conflicts),
    case!(remove_succeeds_if_absent),
    case!(watch_yields_snapshot_then_caught_up),
    case!(watch_yields_changes_in_order),
    case!(watch_reports_expiry),
    case!(watch_misses_no_concurrent_write),
    case!(watch_fails_when_lagging, by WatchCapacity),
    case!(watch_fails_on_outage, by Outage),
];

async fn read_returns_written_value(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let every_byte: Vec<u8> = (0..=u8::MAX).cycle().take(1000).collect();
    let long_key = "k".repeat(180);
    for (name, value) in [
        ("empty", Bytes::new()),
        ("bytes", every_byte.into()),
        ("A-Z_0=9.part", Bytes::from_static(b"{\"a\": 1}")),
        (&long_key, Bytes::from_static(b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n")),
    ] {
        let revision = bucket.put(name, value.clone()).await?;
        ensure_eq!(bucket.read(name).await?, Some(Entry { value, revision }), name);
    }
    Ok(())
}

async fn read_returns_none_if_absent(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    ensure_eq!(bucket.text("a").await?, None, "a key that was never written");
    bucket.put("a.b", "1").await?;
    ensure_eq!(bucket.text("a").await?, None, "a prefix of an existing key");
    let removed = bucket.store.remove(&key("a.b")?, None).await?;
    ensure_eq!(removed, RemoveOutcome::Done, "the removal");
    ensure_eq!(bucket.text("a.b").await?, None, "a removed key");
    Ok(())
}

async fn read_returns_none_if_expired(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    bucket.put("long-lived", "1").await?;
    bucket.put_with_ttl("short-lived", "1", fixture.short_ttl).await?;
    ensure_eq!(
        bucket.text("short-lived").await?.as_deref(),
        Some("1"),
        "the entry before its expiry"
    );
    fixture.wait_for_expiry(&bucket, "short-lived").await?;
    ensure_eq!(
        bucket.text("long-lived").await?.as_deref(),
        Some("1"),
        "the entry with the longer TTL"
    );
    Ok(())
}

async fn read_sees_write_from_other_handle(fixture: &StoreFixture) -> CaseResult {
    let first_handle = fixture.open().await?;
    let second_handle = fixture.open().await?;
    for round in 0..20 {
        let value = round.to_string();
        first_handle.put("a", value.clone()).await?;
        ensure_eq!(
            second_handle.text("a").await?,
            Some(value),
            "the value read through the other handle"
        );
    }
    Ok(())
}

async fn read_is_scoped_to_bucket(fixture: &StoreFixture) -> CaseResult {
    let first_bucket = fixture.open_bucket("one").await?;
    let second_bucket = fixture.open_bucket("two").await?;
    first_bucket.put("a", "in one").await?;
    ensure_eq!(second_bucket.text("a").await?, None, "the other bucket");
    second_bucket.put("a", "in two").await?;
    ensure_eq!(first_bucket.text("a").await?.as_deref(), Some("in one"), "the first bucket");
    Ok(())
}

async fn write_if_absent_succeeds_once(fixture: &StoreFixture) -> CaseResult {
    let first_handle = fixture.open().await?;
    let second_handle = fixture.open().await?;
    let revision = expect_written(first_handle.write("a", "1", Precondition::Absent).await?)?;
    for bucket in [&first_handle, &second_handle] {
        let again = bucket.write("a", "2", Precondition::Absent).await?;
        ensure_eq!(again, WriteOutcome::Conflict, "the second create");
    }
    let found = second_handle.read("a").await?.map(|entry| entry.revision);
    ensure_eq!(found, Some(revision), "the current entry");
    ensure_eq!(second_handle.text("a").await?.as_deref(), Some("1"), "the current value");
    Ok(())
}

async fn write_if_revision_requires_exact_match(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let first = bucket.put("a", "1").await?;
    let second = expect_written(bucket.write("a", "2", Precondition::Revision(first)).await?)?;
    let other_key = bucket.put("b", "1").await?;
    for stale in [first, other_key, Revision(u64::MAX), Revision(0)] {
        let written = bucket.write("a", "3", Precondition::Revision(stale)).await?;
        ensure_eq!(written, WriteOutcome::Conflict, format!("write with stale {stale:?}"));
    }
    ensure_eq!(bucket.text("a").await?.as_deref(), Some("2"), "the value after conflicting writes");
    for (name, revision) in [("never", second), ("never", Revision(0))] {
        let written = bucket.write(name, "3", Precondition::Revision(revision)).await?;
        ensure_eq!(written, WriteOutcome::Conflict, format!("write to {name} with {revision:?}"));
    }
    ensure_eq!(
        bucket.store.remove(&key("a")?, Some(second)).await?,
        RemoveOutcome::Done,
        "removal"
    );
    let written = bucket.write("a", "3", Precondition::Revision(second)).await?;
    ensure_eq!(written, WriteOutcome::Conflict, "write with the revision of a removed entry");
    ensure_eq!(bucket.text("a").await?, None, "the removed key");
    Ok(())
}

async fn write_without_precondition_replaces_entry(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    for value in ["1", "22", ""] {
        let revision = expect_written(bucket.write("a", value, Precondition::Any).await?)?;
        let entry = bucket.read("a").await?;
        ensure_eq!(entry.as_ref().map(|entry| entry.revision), Some(revision), "revision");
        ensure_eq!(bucket.text("a").await?.as_deref(), Some(value), "value");
    }
    Ok(())
}

async fn write_increases_revision(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let mut last = Revision(0);
    let mut ensure_increasing = |revision: Revision| {
        ensure!(revision > last, "revision did not increase: {last:?}, then {revision:?}");
        last = revision;
        Ok::<_, Failure>(())
    };
    ensure_increasing(bucket.put("a", "1").await?)?;
    ensure_increasing(bucket.put("b", "1").await?)?;
    ensure_increasing(bucket.put("a", "2").await?)?;
    ensure_eq!(bucket.store.remove(&key("a")?, None).await?, RemoveOutcome::Done, "removal");
    ensure_eq!(bucket.store.remove(&key("b")?, None).await?, RemoveOutcome::Done, "removal");
    ensure_increasing(expect_written(bucket.write("a", "3", Precondition::Absent).await?)?)?;
    ensure_increasing(bucket.put_with_ttl("a", "4", fixture.short_ttl).await?)?;
    fixture.wait_for_expiry(&bucket, "a").await?;
    ensure_increasing(bucket.put("a", "5").await?)
}

async fn write_has_one_winner_under_contention(fixture: &StoreFixture) -> CaseResult {
    const WRITERS: usize = 6;
    const ROUNDS: usize = 10;
    let mut handles = Vec::new();
    for _ in 0..WRITERS {
        handles.push(fixture.open().await?);
    }
    let counter = &handles[0];
    let zero = counter.put("count", "0").await?;
    ensure!(zero > Revision(0), "a write returned revision 0");
    // Each writer has its own thread.
    let wins = try_join_all(handles.iter().cloned().map(|bucket| async move {
        let writing = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(compete(&bucket, ROUNDS))
        };
        tokio::task::spawn_blocking(writing).await?
    }))
    .await?;
    for round in 0..ROUNDS {
        let winners = wins.iter().filter(|won| won.contains(&round)).count();
        ensure_eq!(winners, 1, format!("winners of round {round}"));
    }
    let final_count = counter.text("count").await?;
    ensure_eq!(final_count, Some((WRITERS * ROUNDS).to_string()), "the final counter");
    Ok(())
}

/// In each round, tries to create a key and increments a counter. Returns the rounds that it won.
async fn compete(bucket: &Bucket, rounds: usize) -> Result<Vec<usize>, Failure> {
    let mut won = Vec::new();
    for round in 0..rounds {
        let written = bucket.write(&format!("round.{round}"), "", Precondition::Absent).await?;
        if written != WriteOutcome::Conflict {
            won.push(round);
        }
        loop {
            let Some(entry) = bucket.read("count").await? else {
                return Err(Failure::new("the counter is missing"));
            };
            let count: usize = String::from_utf8_lossy(&entry.value).parse()?;
            let next = (count + 1).to_string();
            let expected = Precondition::Revision(entry.revision);
            if bucket.write("count", next, expected).await? != WriteOutcome::Conflict {
                break;
            }
        }
    }
    Ok(won)
}

async fn write_treats_expired_entry_as_absent(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    for name in ["a", "b"] {
        bucket.put_with_ttl(name, "1", fixture.short_ttl).await?;
    }
    let old = bucket.read("b").await?.map(|entry| entry.revision);
    let absent = || async {
        Ok(bucket.write("a", "2", Precondition::Absent).await? != WriteOutcome::Conflict)
    };
    fixture.wait_until("creating a after its expiry", absent).await?;
    fixture.wait_for_expiry(&bucket, "b").await?;
    if let Some(old) = old {
        let written = bucket.write("b", "2", Precondition::Revision(old)).await?;
        ensure_eq!(written, WriteOutcome::Conflict, "write with the revision of an expired entry");
    }
    ensure_eq!(bucket.text("a").await?.as_deref(), Some("2"), "the new entry");
    Ok(())
}

async fn write_resets_lifetime(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    bucket.put_with_ttl("longer", "1", fixture.short_ttl).await?;
    bucket.put_with_ttl("longer", "2", fixture.long_ttl()).await?;
    bucket.put_with_ttl("shorter", "1", fixture.long_ttl()).await?;
    bucket.put_with_ttl("shorter", "2", fixture.short_ttl).await?;
    // `shorter` got the short TTL after `longer` did. Once `shorter` has expired, the original
    // deadline of `longer` has therefore passed too.
    fixture.wait_for_expiry(&bucket, "shorter").await?;
    ensure_eq!(
        bucket.text("longer").await?.as_deref(),
        Some("2"),
        "the entry after its original TTL"
    );
    Ok(())
}

async fn write_at_limit_succeeds(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let value = vec![0xff; bucket.store.max_value_bytes()];
    let long_key = "k".repeat(180);
    bucket.put(&long_key, value.clone()).await?;
    let found = bucket.read(&long_key).await?;
    ensure!(
        found.is_some_and(|entry| entry.value == value),
        "the value read differs from the value written"
    );
    Ok(())
}

async fn write_over_limit_is_too_large(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let revision = bucket.put("a", "1").await?;
    for bytes in [bucket.store.max_value_bytes() + 1, bucket.store.max_value_bytes() * 2] {
        let error = match bucket.try_write("a", vec![0; bytes], Precondition::Any).await {
            Err(error) => error,
            Ok(written) => return Err(Failure::new(format!("{bytes} bytes: {written:?}"))),
        };
        ensure_eq!(error.kind(), StoreErrorKind::TooLarge, format!("{bytes} bytes: {error}"));
        ensure!(!error.is_retryable(), "the error is retryable");
    }
    let found = bucket.read("a").await?.map(|entry| entry.revision);
    ensure_eq!(found, Some(revision), "the current entry");
    Ok(())
}

async fn write_to_full_bucket_fails(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open_small().await?;
    let value = vec![b'x'; 256];
    let mut written = 0;
    let error = loop {
        match bucket.try_write(&format!("k{written}"), value.clone(), Precondition::Absent).await {
            Ok(result) => expect_written(result)?,
            Err(error) => break error,
        };
        written += 1;
        ensure!(written < 1000, "a small bucket accepted 1000 entries");
    };
    ensure_eq!(error.kind(), StoreErrorKind::Full, format!("{error}"));
    ensure!(error.is_retryable(), "the error is not retryable");
    ensure!(written >= 2, "only {written} entries fit");
    for number in 0..written {
        let found = bucket.read(&format!("k{number}")).await?;
        ensure!(found.is_some(), "k{number} was evicted");
    }
    bucket.put("k0", vec![b'y'; 256]).await?;
    let removed = bucket.store.remove(&key("k1")?, None).await?;
    ensure_eq!(removed, RemoveOutcome::Done, "a removal");
    ensure_eq!(
        bucket.store.remove(&key("absent")?, None).await?,
        RemoveOutcome::Done,
        "removal of a missing key"
    );
    let has_capacity = || async {
        match bucket.try_write("new", value.clone(), Precondition::Absent).await {
            Ok(result) => expect_written(result).map(|_| true),
            Err(error) if error.kind() == StoreErrorKind::Full => Ok(false),
            Err(error) => Err(error.into()),
        }
    };
    fixture.wait_until("a write after freeing capacity", has_capacity).await
}

async fn write_during_outage_is_unavailable(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    bucket.put("a", "1").await?;
    fixture.server.make_unavailable().await;
    let name = key("a")?;
    let errors = [
        ("write", bucket.try_write("a", "2", Precondition::Any).await.err()),
        ("read", bucket.store.read(&name).await.err()),
        ("remove", bucket.store.remove(&name, None).await.err()),
        ("watch", bucket.store.watch().await.err()),
    ];
    for (call, error) in errors {
        let Some(error) = error else {
            return Err(Failure::new(format!("{call} succeeded on an unavailable store")));
        };
        ensure_eq!(error.kind(), StoreErrorKind::Unavailable, format!("{call}: {error}"));
        ensure!(error.is_retryable(), "the error of {call} is not retryable");
    }
    Ok(())
}

async fn remove_deletes_entry(fixture: &StoreFixture) -> CaseResult {
    let first_handle = fixture.open().await?;
    let second_handle = fixture.open().await?;
    let name = key("a")?;
    for by_revision in [true, false] {
        let revision = expect_written(first_handle.write("a", "1", Precondition::Absent).await?)?;
        let expected_revision = by_revision.then_some(revision);
        ensure_eq!(
            second_handle.store.remove(&name, expected_revision).await?,
            RemoveOutcome::Done,
            "the removal"
        );
        ensure_eq!(first_handle.text("a").await?, None, "the removed key");
    }
    expect_written(first_handle.write("a", "2", Precondition::Absent).await?)?;
    Ok(())
}

async fn remove_with_wrong_revision_conflicts(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let name = key("a")?;
    let first = bucket.put("a", "1").await?;
    bucket.put("a", "2").await?;
    let other_key = bucket.put("b", "1").await?;
    for stale in [first, other_key, Revision(0), Revision(u64::MAX)] {
        let removed = bucket.store.remove(&name, Some(stale)).await?;
        ensure_eq!(removed, RemoveOutcome::Conflict, format!("removal with stale {stale:?}"));
    }
    ensure_eq!(bucket.text("a").await?.as_deref(), Some("2"), "the current entry");
    Ok(())
}

async fn remove_succeeds_if_absent(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let revision = bucket.put_with_ttl("expired", "1", fixture.short_ttl).await?;
    let removed = bucket.put("removed", "1").await?;
    ensure_eq!(
        bucket.store.remove(&key("removed")?, None).await?,
        RemoveOutcome::Done,
        "the first removal"
    );
    fixture.wait_for_expiry(&bucket, "expired").await?;
    for (name, revision) in
        [("expired", revision), ("removed", removed), ("never", revision), ("never", Revision(0))]
    {
        for expected_revision in [Some(revision), None] {
            let removed = bucket.store.remove(&key(name)?, expected_revision).await?;
            ensure_eq!(removed, RemoveOutcome::Done, format!("{name}, {expected_revision:?}"));
        }
        expect_written(bucket.write(name, "2", Precondition::Absent).await?)?;
        ensure_eq!(
            bucket.store.remove(&key(name)?, None).await?,
            RemoveOutcome::Done,
            "removal of the new entry"
        );
    }
    Ok(())
}

async fn watch_yields_snapshot_then_caught_up(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let mut empty = fixture.watch(&bucket).await?;
    ensure_eq!(empty.change().await?, Change::CaughtUp, "an empty bucket");
    let mut expected = BTreeSet::new();
    for number in 0..40 {
        let name = format!("k.{number}");
        let value = format!("v{number}");
        bucket.put(&name, "old").await?;
        bucket.put(&name, value.clone()).await?;
        expected.insert(format!("{name}={value}"));
    }
    bucket.put("removed", "1").await?;
    let _ = bucket.store.remove(&key("removed")?, None).await?;
    fixture.open_bucket("two").await?.put("other-bucket", "1").await?;
    let mut watch = fixture.watch(&fixture.open().await?).await?;
    let initial = watch.initial_entries().await?;
    ensure_eq!(initial.len(), expected.len(), "number of initial entries");
    ensure_eq!(
        initial.iter().map(describe_change).collect::<BTreeSet<_>>(),
        expected,
        "initial entries"
    );
    for change in &initial {
        let Change::Written(key, entry) = change else { continue };
        let found = bucket.read(key.as_str()).await?;
        ensure_eq!(found.as_ref(), Some(entry), "the watched entry");
    }
    Ok(())
}

async fn watch_yields_changes_in_order(fixture: &StoreFixture) -> CaseResult {
    let first_handle = fixture.open().await?;
    let second_handle = fixture.open().await?;
    let mut watches = [fixture.watch(&first_handle).await?, fixture.watch(&second_handle).await?];
    for watch in &mut watches {
        ensure_eq!(watch.initial_entries().await?, [], "initial entries of an empty bucket");
    }
    let mut revisions = Vec::new();
    for value in ["1", "2", ""] {
        revisions.push(first_handle.put("a", value).await?);
    }
    let _ = second_handle.store.remove(&key("a")?, None).await?;
    revisions.push(second_handle.put("a", "4").await?);
    for watch in &mut watches {
        let mut descriptions = Vec::new();
        let mut watched = Vec::new();
        for _ in 0..5 {
            let change = watch.change().await?;
            descriptions.push(describe_change(&change));
            if let Change::Written(_, entry) = change {
                watched.push(entry.revision);
            }
        }
        ensure_eq!(descriptions, ["a=1", "a=2", "a=", "-a", "a=4"], "the changes");
        ensure_eq!(watched, revisions, "the revisions");
    }
    Ok(())
}

async fn watch_reports_expiry(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    // A store may keep a marker of this removal, whose expiry is not a change.
    bucket.put("removed", "1").await?;
    let _ = bucket.store.remove(&key("removed")?, None).await?;
    let mut watch = fixture.watch(&bucket).await?;
    watch.initial_entries().await?;
    bucket.put("long-lived", "1").await?;
    bucket.put_with_ttl("short-lived", "1", fixture.short_ttl).await?;
    ensure_eq!(describe_change(&watch.change().await?), "long-lived=1", "the first change");
    ensure_eq!(describe_change(&watch.change().await?), "short-lived=1", "the second change");
    let advancing = async {
        loop {
            fixture.server.advance_time(fixture.short_ttl / 8).await;
        }
    };
    tokio::select! {
        change = watch.change() => ensure_eq!(describe_change(&change?), "-short-lived", "the third change"),
        () = advancing => {}
    }
    ensure_eq!(bucket.text("short-lived").await?, None, "the expired key");
    Ok(())
}

async fn watch_misses_no_concurrent_write(fixture: &StoreFixture) -> CaseResult {
    const ROUNDS: usize = 12;
    const KEYS: usize = 12;
    let writer = fixture.open().await?;
    let reader = fixture.open().await?;
    let writing = async {
        for round in 0..ROUNDS {
            for number in 0..KEYS {
                let name = format!("k{number}");
                if (round + number) % 3 == 0 {
                    let _ = writer.store.remove(&key(&name)?, None).await?;
                } else {
                    writer.put(&name, round.to_string()).await?;
                }
                if number == round {
                    // A key that is written only once reveals a missed change.
                    writer.put(&format!("once.{round}"), "").await?;
                }
            }
        }
        writer.put("end", "").await
    };
    let watching = async {
        let mut entries = BTreeMap::<String, (Revision, String)>::new();
        let mut watch = fixture.watch(&reader).await?;
        let mut caught_up = false;
        let mut ended = false;
        while !(caught_up && ended) {
            match watch.change().await? {
                Change::CaughtUp => {
                    ensure!(!caught_up, "the end of the initial entries was reported twice");
                    caught_up = true;
                }
                Change::Removed(key) => {
                    entries.remove(key.as_str());
                }
                Change::Written(key, entry) => {
                    let name = key.as_str().to_owned();
                    ended |= name == "end";
                    let new = entry.revision;
                    let value = text(&entry.value);
                    if let Some((old, _)) = entries.insert(name.clone(), (new, value)) {
                        ensure!(old <= new, "{name}: revision {new:?} arrived after {old:?}");
                    }
                }
            }
        }
        Ok(entries)
    };
    let (written, entries) = tokio::join!(writing, watching);
    let (_, entries) = (written?, entries?);
    for name in (0..KEYS).flat_map(|number| [format!("k{number}"), format!("once.{number}")]) {
        let watched_value = entries.get(&name).map(|(_, value)| value.clone());
        ensure_eq!(watched_value, reader.text(&name).await?, format!("watched value of {name}"));
    }
    Ok(())
}

async fn watch_fails_when_lagging(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    let mut watch = fixture.watch(&bucket).await?;
    watch.initial_entries().await?;
    for number in 0..fixture.server.watch_capacity() + 8 {
        bucket.put("a", number.to_string()).await?;
    }
    let error = watch.error().await?;
    ensure_eq!(error.kind(), StoreErrorKind::Unavailable, format!("{error}"));
    ensure!(watch.next().await?.is_none(), "the watch continued after its error");
    let mut new_watch = fixture.watch(&bucket).await?;
    let initial = new_watch.initial_entries().await?;
    ensure_eq!(initial.len(), 1, "initial entries of a new watch");
    Ok(())
}

async fn watch_fails_on_outage(fixture: &StoreFixture) -> CaseResult {
    let bucket = fixture.open().await?;
    bucket.put("a", "1").await?;
    let mut watch = fixture.watch(&bucket).await?;
    watch.initial_entries().await?;
    fixture.server.make_unavailable().await;
    let error = watch.error().await?;
    ensure_eq!(error.kind(), StoreErrorKind::Unavailable, format!("{error}"));
    ensure!(watch.next().await?.is_none(), "the watch continued after its error");
    Ok(())
}
