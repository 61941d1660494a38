//! Queries against the server's HTTP monitoring port.

use serde_json::Value;

use super::NatsServer;
use crate::servers::{ServerError, http};

impl NatsServer {
    /// Fetches `path` from the monitoring port. It may include a query, as in
    /// `/jsz?consumers=true`.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the server is down, the status is not 200 or the body is not
    /// JSON.
    pub async fn monitor(&self, path: &str) -> Result<Value, ServerError> {
        let failed = || ServerError::io(format!("fetching {path} from nats-server"));
        let (status, body) =
            http::get(self.reservation().monitoring(), path).await.map_err(failed())?;
        if status != 200 {
            let body_text = String::from_utf8_lossy(&body);
            return Err(failed()(std::io::Error::other(format!("{status}: {body_text}"))));
        }
        serde_json::from_slice(&body).map_err(|error| failed()(error.into()))
    }

    /// Returns general server information, including the version, limits, counters and
    /// `config_digest`.
    ///
    /// # Errors
    /// See [`monitor`](Self::monitor).
    pub async fn varz(&self) -> Result<Value, ServerError> {
        self.monitor("/varz").await
    }

    /// Returns the JetStream state of every account, including stream configurations and consumers.
    ///
    /// # Errors
    /// See [`monitor`](Self::monitor).
    pub async fn jsz(&self) -> Result<Value, ServerError> {
        self.monitor("/jsz?accounts=true&streams=true&consumers=true&config=true").await
    }

    /// Returns the open connections with their users and subscriptions.
    ///
    /// # Errors
    /// See [`monitor`](Self::monitor).
    pub async fn connz(&self) -> Result<Value, ServerError> {
        self.monitor("/connz?auth=true&subs=detail").await
    }

    /// Returns whether the server accepts clients and JetStream is ready. Streams that were corrupt
    /// at startup are ignored, because the server reports those as unhealthy forever.
    pub(super) async fn is_ready(&self) -> bool {
        match http::get(self.reservation().monitoring(), "/healthz").await {
            Ok((200, _)) => true,
            Ok((_, body)) => {
                String::from_utf8_lossy(body.as_ref()).contains("could not be recovered")
            }
            Err(_) => false,
        }
    }
}
