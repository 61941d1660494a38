//! Proving that a broker has no clients.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::port::{Activity, BrokerAccounts, Clock, ErrorKind};

use crate::{ACCOUNTS, Result, Retirement, STATISTICS_LAG, broker};

const INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two readings that is not a gap.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// Observes a broker until it has had no clients for `quiet`, and for another 10 s, because its
/// connection counter lags. It changes nothing.
///
/// A client, a restart of the broker or a gap in the observation starts the period again. Once
/// `timeout` has elapsed, it ends the observation instead.
///
/// # Errors
/// Fails if the broker refuses the administrator's credential.
pub async fn retire(
    accounts: &dyn BrokerAccounts,
    clock: &dyn Clock,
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
                return Ok(Retirement::Proven);
            }
            None if now >= deadline => break,
            _ => clock.sleep(INTERVAL).await,
        }
    }
    Ok(if users.is_empty() && connections_created == 0 {
        Retirement::Unknown { reason }
    } else {
        Retirement::Disproven { users: users.into_iter().collect(), connections_created }
    })
}
