use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::name::{ModuleName, ToolName};
use mesh_core::provision::{
    GRANT_TOOL, GrantRequest, GrantedCredential, WITHDRAW_TOOL, WithdrawRequest,
};

use super::ProvisioningError;
use crate::broker::Broker;
use crate::error::RequestError;
use crate::request::ToolRequest;
use crate::scope::{Has, RequestOnly};

/// The client with which the controller calls providers, the modules that offer provisions. The
/// broker denies these calls to any other principal.
///
/// If the NATS server uses separate accounts for the controller and the modules, connect as
/// `controller-edge`, the controller's user in the modules' account.
#[derive(Debug, Clone)]
pub struct ProvisioningClient {
    broker: Broker<RequestOnly>,
    timeout: Duration,
}

impl ProvisioningClient {
    /// Creates a client that sends its requests through `broker`.
    #[must_use]
    pub fn new<S: Has<RequestOnly>>(broker: &Broker<S>) -> Self {
        Self { broker: broker.narrow(), timeout: Duration::from_secs(30) }
    }

    /// Sets how long to wait for each reply. Default: 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Requests a credential for a consumer from `provider`. Repeating the request returns the same
    /// credential.
    ///
    /// `fields` lists the credential fields that the provider's manifest declares.
    ///
    /// # Errors
    /// Returns a [`ProvisioningError`]. After a timeout the grant may have succeeded, so retry it.
    pub async fn grant<P: AsRef<str> + Sync>(
        &self,
        provider: &ModuleName,
        request: &GrantRequest,
        fields: &[P],
    ) -> Result<GrantedCredential, ProvisioningError> {
        let reply = self.call(provider, GRANT_TOOL, request.encode()).await?;
        GrantedCredential::decode(reply.as_bytes(), fields).map_err(ProvisioningError::InvalidReply)
    }

    /// Withdraws a consumer's grant from `provider`. This is idempotent.
    ///
    /// # Errors
    /// Returns [`ProvisioningError::Request`]. After a timeout the withdrawal may have succeeded,
    /// so retry it.
    pub async fn withdraw(
        &self,
        provider: &ModuleName,
        request: &WithdrawRequest,
    ) -> Result<(), ProvisioningError> {
        self.call(provider, WITHDRAW_TOOL, request.encode()).await?;
        Ok(())
    }

    async fn call(
        &self,
        provider: &ModuleName,
        tool: &str,
        request: JsonText,
    ) -> Result<JsonText, RequestError> {
        let tool = ToolRequest::new(provider.clone(), ToolName::new(tool)?).timeout(self.timeout);
        self.broker.request_json(tool, request).await
    }
}
