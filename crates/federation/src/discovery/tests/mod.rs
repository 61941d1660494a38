mod direct;
mod documents;
mod end_to_end;
mod fetching;
mod keys;
mod serving;
mod well_known;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use mesh_testkit::clock::ManualClock;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;

use super::*;
use crate::Freshness;
use crate::test_network::{SECOND, realm};

/// A private certificate authority, a server certificate for `acme.example`, and a resolver that
/// maps every name to the loopback address.
struct Fixture {
    authority: CertifiedIssuer<'static, KeyPair>,
    files: TlsFiles,
    _directory: TempDir,
    resolver: Arc<FakeResolver>,
    clock: ManualClock,
}

/// Resolves every name to the same addresses and counts the lookups.
#[derive(Debug)]
struct FakeResolver {
    addresses: Mutex<Vec<IpAddr>>,
    lookups: AtomicUsize,
}

#[async_trait]
impl Resolver for FakeResolver {
    async fn resolve(&self, _: &str) -> Result<Vec<IpAddr>, ResolveError> {
        self.lookups.fetch_add(1, Ordering::SeqCst);
        Ok(self.addresses.lock().clone())
    }
}

impl Fixture {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let directory = TempDir::new().unwrap();
        let file = |name: &str| -> PathBuf { directory.path().join(name) };
        let files = TlsFiles { certificate: file("certificate.pem"), key: file("key.pem") };
        let addresses = Mutex::new(vec![IpAddr::from([127, 0, 0, 1])]);
        let resolver = Arc::new(FakeResolver { addresses, lookups: AtomicUsize::new(0) });
        let fixture =
            Self { authority, files, _directory: directory, resolver, clock: ManualClock::new() };
        fixture.issue_certificate("acme.example");
        fixture
    }

    /// Writes a new certificate and key for `name` to the TLS files.
    fn issue_certificate(&self, name: &str) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &self.authority).unwrap();
        std::fs::write(&self.files.certificate, certificate.pem()).unwrap();
        std::fs::write(&self.files.key, key.serialize_pem()).unwrap();
    }

    async fn serve(&self, router: Router) -> HttpsServer {
        self.serve_with(router, ServerOptions::default()).await
    }

    async fn serve_with(&self, router: Router, options: ServerOptions) -> HttpsServer {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let clock = Arc::new(self.clock.clone());
        HttpsServer::bind(address, self.files.clone(), router, options, clock).await.unwrap()
    }

    /// Returns options that allow connections to `server` and trust its certificate.
    fn options(&self, server: &HttpsServer) -> DiscoveryOptions {
        let egress = Egress::public().allow_network("127.0.0.0/8").unwrap();
        DiscoveryOptions {
            egress: egress.allow_port(server.local_addr().port()),
            resolver: Arc::clone(&self.resolver) as _,
            roots: Roots::pem(self.authority.pem()),
            timeout: Duration::from_secs(20),
            connect_timeout: Duration::from_secs(20),
            ..DiscoveryOptions::default()
        }
    }

    fn discovery(&self, options: DiscoveryOptions) -> Arc<Discovery> {
        Arc::new(Discovery::new(options, Arc::new(self.clock.clone())).unwrap())
    }

    /// Returns a client that fetches the document of `acme.example` from `server`.
    fn discovery_for(&self, server: &HttpsServer) -> Arc<Discovery> {
        self.discovery(self.options(server).with_url(realm("acme.example"), document_url(server)))
    }
}

fn url(server: &HttpsServer, path: &str) -> String {
    format!("https://acme.example:{}{path}", server.local_addr().port())
}

fn document_url(server: &HttpsServer) -> String {
    url(server, "/.well-known/mx")
}

async fn fetch_document(discovery: &Discovery) -> Result<Arc<Document>, DiscoveryError> {
    discovery.document(&realm("acme.example"), Freshness::Cached).await
}

/// Returns a router that responds to every request with `text`, and its request counter.
fn fixed_response(text: impl Into<String>) -> (Router, Arc<AtomicUsize>) {
    let text = text.into();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    let router = Router::new().fallback(move || {
        counter.fetch_add(1, Ordering::SeqCst);
        let text = text.clone();
        async move { text }
    });
    (router, count)
}

fn acme_document() -> Document {
    Document::new(realm("acme.example"))
}
