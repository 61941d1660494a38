use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use parking_lot::Mutex;

use super::*;
use crate::Freshness;

/// A key source that replaces its cached keys with the published ones on refresh.
#[derive(Debug)]
struct RotatingSource {
    cached: Mutex<Keys>,
    published: Mutex<Option<Keys>>,
    refreshes: AtomicUsize,
}

#[async_trait]
impl KeySource for RotatingSource {
    async fn keys(&self, _: &RealmName, freshness: Freshness) -> Result<Arc<Keys>, KeySourceError> {
        if freshness == Freshness::Refresh {
            self.refreshes.fetch_add(1, Ordering::SeqCst);
            let published = self.published.lock().clone().ok_or(KeySourceError::Unknown)?;
            *self.cached.lock() = published;
        }
        Ok(Arc::new(self.cached.lock().clone()))
    }
}

fn rotating(cached: &[&TestKey], published: Option<&[&TestKey]>) -> Arc<RotatingSource> {
    Arc::new(RotatingSource {
        cached: Mutex::new(jwks(cached)),
        published: Mutex::new(published.map(jwks)),
        refreshes: AtomicUsize::new(0),
    })
}

#[tokio::test]
async fn new_key_triggers_one_refresh() {
    let source = rotating(&[&EDDSA], Some(&[&EDDSA, &ES256]));
    let guard = MxSec::new(realm("acme.com"), Arc::clone(&source));
    for key in [&*EDDSA, &*ES256, &*ES256, &*EDDSA] {
        assert_eq!(guard.authenticate(&signed(key), NOW).await, Ok(()));
    }
    assert_eq!(source.refreshes.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn removed_key_is_rejected() {
    let source = rotating(&[&EDDSA], Some(&[&ES256]));
    let guard = MxSec::new(realm("acme.com"), Arc::clone(&source));
    assert_eq!(guard.authenticate(&signed(&ES256), NOW).await, Ok(()));
    assert_eq!(guard.authenticate(&signed(&EDDSA), NOW).await, Err(AuthError::UnknownKey));
}

#[tokio::test]
async fn failed_refresh_rejects_only_unknown_keys() {
    let source = rotating(&[&EDDSA], None);
    let guard = MxSec::new(realm("acme.com"), Arc::clone(&source));
    assert_eq!(guard.authenticate(&signed(&ES256), NOW).await, Err(AuthError::NoKeys));
    assert_eq!(guard.authenticate(&signed(&EDDSA), NOW).await, Ok(()));
}

#[tokio::test]
async fn invalid_claims_trigger_no_refresh() {
    let source = rotating(&[], Some(&[]));
    let guard = MxSec::new(realm("acme.com"), Arc::clone(&source));
    let mut tampered = signed(&EDDSA);
    tampered.body = None;
    assert_eq!(guard.authenticate(&tampered, NOW).await, Err(AuthError::Body));
    assert_eq!(source.refreshes.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn first_key_source_takes_precedence() {
    let first = StaticKeys::new().with(realm("bank"), jwks(&[]));
    let second =
        StaticKeys::new().with(realm("shop"), jwks(&[&EDDSA])).with(realm("bank"), jwks(&[&EDDSA]));
    let both = (first, second);
    let ids = |keys: Arc<Keys>| keys.ids().count();
    assert_eq!(ids(both.keys(&realm("shop"), Freshness::Cached).await.unwrap()), 1);
    assert_eq!(ids(both.keys(&realm("bank"), Freshness::Cached).await.unwrap()), 0);
    let unknown = both.keys(&realm("unknown"), Freshness::Cached).await;
    assert_eq!(unknown, Err(KeySourceError::Unknown));
}
