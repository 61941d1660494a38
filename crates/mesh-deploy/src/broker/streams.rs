//! The streams and consumers, which every kind of NATS broker manages in the same way.

use std::time::Duration;

use mesh_admin::genesis::{self, DriftReport, DriftStatus, Mode, Pending};
use mesh_core::name::SeatName;
use mesh_core::port::{Connection, Resource};
use mesh_core::topology::StreamName;
use mesh_server::adoption::Claim;
use mesh_transport_nats::{NatsOptions, NatsSeats};

use super::context::{Context, Role};
use super::interface::{Broker, Review};
use super::order;
use super::transition::{Facts, Move, Transition};
use crate::change::Change;
use crate::connect;
use crate::error::{Error, Result};
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, now};

/// Compares the streams and consumers on NATS with the new files, if it is running.
pub(crate) async fn compare(transition: Transition<'_>, facts: Facts) -> Result<Review> {
    let Some(nats) = transition.new.nats().filter(|_| facts.is_nats_running) else {
        return refuse_new_address(transition, facts).map(|()| Review::default());
    };
    let new = nats.context();
    let old = transition.old.map_or(new, |old| old.primary().context());
    // A new `advertise` goes into every credential, so it must lead to the running server.
    let is_renamed =
        old.bus().listen == new.bus().listen && old.bus().advertise != new.bus().advertise;
    let controller =
        if is_renamed { nats.connect_as_configured().await? } else { nats.connect().await? };
    let report = new.genesis().run(&controller, Mode::DryRun).await;
    let losses = match report.error {
        Some(error) => Err(error.into()),
        None => order_losses(old, new, &controller).await,
    };
    connect::close(controller).await;
    let mut changes = losses?;
    if report.missing.contains(&Resource::Stream(StreamName::Events)) {
        refuse_new_address(transition, facts)?;
    }

    // A target that has never been used follows the files without anything to decide.
    if new.role == Role::Sole || facts.may_hold_events {
        changes.extend(report.missing.iter().map(|it| Change::Create { name: it.to_string() }));
        changes.extend(report.drift.into_iter().map(Change::Update));
        for found in report.unmanaged {
            if let Resource::Consumer(consumer) = found.object {
                let backlog = found.pending.unwrap_or(0);
                changes.push(Change::Delete {
                    broker: BrokerKind::Nats,
                    consumer,
                    backlog,
                    dead_letters: None,
                });
            }
        }
    }
    Ok(Review { changes, notes: report.trimmed.iter().map(ToString::to_string).collect() })
}

/// Fails if an adopted server has a new address, at which the mesh's events have not been found.
fn refuse_new_address(transition: Transition<'_>, facts: Facts) -> Result<()> {
    if transition.servers(facts) == Move::Readdress && facts.may_hold_events {
        let message = "the server at the new `url` does not have this mesh's events";
        let hint = "restore `url` under `[bus.adopted]`, or start a new mesh in another directory";
        return Err(Error::refused(message, hint));
    }
    Ok(())
}

async fn order_losses(
    old: &Context,
    new: &Context,
    controller: &Connection,
) -> Result<Vec<Change>> {
    let failed = |error| Error::unavailable(error, "see `mesh status`");
    let mut losses = Vec::new();
    for consumer in order::reordered_consumers(&old.files, &new.files, BrokerKind::Nats) {
        let admin = controller.administration().map_err(failed)?;
        let state = admin.inspect_consumer(&consumer).await.map_err(failed)?;
        losses.extend(order::loss(&consumer, state.map_or(0, |state| state.backlog())));
    }
    Ok(losses)
}

/// Creates and updates a broker's streams and consumers. Returns the settings that still differ.
pub(crate) async fn reconcile(
    broker: &dyn Broker,
    approvals: Vec<genesis::Approval>,
) -> Result<Vec<DriftReport>> {
    let context = broker.context();
    let controller = broker.connect().await?;
    let genesis = context.genesis().with_approvals(approvals);
    let mut report = genesis.run(&controller, Mode::Reconcile).await;
    if context.is_unused() {
        // After a cutover, the consumer of a removed module would make the stream fill up.
        for found in &report.unmanaged {
            if let Resource::Consumer(consumer) = &found.object
                && let Err(error) = genesis.retire(&controller, consumer, Pending::Keep).await
            {
                context.project.note(format!("cannot delete {consumer} on the target: {error}"));
            }
        }
    }
    connect::close(controller).await;
    if let Some(error) = report.error {
        return Err(error.into());
    }
    report.drift.retain(|drift| drift.status != DriftStatus::Reconciled);
    Ok(report.drift)
}

/// Records on NATS which module claims the `mesh-broker` seat. The record is in the mesh's own
/// account, and keeps a second mesh from adopting the server.
pub(crate) async fn record_seat(old: Option<&MeshFiles>, new: &Context) -> Result<()> {
    let seat = SeatName::broker();
    let claim_of = |files: &MeshFiles| {
        let holder = files.mesh().holder_of(&seat)?;
        Some(Claim::new(files.file().bus.name.as_str(), &holder, now()))
    };
    let claim = claim_of(&new.files);
    if claim.is_none() && old.and_then(claim_of).is_none() {
        return Ok(());
    }
    let credential = new.project.controller_endpoint(&new.controller_credential());
    let seats = NatsSeats::connect(credential, NatsOptions::default()).await.map_err(seat_error)?;
    let is_outdated = |stored: &str| match (Claim::parse(stored), &claim) {
        (Some(stored), Some(claim)) => !stored.has_same_holder(claim),
        _ => true,
    };
    // A record that remains already names the right holder.
    let _ = seats.release(&seat, is_outdated).await.map_err(seat_error)?;
    if let Some(claim) = &claim {
        let replicas = new.files.composition().topology().replicas();
        let record = serde_json::json!(claim).to_string();
        let _ = seats.take(&seat, &record, replicas).await.map_err(seat_error)?;
    }
    let _ = seats.close(Duration::from_secs(5)).await;
    Ok(())
}

fn seat_error(error: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("cannot record the seat: {error}"), "run this command again")
}
