//! The handlers of MCP requests.

use std::sync::Arc;

use rmcp::model::{
    CallToolRequestParams, CallToolResponse, Implementation, ListToolsResult,
    PaginatedRequestParams, ServerCapabilities, ServerConfig, SubscriptionFilter,
};
use rmcp::service::{RequestContext, SubscriptionContext};
use rmcp::{ErrorData, RoleServer, ServerHandler};

use super::progress::with_progress;
use super::tools::MeshTools;
use super::{convert, numbers};

pub(super) struct Server {
    tools: Arc<MeshTools>,
}

impl Server {
    pub(super) fn new(tools: Arc<MeshTools>) -> Self {
        Self { tools }
    }
}

impl ServerHandler for Server {
    fn get_info(&self) -> ServerConfig {
        let capabilities = ServerCapabilities::builder().enable_tools().enable_tool_list_changed();
        ServerConfig::new(capabilities.build())
            .with_server_info(Implementation::new("mesh", env!("CARGO_PKG_VERSION")))
    }

    async fn list_tools(
        &self,
        _page: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let entries = context.ct.run_until_cancelled(self.tools.list()).await;
        let entries = entries
            .ok_or_else(cancelled)?
            .map_err(|error| ErrorData::internal_error(convert::error_text(&error), None))?;
        Ok(ListToolsResult::with_all_items(entries.iter().map(convert::tool).collect()))
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let input = numbers::unquote(request.arguments.as_ref())
            .map_err(|error| ErrorData::invalid_params(error.to_string(), None))?;
        let call = self.tools.call(&request.name, &input);
        let notify = |progress| context.peer.notify_progress(progress);
        let call = with_progress(call, context.meta.get_progress_token(), notify);
        let reply = context.ct.run_until_cancelled(call).await;
        Ok(convert::call_result(reply.ok_or_else(cancelled)?).into())
    }

    fn accepted_subscription_filter(&self, all: &SubscriptionFilter) -> Option<SubscriptionFilter> {
        // rmcp removes the notifications that `get_info` does not advertise.
        Some(all.clone())
    }

    async fn listen(&self, subscription: SubscriptionContext) -> Result<(), ErrorData> {
        let mut changes = self.tools.changes();
        loop {
            tokio::select! {
                () = subscription.cancelled() => return Ok(()),
                // The sink refuses the notification if the client did not subscribe to it.
                Ok(()) = changes.changed() => {
                    drop(subscription.sink().notify_tool_list_changed().await);
                }
            }
        }
    }
}

/// The result of a cancelled request, which rmcp does not send.
fn cancelled() -> ErrorData {
    ErrorData::internal_error("the request was cancelled", None)
}
