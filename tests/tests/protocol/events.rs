//! Round trips of events in both encodings: with the metadata in headers, and in structured mode,
//! where it is in the body.

use bytes::Bytes;
use mesh_core::event::{Event, EventId};
use mesh_core::json::RawJson;
use mesh_core::message::{HeaderName, HeaderValue};
use mesh_core::time::Timestamp;
use mesh_testkit::strategies::*;
use proptest::prelude::*;

use crate::protocol::cases;

fn decode(headers: &[(std::borrow::Cow<'static, str>, String)], body: Bytes) -> Event {
    let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
    Event::decode(pairs, body).unwrap()
}

proptest! {
    #![proptest_config(cases(1_500))]

    #[test]
    fn events_round_trip(event in event()) {
        let decoded = decode(&event.headers(), event.data().as_bytes().clone());
        prop_assert_eq!(decoded, event);
    }

    #[test]
    fn structured_events_round_trip(event in event()) {
        let (headers, body) = event.structured();
        let decoded = decode(&headers, body);
        prop_assert_eq!(decoded.headers(), event.headers());
        prop_assert_eq!(decoded.data().raw(), event.data().raw());
        prop_assert_eq!(decoded.extra(), event.extra());
    }

    #[test]
    fn every_event_header_is_sendable(event in event()) {
        for (name, value) in event.headers() {
            prop_assert!(HeaderName::new(name.clone()).is_ok(), "{}", name);
            prop_assert!(HeaderValue::new(value.clone()).is_ok(), "{}: {:?}", name, value);
        }
    }

    #[test]
    fn ids_and_timestamps_round_trip(id in event_id(), time in timestamp()) {
        prop_assert_eq!(EventId::new(id.as_str()).unwrap(), id);
        prop_assert_eq!(time.to_string().parse::<Timestamp>().unwrap(), time);
    }

    #[test]
    fn json_values_preserve_their_text(value in raw_json()) {
        prop_assert_eq!(&RawJson::new(value.as_str()).unwrap(), &value);
        let raw = serde_json::from_str::<Box<serde_json::value::RawValue>>(value.as_str());
        let raw = raw.unwrap();
        prop_assert_eq!(raw.get(), value.as_str());
    }
}
