//! An event that the module publishes, directly or through its outbox.

use mesh_core::event::{BAGGAGE, EventId, ExtraHeaders};
use mesh_core::name::{EventName, ModuleName};
use mesh_sdk::{Broker, HandlerContext, OutgoingEvent};
use mesh_service::internal::EventIds;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::error::Error;
use crate::handlers::RemoteHandlers;
use crate::protocol::{self, parse_body, parse_id};

pub(crate) struct Outgoing {
    pub(crate) body: Box<RawValue>,
    /// The caller's ID, or the one that a running event handler derives.
    pub(crate) id: Option<EventId>,
    pub(crate) schema: Option<String>,
    pub(crate) headers: ExtraHeaders,
    pub(crate) context: HandlerContext,
}

impl Outgoing {
    /// Checks the parameters. There are no `handlers` until the module has connected.
    pub(crate) fn new(
        params: protocol::Publish,
        module: &ModuleName,
        name: &EventName,
        handlers: Option<&RemoteHandlers>,
    ) -> Result<Self, Error> {
        let body = parse_body(params.body)?;
        let context = params.context.unwrap_or_default();
        let event_ids = context.run.and_then(|run| handlers?.event_ids(run));
        let cause_name = event_ids.as_deref().map(EventIds::cause_name);
        let context = HandlerContext { cause_name, ..context.in_span(params.span.as_ref())? };
        let headers = params.headers.unwrap_or_default().try_into()?;

        let derive = || {
            let ids = event_ids?;
            Some(ids.for_key(&format!("{module}.{name}"), &id_key(&body, &headers, &context)))
        };
        let id = params.id.map(parse_id).transpose()?.or_else(derive);
        Ok(Self { body, id, schema: params.schema, headers, context })
    }

    pub(crate) async fn publish(self, broker: &Broker, name: &EventName) -> Result<Value, Error> {
        let Self { body, id, schema, headers, context } = self;
        let event = OutgoingEvent::new(name.clone()).context(context).extra_headers(headers);
        let event = id.into_iter().fold(event, OutgoingEvent::id);
        let event = schema.into_iter().fold(event, OutgoingEvent::schema);
        let published = broker.publish(event, &body).await?;
        Ok(json!({ "id": published.id.as_str(), "sequence": published.sequence }))
    }
}

/// Returns the text from which an event's ID is derived (protocol §3). The body is not parsed,
/// because that would make some different numbers equal. Headers and baggage count, because they
/// may be all that tells one tenant's event from another's.
fn id_key(body: &RawValue, headers: &ExtraHeaders, context: &HandlerContext) -> String {
    let baggage = context.trace.baggage.as_deref().map(|baggage| (BAGGAGE, baggage));
    let headers = headers.iter().chain(baggage);
    headers.fold(body.get().to_owned(), |key, (name, value)| key + "\0" + name + ":" + value)
}
