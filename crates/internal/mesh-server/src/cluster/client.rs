//! The client for a member's admin endpoint.

use std::time::Duration;

use hyper::header::IF_MATCH;
use hyper::{Request, StatusCode};
use tokio::time::timeout;

use super::admin::{AdminStatus, CONNECTION_TIMEOUT};
use super::files::MemberFile;
use super::term::{self, Term};
use crate::http::{BoxError, HttpsClient};
use mesh_secrets::digest::Digest;

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(super) struct AdminClient {
    pub(super) https: HttpsClient,
}

impl AdminClient {
    pub(super) async fn status(&self) -> Result<AdminStatus, BoxError> {
        match timeout(STATUS_TIMEOUT, self.https.send(Request::get("/status"), Vec::new()))
            .await??
        {
            (StatusCode::OK, body) => Ok(serde_json::from_slice(&body)?),
            (status, body) => Err(unexpected(status, &body)),
        }
    }

    /// Replaces a file if it has the digest `expected`. Another digest is not an error, and neither
    /// is a later term. The next status shows both.
    pub(super) async fn replace(
        &self,
        file: MemberFile,
        term: Term,
        expected: Option<Digest>,
        bytes: Vec<u8>,
    ) -> Result<(), BoxError> {
        let mut request = Request::put(file.url_path()).header(term::HEADER, term.to_string());
        if let Some(digest) = expected {
            request = request.header(IF_MATCH, digest.to_string());
        }
        match timeout(CONNECTION_TIMEOUT, self.https.send(request, bytes)).await?? {
            (StatusCode::OK | StatusCode::PRECONDITION_FAILED, _) => Ok(()),
            (status, body) => Err(unexpected(status, &body)),
        }
    }
}

fn unexpected(status: StatusCode, body: &[u8]) -> BoxError {
    let text: String = String::from_utf8_lossy(body).chars().take(1024).collect();
    format!("{status}: {text}").into()
}
