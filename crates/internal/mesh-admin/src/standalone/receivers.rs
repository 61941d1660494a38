//! Tells a bridge whether its events would reach a module.
//!
//! NATS lists the filters of its consumers. AMQP cannot list bindings, so there each replica announces
//! its patterns, and a module counts only while one of its replicas is running.

use futures_util::future::try_join_all;
use mesh_core::event::EventPattern;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{Connection, LogAdministration, Resource, Subscription};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{StreamName, Topology};
use mesh_manifest::ModuleManifest;

use super::{Error, consumer_spec, has_receiver};

/// Ends the name of the module that runs a bridge's outgoing routes.
pub const BRIDGE_SUFFIX: &str = "-to-rabbitmq";

/// Returns the first of the events of `emitter` that `receiver` would not get, or that no module would
/// if it is `None`. A bridge's outgoing routes do not count, because they skip what a bridge has emitted.
///
/// # Errors
/// Fails if a request fails.
pub async fn first_unreceived<'a>(
    controller: &Connection,
    emitter: &ModuleName,
    events: &'a [EventName],
    receiver: Option<&ModuleName>,
) -> Result<Option<&'a EventName>, Error> {
    let received: Vec<bool> = if let Some(log) = controller.log() {
        let filters = stored_filters(&**log, receiver).await?;
        let is_received = |event| {
            let subject = Topology::events(format_args!("{emitter}.{event}")).to_string();
            Subject::new(subject).map(|subject| filters.iter().any(|it| it.matches(&subject)))
        };
        events.iter().map(is_received).collect::<Result<_, _>>()?
    } else {
        let prefix = announcements(receiver);
        let probe = |event| {
            let subject = Subject::new(format!("{prefix}.{emitter}.{event}"));
            async { has_receiver(controller, subject?).await }
        };
        try_join_all(events.iter().map(probe)).await?
    };
    Ok(events.iter().zip(received).find_map(|(event, it)| (!it).then_some(event)))
}

async fn stored_filters(
    log: &dyn LogAdministration,
    receiver: Option<&ModuleName>,
) -> Result<Vec<Filter>, Error> {
    let floors = if let Some(receiver) = receiver {
        Vec::from_iter(log.ack_floor(&consumer_spec(receiver, &[])?.reference).await?)
    } else {
        log.ack_floors(StreamName::Events).await?
    };
    let of_modules = floors.into_iter().filter(|floor| {
        matches!(&floor.consumer, Resource::Consumer(it)
            if !it.consumer.as_str().ends_with(BRIDGE_SUFFIX))
    });
    Ok(of_modules.flat_map(|floor| floor.filters).collect())
}

/// Makes a replica count for [`first_unreceived`] on AMQP, until the subscriptions are dropped.
pub(super) async fn announce_bindings(
    controller: &Connection,
    manifest: &ModuleManifest,
) -> Result<Vec<Subscription>, Error> {
    if controller.log().is_some() || manifest.is_bridge() {
        return Ok(Vec::new());
    }
    let mut filters = Vec::new();
    for filter in EventPattern::minimal_filters(&manifest.consumes) {
        for receiver in [None, Some(&manifest.name)] {
            // Nothing can be published to a subject that is too long for this.
            filters.extend(Filter::new(format!("{}.{filter}", announcements(receiver))));
        }
    }
    let subscribe = |filter| controller.transport().subscribe(filter, <_>::default());
    Ok(try_join_all(filters.into_iter().map(subscribe)).await?)
}

/// Returns how the announcements of one module, or of all, start. No name starts with `_`.
fn announcements(receiver: Option<&ModuleName>) -> String {
    receiver.map_or_else(|| "mesh.needs._events".into(), |it| format!("mesh.needs.{it}._events"))
}
