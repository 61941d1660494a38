//! What another realm asks about leases and sessions, and what it tells of a lease.

use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, MxPath, Plane, Profile, Topic};
use mesh_core::name::RealmName;
use mesh_federation::lease::{Lease, LeaseAsk, LeaseId};
use mesh_federation::session::{Session, SessionRefusal};
use mesh_federation::{Call, Remote};
use serde_json::{Value, json};

use self::lease::{bad_request, codes};
use self::notice::{EndReason, Notice, NoticeKind, notice_path};
use self::source::{BadSource, check_source};

#[path = "../../../crates/federation/src/lease/request.rs"]
#[allow(dead_code, reason = "a facade also answers")]
mod lease;
#[path = "../../../crates/federation/src/lease/notice.rs"]
#[allow(dead_code, reason = "a facade makes them of its leases")]
mod notice;
#[path = "../../../crates/federation/src/session/request.rs"]
#[allow(dead_code, reason = "a facade also answers")]
mod session;
#[path = "../../../crates/federation/src/lease/source.rs"]
mod source;

/// Stands for the federation's, which no other crate can match in full.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("refused")]
#[allow(dead_code, reason = "no table is asked")]
enum LeaseRefusal {
    RealmFull,
    Full,
    SourcesFull,
    NotFound,
    Collision,
}

/// A notice of each kind, as a facade writes it.
pub fn notices(source: &MxPath<'static>, sink: &MxPath<'static>) -> [RawJson<'static>; 2] {
    let id = format!("{:032x}", 7).parse().expect("an id");
    let kinds = [NoticeKind::Ended(EndReason::Expired), NoticeKind::Missed(3)];
    kinds.map(|kind| Notice { id, source: source.clone(), sink: sink.clone(), kind }.body())
}

/// One body, given to each reader.
pub(super) fn body(bytes: &[u8]) {
    let Ok(body) = RawJson::from_slice(bytes, usize::MAX) else { return };
    let remote = Remote::new("shop.example".parse().expect("a realm"), Profile::MxEnv1);
    subscription(&body, &remote);
    if let Ok((id, span)) = lease::named(&body) {
        assert!(span.is_none_or(|span| !span.is_zero()));
        let again = json!({ "id": id.to_string(), "leaseMs": span.map(|span| span.as_millis()) });
        assert_eq!(lease::named(&raw(&again)), Ok((id, span)));
    }
    if let Some(notice) = Notice::read(&body) {
        assert_eq!(Notice::read(&notice.body()), Some(notice));
    }
    lookup(body, remote);
}

/// Whatever it says, it is about an open event, which goes to who asks, where notices can go too.
fn subscription(body: &RawJson<'_>, remote: &Remote) {
    let realm: RealmName = "acme.example".parse().expect("a realm");
    assert!(lease::subscription(&remote.realm, remote, body).is_err(), "a lease of its own events");
    let ask = match lease::subscription(&realm, remote, body) {
        Ok(ask) => ask,
        Err(fault) => {
            assert!([codes::BAD_SOURCE, EdgeCode::BadRequest.as_str()].contains(&&*fault.code));
            return;
        }
    };
    assert_eq!((&ask.sink_realm, ask.profile), (&remote.realm, remote.profile));
    assert_eq!([ask.source.plane(), ask.sink_path.plane()], [Plane::Emits; 2]);
    let parts = || ask.source.mounts().chain(ask.source.component().split('.'));
    assert!(!parts().any(|part| part.starts_with('_')), "{ask:?}");
    let notices = notice_path(&ask.sink_path).expect("a path for notices");
    assert_eq!(notices.component(), ask.sink_path.component());
    assert!(notices.mounts().eq(ask.sink_path.mounts()));
    let again = json!({
        "sourceTopic": Topic::internal(&realm, &ask.source).expect("a topic").to_string(),
        "sinkPath": ask.sink_path.as_str(),
        "leaseMs": ask.lease.map(|span| span.as_millis()),
    });
    assert_eq!(lease::subscription(&realm, remote, &raw(&again)), Ok(ask));
}

/// Only inside the realm does a body say whose sessions are meant.
fn lookup(body: RawJson<'_>, mut remote: Remote) {
    let path = MxPath::new("sessions.accepts.lookup").expect("a path");
    let mut call = Call::new(path, body.into_owned());
    let asked = session::looked_up(&call).ok();
    assert!(session::present(&call).is_err());
    call.remote = Some(remote.clone());
    assert!(session::looked_up(&call).is_err() && session::present(&call).is_err());
    remote.principal_key = Some("ada".to_owned());
    call.remote = Some(remote.clone());
    assert_eq!(session::present(&call), Ok((&remote, "ada")));
    match session::looked_up(&call) {
        Ok(whose) => assert!(whose == "ada" && asked.is_none_or(|asked| asked == whose)),
        Err(_) => assert_ne!(asked.as_deref(), Some("ada")),
    }
}

fn raw(value: &Value) -> RawJson<'static> {
    RawJson::from_serialize(value).expect("JSON")
}
