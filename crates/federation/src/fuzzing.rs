//! Fuzz checks for the bodies of lease and session messages. Each panics on a violation.
#![allow(clippy::expect_used, reason = "a check reports a violation by panicking")]

use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, MxPath, Plane, Profile, Topic};
use mesh_core::name::RealmName;
use serde_json::json;

use crate::lease::request::{parse_refresh, parse_subscribe};
use crate::lease::{Notice, codes, notice_path};
use crate::session::facade::{calling_tab, parse_lookup};
use crate::{Call, Remote};

/// Passes `bytes` to the parser of every lease command, lease notice and session command.
pub fn request_body(bytes: &[u8]) {
    let Ok(body) = RawJson::from_slice(bytes, usize::MAX) else { return };
    let remote = Remote::new("shop.example".parse().expect("a valid realm"), Profile::MxEnv1);
    check_subscribe(&body, &remote);
    if let Ok((id, duration)) = parse_refresh(&body) {
        assert!(duration.is_none_or(|duration| !duration.is_zero()));
        let encoded = json!({ "id": id.to_string(), "leaseMs": duration.map(|d| d.as_millis()) });
        let encoded = RawJson::from_serialize(&encoded).expect("valid JSON");
        assert_eq!(parse_refresh(&encoded), Ok((id, duration)));
    }
    if let Some(notice) = Notice::parse(&body) {
        assert_eq!(Notice::parse(&notice.to_json()), Some(notice));
    }
    check_lookup(body, remote);
}

/// A lease forwards only public events, only to the caller, and to a sink that can receive notices.
fn check_subscribe(body: &RawJson<'_>, remote: &Remote) {
    let realm: RealmName = "acme.example".parse().expect("a valid realm");
    assert!(parse_subscribe(&remote.realm, remote, body).is_err(), "a realm leased its own events");
    let expected_codes = [codes::BAD_SOURCE, EdgeCode::BadRequest.as_str()];
    let request = match parse_subscribe(&realm, remote, body) {
        Ok(request) => request,
        Err(error) => return assert!(expected_codes.contains(&&*error.code), "{error:?}"),
    };
    let source = &request.source;
    let sink = &request.sink_path;
    assert_eq!((&request.sink_realm, request.profile), (&remote.realm, remote.profile));
    assert_eq!([source.plane(), sink.plane()], [Plane::Emits; 2]);
    let mut segments = source.mount_segments().chain(source.component_path().split('.'));
    assert!(!segments.any(|segment| segment.starts_with('_')), "{source}");
    let notices = notice_path(sink).expect("every sink has a notice path");
    assert!(
        notices.component_path() == sink.component_path()
            && notices.mount_segments().eq(sink.mount_segments())
    );
    let encoded = json!({
        "sourceTopic": Topic::internal(&realm, source).expect("a valid topic").to_string(),
        "sinkPath": sink.as_str(),
        "leaseMs": request.duration.map(|duration| duration.as_millis()),
    });
    let encoded = RawJson::from_serialize(&encoded).expect("valid JSON");
    assert_eq!(parse_subscribe(&realm, remote, &encoded).as_ref(), Ok(&request));
}

/// Checks that a remote caller can look up only its own principal's sessions, whereas a local
/// caller can look up any.
fn check_lookup(body: RawJson<'_>, mut remote: Remote) {
    let path = MxPath::new("sessions.accepts.lookup").expect("a valid path");
    let mut call = Call::new(path, body.into_owned());
    let requested = parse_lookup(&call).ok();
    assert!(calling_tab(&call).is_err());
    call.remote = Some(remote.clone());
    assert!(parse_lookup(&call).is_err() && calling_tab(&call).is_err());
    remote.principal_key = Some("ada".to_owned());
    call.remote = Some(remote.clone());
    assert_eq!(calling_tab(&call), Ok((&remote, "ada")));
    match parse_lookup(&call) {
        Ok(key) => assert!(key == "ada" && requested.is_none_or(|requested| requested == key)),
        Err(_) => assert_ne!(requested.as_deref(), Some("ada")),
    }
}
