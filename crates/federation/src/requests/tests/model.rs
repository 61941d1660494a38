//! Compares [`PendingRequests`] with a reference model over random sequences of operations.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const REALMS: &[&str] = &["a", "b", "c"];
const IDS: &[&str] = &["1", "2", "3", "4", "5", "6"];
const LIMITS: RequestLimits = RequestLimits { per_realm: 2, total: 4 };

#[derive(Debug, Clone)]
enum Step {
    Register { id: &'static str, to: &'static str, profile: Profile },
    Cancel { id: &'static str },
    Reply { id: &'static str, from: Option<&'static str> },
}

fn step() -> impl Strategy<Value = Step> {
    let profile = select(&[Profile::MxEnv1, Profile::Matrix3][..]);
    prop_oneof![
        3 => (select(IDS), select(REALMS), profile)
            .prop_map(|(id, to, profile)| Step::Register { id, to, profile }),
        1 => select(IDS).prop_map(|id| Step::Cancel { id }),
        3 => (select(IDS), prop::option::of(select(REALMS)))
            .prop_map(|(id, from)| Step::Reply { id, from }),
    ]
}

fn check_against_model(steps: &[Step]) {
    let table = PendingRequests::new(LIMITS);
    let mut pending = BTreeMap::<&str, (&str, Profile, ReplyFuture)>::new();
    for step in steps {
        match *step {
            Step::Register { id, to, profile } => {
                let in_realm = pending.values().filter(|(called, ..)| *called == to).count();
                let expected = if pending.contains_key(id) {
                    Some(RegisterError::Duplicate)
                } else if in_realm >= LIMITS.per_realm {
                    Some(RegisterError::RealmFull { limit: LIMITS.per_realm })
                } else if pending.len() >= LIMITS.total {
                    Some(RegisterError::Full { limit: LIMITS.total })
                } else {
                    None
                };
                let result = table.register(&realm(to), id, profile);
                assert_eq!(result.as_ref().err(), expected.as_ref());
                pending.extend(result.map(|reply| (id, (to, profile, reply))));
            }
            Step::Cancel { id } => drop(pending.remove(id)),
            Step::Reply { id, from } => {
                let expected = match (pending.get(id), from) {
                    (None, _) => ReplyMatch::Unknown,
                    (Some((to, ..)), Some(from)) if *to == from => ReplyMatch::Matched,
                    (Some((_, Profile::Matrix3, _)), None) => ReplyMatch::Matched,
                    _ => ReplyMatch::WrongRealm,
                };
                let from = from.map_or(String::new(), |from| format!(r#""fromRealm":"{from}","#));
                let text = format!(r#"{{"correlationId":"{id}",{from}"ok":true,"body":{id}}}"#);
                let message = decode(text.as_bytes(), usize::MAX).unwrap();
                assert_eq!(table.complete(&message.as_reply().unwrap()), expected);
                if expected == ReplyMatch::Matched {
                    let (.., reply) = pending.remove(id).unwrap();
                    assert_eq!(reply.now_or_never(), Some(Ok(Ok(json(id)))));
                }
            }
        }
        assert_eq!(table.counts().pending, pending.len());
        assert!(pending.values_mut().all(|(.., reply)| reply.now_or_never().is_none()));
    }
    drop(pending);
    assert_eq!(
        (table.counts().pending, table.0.limiter.permits(), table.0.limiter.realms()),
        (0, 0, 0)
    );
}

proptest! {
    #[test]
    fn table_matches_reference_model(steps in prop::collection::vec(step(), 1..80)) {
        check_against_model(&steps);
    }
}
