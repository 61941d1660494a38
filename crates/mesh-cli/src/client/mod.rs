//! The client that `mesh tool`, `mesh mcp` and `mesh event publish` share.

mod contexts;
mod credential;
mod error;
mod input;

use std::time::Duration;

pub(crate) use contexts::Contexts;
pub(crate) use credential::{CredentialFiles, Role};
pub(crate) use error::{CallError, CallErrorKind};
pub(crate) use input::JsonInput;
use mesh_core::catalog::{
    self, CatalogEntry, CatalogPage, CatalogRequest, InspectRequest, ReadingPart,
};
use mesh_core::identity::Principal;
use mesh_core::name::PersonName;
use mesh_core::port::Connection;
use mesh_core::tool::ToolRef;
use mesh_sdk::{Broker, RequestError, RequestOnly, ToolRequest};
use serde_json::value::RawValue;

/// The timeout of a call to a tool whose catalogue entry is unknown.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for each page of the catalogue.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds the memory that a faulty catalogue can use.
const MAX_PAGES: usize = 256;

/// A person's connection, which reconnects automatically. Clones share the connection.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    broker: Broker<RequestOnly>,
    person: PersonName,
}

impl Client {
    /// Connects with a person's credential. Errors have the kind [`CallErrorKind::Connection`].
    pub(crate) async fn connect(files: &CredentialFiles) -> Result<Self, CallError> {
        Self::new(files.connect().await?)
    }

    pub(crate) fn new(connection: Connection) -> Result<Self, CallError> {
        let Principal::Person { name: person } = connection.principal().clone() else {
            return Err(Role::Person.mismatch(connection.principal()).into());
        };
        let broker = Broker::builder(connection).build_scoped().map_err(|error| {
            CallError::new(CallErrorKind::Connection, error.to_string(), "use another credential")
        })?;
        Ok(Self { broker, person })
    }

    /// Returns the tools that the person may call, sorted by name. The controller must be running.
    pub(crate) async fn tools(&self) -> Result<Vec<CatalogEntry>, CallError> {
        let mut query = CatalogRequest { person: self.person.clone(), after: None, inspect: None };
        let mut tools = Vec::new();
        for _ in 0..MAX_PAGES {
            let page = self.broker.request(request(&catalog::tool(), PAGE_TIMEOUT), &query).await;
            let page: CatalogPage =
                page.map_err(|error| CallError::from_catalog(error, PAGE_TIMEOUT))?;
            tools.extend(page.tools);
            query.after = page.next;
            if query.after.is_none() {
                return Ok(tools);
            }
        }
        let message = format!("the catalogue has more than {MAX_PAGES} pages");
        Err(CallError::new(CallErrorKind::Invalid, message, "check the controller's log"))
    }

    /// Asks the controller for one part of a reading.
    pub(crate) async fn inspect(&self, part: InspectRequest) -> Result<ReadingPart, RequestError> {
        let query =
            CatalogRequest { person: self.person.clone(), after: None, inspect: Some(part) };
        self.broker.request(request(&catalog::tool(), PAGE_TIMEOUT), &query).await
    }

    /// Calls a tool once. The text of the input and the output is not reformatted.
    pub(crate) async fn call(
        &self,
        tool: &ToolRef,
        input: &RawValue,
        timeout: Duration,
    ) -> Result<Box<RawValue>, CallError> {
        let reply = self.broker.request(request(tool, timeout), input).await;
        reply.map_err(|error| CallError::from_request(error, tool, timeout))
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.broker.health().is_connected()
    }

    /// Closes the connection of every clone.
    pub(crate) async fn close(&self) {
        self.broker.close(Duration::from_secs(1)).await;
    }
}

fn request(tool: &ToolRef, timeout: Duration) -> ToolRequest {
    ToolRequest::new(tool.module.clone(), tool.tool.clone()).timeout(timeout)
}
