//! The cases for `KeyValue`. Each has the name by which the port documentation cites it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use mesh_core::store::{Change, Entry, Expected, Removed, Revision, StoreErrorKind, Written};

use crate::context::{CaseResult, Failure, ensure, ensure_eq};
use crate::state::bench::{Bench, Handle, done, key, text, word};
use crate::state::{StateCase, case};

pub(super) const CASES: &[StateCase] = &[
    case!(read_gives_what_was_written),
    case!(read_of_nothing_is_none),
    case!(read_of_what_has_expired_is_none),
    case!(read_sees_what_another_wrote),
    case!(read_stays_in_its_bucket),
    case!(write_of_what_is_absent_is_done_once),
    case!(write_over_a_revision_needs_that_very_one),
    case!(write_over_anything_replaces_it),
    case!(write_revisions_grow),
    case!(write_has_one_winner_of_many),
    case!(write_after_the_end_finds_nothing),
    case!(write_begins_the_lifetime_anew),
    case!(write_of_the_largest_value_is_done),
    case!(write_of_one_byte_more_is_too_large),
    case!(write_into_a_full_bucket_is_full, by Small),
    case!(write_to_a_store_that_is_away_is_unavailable, by TakeAway),
    case!(remove_takes_the_entry),
    case!(remove_of_another_revision_conflicts),
    case!(remove_of_nothing_is_done),
    case!(watch_tells_what_stands_there_and_then_caught),
    case!(watch_tells_each_change_of_a_key_in_order),
    case!(watch_tells_an_expiry),
    case!(watch_begun_amid_writings_misses_none),
    case!(watch_that_is_left_behind_ends_with_an_error, by Backlog),
    case!(watch_ends_with_an_error_when_the_store_goes, by TakeAway),
];

async fn read_gives_what_was_written(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let every_byte: Vec<u8> = (0..=u8::MAX).cycle().take(1000).collect();
    let long_key = "k".repeat(180);
    for (name, value) in [
        ("empty", Bytes::new()),
        ("bytes", every_byte.into()),
        ("A-Z_0=9.part", Bytes::from_static(b"{\"a\": 1}")),
        (&long_key, Bytes::from_static(b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n")),
    ] {
        let revision = handle.put(name, value.clone()).await?;
        ensure_eq!(handle.read(name).await?, Some(Entry { value, revision }), name);
    }
    Ok(())
}

async fn read_of_nothing_is_none(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    ensure_eq!(handle.text("a").await?, None, "never written");
    handle.put("a.b", "1").await?;
    ensure_eq!(handle.text("a").await?, None, "what only begins like a key");
    let removed = handle.store.remove(&key("a.b")?, None).await?;
    ensure_eq!(removed, Removed::Done, "the removal");
    ensure_eq!(handle.text("a.b").await?, None, "removed");
    Ok(())
}

async fn read_of_what_has_expired_is_none(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    handle.put("stays", "1").await?;
    handle.lasting("goes", "1", bench.short).await?;
    ensure_eq!(handle.text("goes").await?.as_deref(), Some("1"), "before its end");
    bench.until_gone(&handle, "goes").await?;
    ensure_eq!(handle.text("stays").await?.as_deref(), Some("1"), "another's end is another");
    Ok(())
}

async fn read_sees_what_another_wrote(bench: &Bench) -> CaseResult {
    let (one, other) = (bench.open().await?, bench.open().await?);
    for round in 0..20 {
        let value = round.to_string();
        one.put("a", value.clone()).await?;
        ensure_eq!(other.text("a").await?, Some(value), "what the other handle reads");
    }
    Ok(())
}

async fn read_stays_in_its_bucket(bench: &Bench) -> CaseResult {
    let (one, two) = (bench.open_bucket("one").await?, bench.open_bucket("two").await?);
    one.put("a", "of one").await?;
    ensure_eq!(two.text("a").await?, None, "the other bucket");
    two.put("a", "of two").await?;
    ensure_eq!(one.text("a").await?.as_deref(), Some("of one"), "the first bucket");
    Ok(())
}

async fn write_of_what_is_absent_is_done_once(bench: &Bench) -> CaseResult {
    let (one, other) = (bench.open().await?, bench.open().await?);
    let revision = done(one.write("a", "1", Expected::Absent).await?)?;
    for handle in [&one, &other] {
        let again = handle.write("a", "2", Expected::Absent).await?;
        ensure_eq!(again, Written::Conflict, "the second");
    }
    let found = other.read("a").await?.map(|entry| entry.revision);
    ensure_eq!(found, Some(revision), "the current entry");
    ensure_eq!(other.text("a").await?.as_deref(), Some("1"), "its value");
    Ok(())
}

async fn write_over_a_revision_needs_that_very_one(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let first = handle.put("a", "1").await?;
    let second = done(handle.write("a", "2", Expected::Revision(first)).await?)?;
    let beside = handle.put("b", "1").await?;
    for stale in [first, beside, Revision(u64::MAX), Revision(0)] {
        let written = handle.write("a", "3", Expected::Revision(stale)).await?;
        ensure_eq!(written, Written::Conflict, format!("over {stale:?}"));
    }
    ensure_eq!(handle.text("a").await?.as_deref(), Some("2"), "after conflicts");
    for (name, revision) in [("never", second), ("never", Revision(0))] {
        let written = handle.write(name, "3", Expected::Revision(revision)).await?;
        ensure_eq!(written, Written::Conflict, format!("{name} over {revision:?}"));
    }
    ensure_eq!(handle.store.remove(&key("a")?, Some(second)).await?, Removed::Done, "removal");
    let written = handle.write("a", "3", Expected::Revision(second)).await?;
    ensure_eq!(written, Written::Conflict, "over what was removed");
    ensure_eq!(handle.text("a").await?, None, "after all");
    Ok(())
}

async fn write_over_anything_replaces_it(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    for value in ["1", "22", ""] {
        let revision = done(handle.write("a", value, Expected::Any).await?)?;
        let entry = handle.read("a").await?;
        ensure_eq!(entry.as_ref().map(|entry| entry.revision), Some(revision), "revision");
        ensure_eq!(handle.text("a").await?.as_deref(), Some(value), "value");
    }
    Ok(())
}

async fn write_revisions_grow(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let mut last = Revision(0);
    let mut grows = |revision: Revision| {
        ensure!(revision > last, "{revision:?} came after {last:?}");
        last = revision;
        Ok::<_, Failure>(())
    };
    grows(handle.put("a", "1").await?)?;
    grows(handle.put("b", "1").await?)?;
    grows(handle.put("a", "2").await?)?;
    ensure_eq!(handle.store.remove(&key("a")?, None).await?, Removed::Done, "removal");
    ensure_eq!(handle.store.remove(&key("b")?, None).await?, Removed::Done, "removal");
    grows(done(handle.write("a", "3", Expected::Absent).await?)?)?;
    grows(handle.lasting("a", "4", bench.short).await?)?;
    bench.until_gone(&handle, "a").await?;
    grows(handle.put("a", "5").await?)
}

async fn write_has_one_winner_of_many(bench: &Bench) -> CaseResult {
    const WRITERS: usize = 6;
    const ROUNDS: usize = 10;
    let mut handles = Vec::new();
    for _ in 0..WRITERS {
        handles.push(bench.open().await?);
    }
    let counter = &handles[0];
    let zero = counter.put("count", "0").await?;
    ensure!(zero > Revision(0), "a write returned revision 0");
    // Each writer has its own thread.
    let wins = try_join_all(handles.iter().cloned().map(|handle| async move {
        let writing = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(compete(&handle, ROUNDS))
        };
        tokio::task::spawn_blocking(writing).await?
    }))
    .await?;
    for round in 0..ROUNDS {
        let winners = wins.iter().filter(|won| won.contains(&round)).count();
        ensure_eq!(winners, 1, format!("winners of round {round}"));
    }
    let counted = counter.text("count").await?;
    ensure_eq!(counted, Some((WRITERS * ROUNDS).to_string()), "the final counter");
    Ok(())
}

/// In each round, tries to create a key and increments a counter. Returns the rounds that it won.
async fn compete(handle: &Handle, rounds: usize) -> Result<Vec<usize>, Failure> {
    let mut won = Vec::new();
    for round in 0..rounds {
        let written = handle.write(&format!("round.{round}"), "", Expected::Absent).await?;
        if written != Written::Conflict {
            won.push(round);
        }
        loop {
            let Some(entry) = handle.read("count").await? else {
                return Err(Failure::new("the counter is gone"));
            };
            let count: usize = String::from_utf8_lossy(&entry.value).parse()?;
            let next = (count + 1).to_string();
            let expected = Expected::Revision(entry.revision);
            if handle.write("count", next, expected).await? != Written::Conflict {
                break;
            }
        }
    }
    Ok(won)
}

async fn write_after_the_end_finds_nothing(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    for name in ["a", "b"] {
        handle.lasting(name, "1", bench.short).await?;
    }
    let old = handle.read("b").await?.map(|entry| entry.revision);
    let absent =
        || async { Ok(handle.write("a", "2", Expected::Absent).await? != Written::Conflict) };
    bench.until("a can be written as absent", absent).await?;
    bench.until_gone(&handle, "b").await?;
    if let Some(old) = old {
        let written = handle.write("b", "2", Expected::Revision(old)).await?;
        ensure_eq!(written, Written::Conflict, "over what has expired");
    }
    ensure_eq!(handle.text("a").await?.as_deref(), Some("2"), "the new entry");
    Ok(())
}

async fn write_begins_the_lifetime_anew(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    handle.lasting("longer", "1", bench.short).await?;
    handle.lasting("longer", "2", bench.long()).await?;
    handle.lasting("shorter", "1", bench.long()).await?;
    handle.lasting("shorter", "2", bench.short).await?;
    // `shorter` was written last, so the original deadline of `longer` has passed once it expires.
    bench.until_gone(&handle, "shorter").await?;
    ensure_eq!(handle.text("longer").await?.as_deref(), Some("2"), "after its first end");
    Ok(())
}

async fn write_of_the_largest_value_is_done(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let value = vec![0xff; handle.store.max_value()];
    let long_key = "k".repeat(180);
    handle.put(&long_key, value.clone()).await?;
    let found = handle.read(&long_key).await?;
    ensure!(found.is_some_and(|entry| entry.value == value), "another value is read");
    Ok(())
}

async fn write_of_one_byte_more_is_too_large(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let revision = handle.put("a", "1").await?;
    for bytes in [handle.store.max_value() + 1, handle.store.max_value() * 2] {
        let error = match handle.try_write("a", vec![0; bytes], Expected::Any).await {
            Err(error) => error,
            Ok(written) => return Err(Failure::new(format!("{bytes} bytes: {written:?}"))),
        };
        ensure_eq!(error.kind(), StoreErrorKind::TooLarge, format!("{bytes} bytes: {error}"));
        ensure!(!error.may_retry(), "the error is retryable");
    }
    let found = handle.read("a").await?.map(|entry| entry.revision);
    ensure_eq!(found, Some(revision), "the current entry");
    Ok(())
}

async fn write_into_a_full_bucket_is_full(bench: &Bench) -> CaseResult {
    let handle = bench.open_small().await?;
    let value = vec![b'x'; 256];
    let mut written = 0;
    let error = loop {
        match handle.try_write(&format!("k{written}"), value.clone(), Expected::Absent).await {
            Ok(made) => done(made)?,
            Err(error) => break error,
        };
        written += 1;
        ensure!(written < 1000, "a small bucket has taken 1000 entries");
    };
    ensure_eq!(error.kind(), StoreErrorKind::Full, format!("{error}"));
    ensure!(error.may_retry(), "the error is not retryable");
    ensure!(written >= 2, "only {written} entries fit");
    for number in 0..written {
        let found = handle.read(&format!("k{number}")).await?;
        ensure!(found.is_some(), "k{number} was evicted");
    }
    handle.put("k0", vec![b'y'; 256]).await?;
    let removed = handle.store.remove(&key("k1")?, None).await?;
    ensure_eq!(removed, Removed::Done, "a removal");
    ensure_eq!(handle.store.remove(&key("absent")?, None).await?, Removed::Done, "of nothing");
    let room = || async {
        match handle.try_write("new", value.clone(), Expected::Absent).await {
            Ok(made) => done(made).map(|_| true),
            Err(error) if error.kind() == StoreErrorKind::Full => Ok(false),
            Err(error) => Err(error.into()),
        }
    };
    bench.until("a removal makes room", room).await
}

async fn write_to_a_store_that_is_away_is_unavailable(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    handle.put("a", "1").await?;
    bench.bed.take_away().await;
    let name = key("a")?;
    let errors = [
        ("write", handle.try_write("a", "2", Expected::Any).await.err()),
        ("read", handle.store.read(&name).await.err()),
        ("remove", handle.store.remove(&name, None).await.err()),
        ("watch", handle.store.watch().await.err()),
    ];
    for (call, error) in errors {
        let Some(error) = error else {
            return Err(Failure::new(format!("{call} succeeded on an unavailable store")));
        };
        ensure_eq!(error.kind(), StoreErrorKind::Unavailable, format!("{call}: {error}"));
        ensure!(error.may_retry(), "the error of {call} is not retryable");
    }
    Ok(())
}

async fn remove_takes_the_entry(bench: &Bench) -> CaseResult {
    let (one, other) = (bench.open().await?, bench.open().await?);
    let name = key("a")?;
    for by_revision in [true, false] {
        let revision = done(one.write("a", "1", Expected::Absent).await?)?;
        let only = by_revision.then_some(revision);
        ensure_eq!(other.store.remove(&name, only).await?, Removed::Done, "the removal");
        ensure_eq!(one.text("a").await?, None, "what is read then");
    }
    done(one.write("a", "2", Expected::Absent).await?)?;
    Ok(())
}

async fn remove_of_another_revision_conflicts(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let name = key("a")?;
    let first = handle.put("a", "1").await?;
    handle.put("a", "2").await?;
    let beside = handle.put("b", "1").await?;
    for stale in [first, beside, Revision(0), Revision(u64::MAX)] {
        let removed = handle.store.remove(&name, Some(stale)).await?;
        ensure_eq!(removed, Removed::Conflict, format!("of {stale:?}"));
    }
    ensure_eq!(handle.text("a").await?.as_deref(), Some("2"), "the current entry");
    Ok(())
}

async fn remove_of_nothing_is_done(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let revision = handle.lasting("expired", "1", bench.short).await?;
    let removed = handle.put("removed", "1").await?;
    ensure_eq!(handle.store.remove(&key("removed")?, None).await?, Removed::Done, "the first");
    bench.until_gone(&handle, "expired").await?;
    for (name, revision) in
        [("expired", revision), ("removed", removed), ("never", revision), ("never", Revision(0))]
    {
        for only in [Some(revision), None] {
            let removed = handle.store.remove(&key(name)?, only).await?;
            ensure_eq!(removed, Removed::Done, format!("{name}, {only:?}"));
        }
        done(handle.write(name, "2", Expected::Absent).await?)?;
        ensure_eq!(handle.store.remove(&key(name)?, None).await?, Removed::Done, "of the new one");
    }
    Ok(())
}

async fn watch_tells_what_stands_there_and_then_caught(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let mut empty = bench.watch(&handle).await?;
    ensure_eq!(empty.change().await?, Change::Caught, "an empty bucket");
    let mut expected = BTreeSet::new();
    for number in 0..40 {
        let (name, value) = (format!("k.{number}"), format!("v{number}"));
        handle.put(&name, "old").await?;
        handle.put(&name, value.clone()).await?;
        expected.insert(format!("{name}={value}"));
    }
    handle.put("removed", "1").await?;
    let _ = handle.store.remove(&key("removed")?, None).await?;
    bench.open_bucket("two").await?.put("of-two", "1").await?;
    let mut watch = bench.watch(&bench.open().await?).await?;
    let present = watch.present().await?;
    ensure_eq!(present.len(), expected.len(), "number of initial entries");
    ensure_eq!(present.iter().map(word).collect::<BTreeSet<_>>(), expected, "initial entries");
    for change in &present {
        let Change::Written(key, entry) = change else { continue };
        let found = handle.read(key.as_str()).await?;
        ensure_eq!(found.as_ref(), Some(entry), "the watched entry");
    }
    Ok(())
}

async fn watch_tells_each_change_of_a_key_in_order(bench: &Bench) -> CaseResult {
    let (one, other) = (bench.open().await?, bench.open().await?);
    let mut watches = [bench.watch(&one).await?, bench.watch(&other).await?];
    for watch in &mut watches {
        ensure_eq!(watch.present().await?, [], "in an empty bucket");
    }
    let mut revisions = Vec::new();
    for value in ["1", "2", ""] {
        revisions.push(one.put("a", value).await?);
    }
    let _ = other.store.remove(&key("a")?, None).await?;
    revisions.push(other.put("a", "4").await?);
    for watch in &mut watches {
        let (mut words, mut told) = (Vec::new(), Vec::new());
        for _ in 0..5 {
            let change = watch.change().await?;
            words.push(word(&change));
            if let Change::Written(_, entry) = change {
                told.push(entry.revision);
            }
        }
        ensure_eq!(words, ["a=1", "a=2", "a=", "-a", "a=4"], "the changes");
        ensure_eq!(told, revisions, "their revisions");
    }
    Ok(())
}

async fn watch_tells_an_expiry(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let mut watch = bench.watch(&handle).await?;
    watch.present().await?;
    handle.put("stays", "1").await?;
    handle.lasting("goes", "1", bench.short).await?;
    ensure_eq!(word(&watch.change().await?), "stays=1", "the first change");
    ensure_eq!(word(&watch.change().await?), "goes=1", "the second change");
    let time = async {
        loop {
            bench.bed.pass(bench.short / 8).await;
        }
    };
    tokio::select! {
        change = watch.change() => ensure_eq!(word(&change?), "-goes", "the third change"),
        () = time => {}
    }
    ensure_eq!(handle.text("goes").await?, None, "what is read then");
    Ok(())
}

async fn watch_begun_amid_writings_misses_none(bench: &Bench) -> CaseResult {
    const ROUNDS: usize = 12;
    const KEYS: usize = 12;
    let (writer, reader) = (bench.open().await?, bench.open().await?);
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
        let mut seen = BTreeMap::<String, (Revision, String)>::new();
        let mut watch = bench.watch(&reader).await?;
        let (mut caught, mut ended) = (false, false);
        while !(caught && ended) {
            match watch.change().await? {
                Change::Caught => {
                    ensure!(!caught, "`Caught` arrived twice");
                    caught = true;
                }
                Change::Removed(key) => {
                    seen.remove(key.as_str());
                }
                Change::Written(key, entry) => {
                    let name = key.as_str().to_owned();
                    ended |= name == "end";
                    let (new, value) = (entry.revision, text(&entry.value));
                    if let Some((old, _)) = seen.insert(name.clone(), (new, value)) {
                        ensure!(old <= new, "{name}: {new:?} came after {old:?}");
                    }
                }
            }
        }
        Ok(seen)
    };
    let (written, seen) = tokio::join!(writing, watching);
    let (_, seen) = (written?, seen?);
    for name in (0..KEYS).flat_map(|number| [format!("k{number}"), format!("once.{number}")]) {
        let told = seen.get(&name).map(|(_, value)| value.clone());
        ensure_eq!(told, reader.text(&name).await?, format!("{name}, watched and read"));
    }
    Ok(())
}

async fn watch_that_is_left_behind_ends_with_an_error(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    let mut watch = bench.watch(&handle).await?;
    watch.present().await?;
    for number in 0..bench.bed.backlog() + 8 {
        handle.put("a", number.to_string()).await?;
    }
    let error = watch.error().await?;
    ensure_eq!(error.kind(), StoreErrorKind::Unavailable, format!("{error}"));
    ensure!(watch.next().await?.is_none(), "something comes after the error");
    let mut anew = bench.watch(&handle).await?;
    let present = anew.present().await?;
    ensure_eq!(present.len(), 1, "initial entries of a new watch");
    Ok(())
}

async fn watch_ends_with_an_error_when_the_store_goes(bench: &Bench) -> CaseResult {
    let handle = bench.open().await?;
    handle.put("a", "1").await?;
    let mut watch = bench.watch(&handle).await?;
    watch.present().await?;
    bench.bed.take_away().await;
    let error = watch.error().await?;
    ensure_eq!(error.kind(), StoreErrorKind::Unavailable, format!("{error}"));
    ensure!(watch.next().await?.is_none(), "something comes after the error");
    Ok(())
}
