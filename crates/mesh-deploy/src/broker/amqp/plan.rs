//! Compares the mesh files with the virtual host.

use std::collections::BTreeSet;

use mesh_core::port::Connection;
use mesh_cutover::Phase;
use mesh_policy::compose::rabbit::Definitions;
use mesh_secrets::SecretStore;

use super::export::Export;
use super::{Amqp, limits, policies, queues};
use crate::broker::interface::{Broker, Review};
use crate::broker::order;
use crate::change::Change;
use crate::connect::close;
use crate::error::Result;
use crate::project::BrokerKind;

/// Lists the changes to users and queues. `old` has the files that were last applied.
pub(super) async fn compare(old: Option<&Amqp>, new: &Amqp, store: &SecretStore) -> Result<Review> {
    let management = new.management()?;
    let export = management.export().await?;
    management.confirm_current(&export)?;
    let on_same_vhost = old.filter(|old| old.vhost() == new.vhost());
    if on_same_vhost.is_none() {
        management.check_vacant(&export)?;
    }
    let layout = export.adapt(new.layout()?);
    limits::check_release(export.release())?;
    let spared = layout.clone().sparing(&export.foreign_queues(&layout));
    limits::check_patterns(&spared, export.max_pattern_bytes())?;
    let harmful = policies::alarms(&layout, &export);
    let mut notes = Vec::from_iter(harmful.iter().map(|it| format!("{}; {}", it.message, it.hint)));
    notes.extend(reconnection_note(&layout, &export));
    queues::check_standalone(new, &export, store)?;

    let takeovers = management.takeovers(&export, store).await?.into_iter();
    let mut changes =
        Vec::from_iter(takeovers.map(|it| Change::TakeOver { user: it.account.login.to_string() }));
    if let Some(old) = on_same_vhost {
        let missing = export.missing_users(&old.context, store);
        let mut drifted = export.drifted_users(old)?;
        drifted.retain(|user| !missing.contains(user));
        changes.extend(missing.into_iter().map(|user| Change::Recreate { user }));
        changes.extend(drifted.into_iter().map(|user| Change::Reset { user }));
    }

    // A new address or pin goes into every credential, so it must lead to the same broker.
    let has_moved = on_same_vhost.is_some_and(|old| old.settings != new.settings);
    let mut controller = None;
    if has_moved || export.admits(&new.context.bus().controller_amqp_user(), store) {
        controller = Some(<dyn Broker>::connect(new).await?);
    }
    let queue_changes = compare_queues(old, new, &export, controller.as_ref()).await;
    if let Some(controller) = controller {
        close(controller).await;
    }
    changes.extend(queue_changes?);
    Ok(Review { changes, notes })
}

/// During a cutover, `apply` leaves the broker alone, except that it gives it the secrets of a restore.
pub(super) async fn during_cutover(amqp: &Amqp, store: &SecretStore) -> Result<Review> {
    let project = &amqp.context.project;
    if !project.is_restored() || project.cutover_phase()? == Phase::Finishing {
        return Ok(Review::default());
    }
    let management = amqp.management()?;
    let export = management.export().await?;
    management.confirm_current(&export)?;
    let missing = export.missing_users(&amqp.context, store).into_iter();
    Ok(Review {
        changes: missing.map(|user| Change::Recreate { user }).collect(),
        notes: Vec::new(),
    })
}

/// Names the users whose connections the broker will close.
fn reconnection_note(layout: &Definitions, export: &Export) -> Option<String> {
    let changes = layout.difference(&export.json);
    let rows = changes.rows("permissions").iter().chain(changes.rows("topic_permissions"));
    let mut users = BTreeSet::from_iter(rows.filter_map(|row| row["user"].as_str()));
    users.retain(|user| export.has_access(user));
    (export.disconnects_on_permission_change() && !users.is_empty()).then(|| {
        format!(
            "RabbitMQ closes the connections of a user whose permissions change, so these reconnect: \
             {}; their running calls can fail, and their running handlers can be repeated",
            queues::abbreviate(users)
        )
    })
}

async fn compare_queues(
    old: Option<&Amqp>,
    new: &Amqp,
    export: &Export,
    controller: Option<&Connection>,
) -> Result<Vec<Change>> {
    let mut changes = queues::changes(old, new, export, controller).await?;
    let Some(old) = old else { return Ok(changes) };
    for consumer in
        order::reordered_consumers(&old.context.files, &new.context.files, BrokerKind::Amqp)
    {
        let backlog = queues::backlog(&new.management()?, &consumer, controller).await?;
        changes.extend(order::loss(&consumer, backlog));
    }
    Ok(changes)
}
