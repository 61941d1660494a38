//! A client for RabbitMQ's management API.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::{fmt, thread};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::Value;

use crate::servers::{ServerError, http};

/// The name of the administrator that every test node has.
pub(super) const ADMINISTRATOR: &str = "mesh-test";

/// A node's management API, authenticated as its administrator.
///
/// Paths are lists of segments, which are percent-encoded: `["queues", "a/b"]` is
/// `/api/queues/a%2Fb`. Rates and queue depths can be one second old. A status other than 2xx is a
/// [`ServerError::Status`].
#[derive(Clone)]
pub struct Management {
    pub(super) address: SocketAddr,
    user: String,
    pub(super) password: String,
}

impl Management {
    pub(super) fn new(address: SocketAddr, password: String) -> Self {
        Self::with_login(address, ADMINISTRATOR.to_owned(), password)
    }

    pub(super) fn with_login(address: SocketAddr, user: String, password: String) -> Self {
        Self { address, user, password }
    }

    /// Returns the same login for another address, such as a proxy's.
    pub(super) fn at(&self, address: SocketAddr) -> Self {
        Self { address, ..self.clone() }
    }

    /// Returns the URL of the API, with the administrator's login.
    #[must_use]
    pub fn url(&self) -> String {
        let user = utf8_percent_encode(&self.user, NON_ALPHANUMERIC);
        let password = utf8_percent_encode(&self.password, NON_ALPHANUMERIC);
        format!("http://{user}:{password}@{}", self.address)
    }

    /// Reads a resource.
    pub async fn get(&self, path: &[&str]) -> Result<Value, ServerError> {
        self.request(Method::GET, path, None).await
    }

    /// Reads a resource, or returns `None` if it does not exist.
    pub async fn find(&self, path: &[&str]) -> Result<Option<Value>, ServerError> {
        match self.get(path).await {
            Err(ServerError::Status { status: 404, .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns the names in a collection, such as `users` or `nodes`.
    pub async fn names(&self, collection: &str) -> Result<BTreeSet<String>, ServerError> {
        let rows = self.get(&[collection]).await?;
        let names = rows.as_array().into_iter().flatten().filter_map(|row| row["name"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Creates or replaces a resource.
    pub async fn put(&self, path: &[&str], body: &Value) -> Result<Value, ServerError> {
        self.request(Method::PUT, path, Some(body)).await
    }

    /// Sends a `POST` request.
    pub async fn post(&self, path: &[&str], body: &Value) -> Result<Value, ServerError> {
        self.request(Method::POST, path, Some(body)).await
    }

    /// Deletes a resource.
    pub async fn delete(&self, path: &[&str]) -> Result<(), ServerError> {
        self.request(Method::DELETE, path, None).await.map(drop)
    }

    /// Deletes a resource from a destructor, on a temporary runtime. Errors are ignored because the
    /// node may already have stopped.
    pub(super) fn delete_blocking(&self, path: &[&str]) {
        thread::scope(|scope| {
            scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.map(|runtime| runtime.block_on(self.delete(path)))
            });
        });
    }

    async fn request(
        &self,
        method: Method,
        segments: &[&str],
        body: Option<&Value>,
    ) -> Result<Value, ServerError> {
        let path: String = segments
            .iter()
            .map(|segment| format!("/{}", utf8_percent_encode(segment, NON_ALPHANUMERIC)))
            .collect();
        let description = format!("{method} /api{path}");
        let mut request = http::client()
            .request(method, format!("http://{}/api{path}", self.address))
            .basic_auth(&self.user, Some(&self.password));
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let (status, body) = http::send(request).await.map_err(ServerError::io(&description))?;
        if !(200..300).contains(&status) {
            let body = String::from_utf8_lossy(&body).into_owned();
            return Err(ServerError::Status { request: description, status, body });
        }
        if body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&body).map_err(|error| ServerError::io(description)(error.into()))
    }
}

impl fmt::Debug for Management {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Management").field("address", &self.address).finish_non_exhaustive()
    }
}
