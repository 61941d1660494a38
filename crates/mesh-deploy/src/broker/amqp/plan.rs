//! Compares the mesh files with the virtual host.

use mesh_admin::secrets::SecretStore;
use mesh_core::port::Connection;

use super::export::Export;
use super::{Amqp, policies, queues};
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
    let harmful = policies::alarms(&export.adapt(new.layout()?), &export);
    let notes = harmful.iter().map(|it| format!("{}; {}", it.message, it.hint)).collect();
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
