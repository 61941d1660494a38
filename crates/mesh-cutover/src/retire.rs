//! Proving that a broker is no longer in use.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::port::{Activity, BrokerAccounts, Clock, ErrorKind, Remains};

use crate::{ACCOUNTS, Result, Retirement, STATISTICS_LAG, broker};

const INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two readings that is not a gap.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// Observes a broker until it has had no clients for `quiet`, and for another 10 s, because its
/// connection counter lags. Then checks that it has no shovels or federation upstreams, and no
/// messages outside the `disposable` queues, which are named as in [`Remains`]. It changes nothing.
///
/// A client, a restart of the broker or a gap in the observation starts the period again. Once
/// `timeout` has elapsed, it ends the observation instead.
///
/// # Errors
/// Fails if the broker refuses the administrator's credential, or if the final check cannot be made.
pub async fn retire(
    accounts: &dyn BrokerAccounts,
    clock: &dyn Clock,
    disposable: &BTreeSet<String>,
    quiet: Duration,
    timeout: Duration,
) -> Result<Retirement> {
    let deadline = clock.monotonic().saturating_add(timeout);
    let (mut users, mut connections_created, mut reason) = (BTreeSet::new(), 0, String::new());
    let (mut last, mut since) = (None::<(Duration, Activity)>, None);
    loop {
        let (result, now) = (accounts.activity().await, clock.monotonic());
        let previous = last.take();
        let is_quiet = match result {
            Err(error) if error.kind() == ErrorKind::Denied => return Err(broker(ACCOUNTS)(error)),
            Err(error) => {
                reason = format!("the broker could not be read: {error}");
                false
            }
            Ok(activity) => {
                let (time, before) = previous.unwrap_or_else(|| (now, activity.clone()));
                let created = activity.connections_created.checked_sub(before.connections_created);
                let is_gap = created.is_none()
                    || activity.uptime < before.uptime
                    || now - time > MAX_INTERVAL;
                if is_gap {
                    reason = "the broker restarted, or the observation was suspended".to_owned();
                }
                connections_created += created.unwrap_or(0);
                users.extend(
                    activity.connections.iter().map(|user| user.escape_debug().to_string()),
                );
                let is_quiet = !is_gap && created == Some(0) && activity.connections.is_empty();
                last = Some((now, activity));
                is_quiet
            }
        };
        since = is_quiet.then(|| since.unwrap_or(now));
        match since {
            Some(since) if now - since >= quiet.saturating_add(STATISTICS_LAG) => {
                // Clients from before the quiet period do not count.
                users.clear();
                connections_created = 0;
                break;
            }
            None if now >= deadline => break,
            _ => clock.sleep(INTERVAL).await,
        }
    }
    let had_clients = !users.is_empty() || connections_created > 0;
    if since.is_none() && !had_clients {
        return Ok(Retirement::Unknown { reason });
    }

    let Remains { mut messages, links } = accounts.remains().await.map_err(broker(ACCOUNTS))?;
    messages.retain(|queue, count| *count != Some(0) && !disposable.contains(queue));
    if !had_clients && messages.is_empty() && links.is_empty() {
        return Ok(Retirement::Proven);
    }
    let escape = |name: String| name.escape_debug().to_string();
    Ok(Retirement::Disproven {
        users: users.into_iter().collect(),
        connections_created,
        messages: messages.into_iter().map(|(queue, count)| (escape(queue), count)).collect(),
        links: links.into_iter().map(escape).collect(),
    })
}
