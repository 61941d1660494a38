//! Proving that a broker is no longer in use.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::port::{Activity, BrokerAccounts, Clock, ErrorKind, Remains};

use crate::{RequestKind, Result, Retirement, STATISTICS_LAG, broker};

const INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two readings that is not a gap.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// What the readings have shown so far.
#[derive(Default)]
struct Watch {
    /// The latest reading and its monotonic time, unless it has failed.
    previous: Option<(Duration, Activity)>,
    users: BTreeSet<String>,
    connections_created: u64,
    /// The reason for the latest gap in the observation.
    gap: String,
}

impl Watch {
    /// Adds a reading, and returns whether there was certainly no client since the previous one.
    fn observe(&mut self, activity: Activity, now: Duration) -> bool {
        let (time, before) = self.previous.take().unwrap_or_else(|| (now, activity.clone()));
        let created = activity.connections_created.checked_sub(before.connections_created);
        let has_restarted = created.is_none() || activity.uptime < before.uptime;
        let is_gap = has_restarted || now - time > MAX_INTERVAL;
        if is_gap {
            self.gap = "the broker restarted, or the observation was suspended".to_owned();
        }
        self.connections_created += created.unwrap_or(0);
        self.users.extend(activity.connections.iter().map(|user| user.escape_debug().to_string()));
        let is_quiet = !is_gap && created == Some(0) && activity.connections.is_empty();
        self.previous = Some((now, activity));
        is_quiet
    }
}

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
    let mut watch = Watch::default();
    let mut quiet_since = None;
    loop {
        let result = accounts.activity().await;
        let now = clock.monotonic();
        let is_quiet = match result {
            Ok(activity) => watch.observe(activity, now),
            Err(error) if error.kind() == ErrorKind::Denied => {
                return Err(broker(RequestKind::Accounts)(error));
            }
            Err(error) => {
                watch.previous = None;
                watch.gap = format!("the broker could not be read: {error}");
                false
            }
        };
        quiet_since = is_quiet.then(|| quiet_since.unwrap_or(now));
        match quiet_since {
            Some(since) if now - since >= quiet.saturating_add(STATISTICS_LAG) => {
                // Clients from before the quiet period do not count.
                watch = Watch::default();
                break;
            }
            None if now >= deadline => break,
            _ => clock.sleep(INTERVAL).await,
        }
    }
    let Watch { users, connections_created, gap, .. } = watch;
    let had_clients = !users.is_empty() || connections_created > 0;
    if quiet_since.is_none() && !had_clients {
        return Ok(Retirement::Unknown { reason: gap });
    }

    let Remains { mut messages, links } =
        accounts.remains().await.map_err(broker(RequestKind::Accounts))?;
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
