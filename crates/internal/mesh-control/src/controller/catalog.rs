//! The catalogue, which lists the tools that a person may call (protocol §6).

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::{self, CatalogEntry, CatalogPage, CatalogRequest};
use mesh_core::identity::Principal;
use mesh_core::json;
use mesh_core::message::{HeaderValue, Headers, names};
use mesh_core::port::{Call, Calls, ServeOptions};
use mesh_core::tool::{ToolFailure, ToolRef, codes};
use mesh_core::topology::InboxAddress;
use mesh_manifest::{Mesh, Tool};

use super::{Controller, Link, PortError};

/// The size of a page, unless its only entry is larger. It bounds the work for one call.
const PAGE_BYTES: usize = 64 * 1024;
/// The part of a reply that is reserved for the headers and the cursor.
const OVERHEAD_BYTES: usize = 1024;
const MAX_REQUEST_BYTES: usize = 4096;
/// Further calls are dropped, and their callers time out.
const MAX_QUEUED_CALLS: NonZeroUsize = NonZeroUsize::new(256).unwrap();
/// The delay after each call, which keeps a flood of calls from starving the controller.
const CALL_INTERVAL: Duration = Duration::from_millis(2);
/// The rate of replies, which share their connection with provisioning.
const BYTES_PER_SECOND: f64 = 8e6;

pub(super) async fn serve(link: &Link) -> Result<Calls, PortError> {
    let options = ServeOptions { buffer: MAX_QUEUED_CALLS, ..Default::default() };
    Ok(link.requests.requests()?.serve(catalog::filter(), options).await?)
}

impl Controller {
    /// Replies to a call to the catalogue.
    pub(super) async fn serve_catalog(&self, link: &Link, call: Call) {
        let body = self.answer(link, &call);
        let mut headers = Headers::default();
        headers.set(names::CONTENT_TYPE, HeaderValue::json());
        let body = body.map_or_else(
            |error| ToolFailure::new(codes::BAD_REQUEST, error.to_string()).encode(&mut headers),
            Into::into,
        );
        let pause =
            CALL_INTERVAL.max(Duration::from_secs_f64(body.len() as f64 / BYTES_PER_SECOND));
        if let Err(error) = call.reply(headers, body).await {
            tracing::debug!(%error, "cannot reply to a catalogue request");
        }
        self.clock().sleep(pause).await;
    }

    fn answer(&self, link: &Link, call: &Call) -> Result<Vec<u8>, PortError> {
        let desired = Arc::clone(&self.state.lock().desired);
        let CatalogRequest { person: name, after, inspect } = read_request(call, &desired.mesh)?;
        if let Some(request) = inspect {
            let grant = desired.mesh.file().inspect_grant(&name);
            let grant =
                grant.ok_or_else(|| format!("{name} has no `inspect` grant in the mesh file"))?;
            let is_scan = self.ports.deployment.is_scan(&request.query);
            let readings = if is_scan { &self.scans } else { &self.readings };
            let part = readings.lock().request(name, grant, request, self.clock().monotonic())?;
            return Ok(serde_json::to_vec(&part)?);
        }
        let max_payload = link.requests.transport().capabilities().limits().max_payload;
        let max_bytes = max_payload.saturating_sub(OVERHEAD_BYTES);
        let after = after.map(|cursor| cursor.parse()).transpose()?;
        let page = page(&desired.mesh, &Principal::Person { name }, after.as_ref(), max_bytes)?;
        Ok(serde_json::to_vec(&page)?)
    }
}

/// Parses a request, and checks that it comes from the person whom it names.
fn read_request(call: &Call, mesh: &Mesh) -> Result<CatalogRequest, PortError> {
    let message = call.message();
    if message.payload().len() > MAX_REQUEST_BYTES {
        return Err(format!("the request has more than {MAX_REQUEST_BYTES} bytes").into());
    }
    let request: CatalogRequest = json::from_slice(message.payload())?;
    let person = Principal::Person { name: request.person.clone() };
    // NATS does not identify the caller, but only the owner of the inbox can read the reply.
    let inbox_owner = || Some(InboxAddress::parse(message.reply()?).ok()?.owner);
    if call.caller().cloned().or_else(inbox_owner).as_ref() != Some(&person) {
        return Err(format!("only {person} may ask in that name").into());
    }
    if !mesh.may_call(&person, &catalog::tool()) {
        return Err(format!("{person} is not in the mesh").into());
    }
    Ok(request)
}

/// Returns the page of `person`'s tools that follows `after`. Its entries fit in `max_bytes`.
pub(super) fn page(
    mesh: &Mesh,
    person: &Principal,
    after: Option<&ToolRef>,
    max_bytes: usize,
) -> Result<CatalogPage, PortError> {
    let mut tools = Vec::new();
    for manifest in mesh.modules().map(|module| &module.manifest) {
        for tool in &manifest.tools {
            let name = ToolRef { module: manifest.name.clone(), tool: tool.name.clone() };
            if Some(&name) > after && mesh.may_call(person, &name) {
                tools.push((name, tool));
            }
        }
    }
    tools.sort_by(|a, b| a.0.cmp(&b.0));
    let mut page = CatalogPage { tools: Vec::new(), next: None };
    let mut size = 0;
    for (name, tool) in tools {
        let entry = entry(name, tool, max_bytes)?;
        size += serde_json::to_vec(&entry)?.len() + ",".len();
        if let Some(last) = page.tools.last().filter(|_| size > max_bytes.min(PAGE_BYTES)) {
            page.next = Some(last.name().to_string());
            break;
        }
        page.tools.push(entry);
    }
    Ok(page)
}

/// Describes a tool. If that exceeds `max_bytes`, the schemas and the description are replaced, so
/// that the tool is still listed.
fn entry(name: ToolRef, tool: &Tool, max_bytes: usize) -> Result<CatalogEntry, PortError> {
    let mut entry = CatalogEntry {
        module: name.module,
        tool: name.tool,
        description: tool.description.clone(),
        input: tool.input.decode()?,
        output: tool.output.as_ref().map(json::JsonText::decode).transpose()?,
        repeatable: tool.repeatable,
        timeout_ms: tool.timeout.as_millis().try_into()?,
    };
    if serde_json::to_vec(&entry)?.len() > max_bytes {
        "The description and schemas are too large to list.".clone_into(&mut entry.description);
        entry.input = serde_json::from_str(r#"{"type":"object","properties":{}}"#)?;
        entry.output = None;
    }
    Ok(entry)
}
