//! The broker's list of open connections, without its stale entries.
//!
//! RabbitMQ has two lists. *Tracking* shows a connection at once, and the *statistics* only after
//! several seconds. But before 4.3.8, and on 4.4.0, tracking can keep an entry until its node restarts:
//!
//! - if the connection was so short that the broker handled its end before its start, or
//! - if it ended 15 s after its user was deleted, as that of a frozen client does.
//!
//! No request removes such an entry, and a cutover would wait for it forever. So an entry is stale once
//! the statistics have omitted it for [`STALE_AFTER`]. Its node must have reported a new uptime
//! meanwhile, because a crashed management agent omits open connections too.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use mesh_core::port::TransportError;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{CURRENT, ManagementApi};

/// An upper bound for the time until tracking shows a change, which is about 2 ms.
pub(super) const TRACKING_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for a change that a busy broker is slow to show.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the broker updates its statistics.
const STATISTICS_INTERVAL: Duration = Duration::from_secs(5);
const STALE_AFTER: Duration = Duration::from_secs(20);
/// When to forget an entry that is no longer listed, whose name a new connection could get.
const FORGET_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize)]
pub(super) struct Connection {
    name: String,
    pub(super) user: String,
    pub(super) vhost: String,
    #[serde(default)]
    node: String,
}

impl ManagementApi {
    /// Returns the connections to all virtual hosts. On recent releases, it lags by several seconds.
    pub(super) async fn all_connections(&self) -> Result<Vec<Connection>, TransportError> {
        Ok(self.without_stale(self.http.get(&["connections"], CURRENT).await?).await)
    }

    /// Returns the names of a user's connections, without a lag.
    pub(super) async fn connections_of(&self, user: &str) -> Result<Vec<String>, TransportError> {
        let listed = self.http.get(&["connections", "username", user], None).await?;
        let open = self.without_stale(listed).await.into_iter();
        Ok(open.filter(|it| it.vhost == self.vhost).map(|it| it.name).collect())
    }

    /// Returns the names of a user's connections once they meet `condition`, or after about a second.
    pub(super) async fn wait_for_connections(
        &self,
        user: &str,
        condition: impl Fn(&[String]) -> bool + Send,
    ) -> Result<Vec<String>, TransportError> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let names = self.connections_of(user).await?;
            if condition(&names) || Instant::now() >= deadline {
                return Ok(names);
            }
            sleep(TRACKING_DELAY).await;
        }
    }

    /// Returns whether the user's connections with these names end within about a second.
    pub(super) async fn wait_until_closed(
        &self,
        user: &str,
        names: &[String],
    ) -> Result<bool, TransportError> {
        let are_closed = |open: &[String]| !open.iter().any(|name| names.contains(name));
        Ok(are_closed(&self.wait_for_connections(user, are_closed).await?))
    }

    async fn without_stale(&self, mut listed: Vec<Connection>) -> Vec<Connection> {
        let now = Instant::now();
        let is_due = !listed.is_empty() && self.stale.lock().start_reading(now);
        // Without statistics, no further entry becomes stale.
        if is_due && let Ok(statistics) = self.statistics(now).await {
            self.stale.lock().statistics = Some(statistics);
        }
        let mut detector = self.stale.lock();
        listed.retain(|connection| !detector.is_stale(connection, now));
        listed
    }

    async fn statistics(&self, requested: Instant) -> Result<Statistics, TransportError> {
        #[derive(Deserialize)]
        struct Row {
            name: String,
            uptime: Option<u64>,
        }
        let nodes: Vec<Row> = self.http.get(&["nodes"], Some("columns=name,uptime")).await?;
        let connections: Vec<Row> = self.http.get(&["connections"], Some("columns=name")).await?;
        Ok(Statistics {
            requested,
            connections: connections.into_iter().map(|row| row.name).collect(),
            uptimes: nodes.into_iter().filter_map(|row| Some((row.name, row.uptime?))).collect(),
        })
    }
}

#[derive(Debug)]
struct Statistics {
    requested: Instant,
    connections: HashSet<String>,
    /// By node.
    uptimes: HashMap<String, u64>,
}

/// An entry that tracking shows, and the statistics do not.
#[derive(Debug)]
struct Suspect {
    first_listed: Instant,
    last_listed: Instant,
    /// The uptime of its node in the first statistics that were requested after `first_listed`.
    uptime: Option<u64>,
}

/// Compares the two lists over time, without I/O.
#[derive(Debug, Default)]
pub(super) struct StaleDetector {
    next_reading: Option<Instant>,
    statistics: Option<Statistics>,
    suspects: HashMap<String, Suspect>,
}

impl StaleDetector {
    /// Returns whether the caller should read the statistics. A short command never has to.
    fn start_reading(&mut self, now: Instant) -> bool {
        let next = self.next_reading.get_or_insert(now + STATISTICS_INTERVAL);
        let is_due = now >= *next;
        if is_due {
            *next = now + STATISTICS_INTERVAL;
            self.suspects.retain(|_, suspect| now - suspect.last_listed < FORGET_AFTER);
        }
        is_due
    }

    fn is_stale(&mut self, Connection { name, node, .. }: &Connection, now: Instant) -> bool {
        if self.statistics.as_ref().is_some_and(|it| it.connections.contains(name)) {
            self.suspects.remove(name);
            return false;
        }
        let new = Suspect { first_listed: now, last_listed: now, uptime: None };
        let suspect = self.suspects.entry(name.clone()).or_insert(new);
        suspect.last_listed = now;
        let is_newer = |it: &&Statistics| it.requested >= suspect.first_listed;
        let Some(statistics) = self.statistics.as_ref().filter(is_newer) else { return false };
        let Some(&uptime) = statistics.uptimes.get(node) else { return false };
        let is_reporting = *suspect.uptime.get_or_insert(uptime) != uptime;
        is_reporting && statistics.requested - suspect.first_listed >= STALE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists one entry each second for 100 s. Returns the second from which it stays stale.
    fn stale_from(is_counted: fn(u64) -> bool, uptime: fn(u64) -> Option<u64>) -> Option<u64> {
        let entry = r#"{ "name": "entry", "user": "n1.mail", "vhost": "mesh", "node": "a" }"#;
        let entry = serde_json::from_str(entry).unwrap();
        let (start, mut detector, mut first) = (Instant::now(), StaleDetector::default(), None);
        for second in 0..100 {
            let now = start + Duration::from_secs(second);
            if detector.start_reading(now) {
                let uptimes =
                    [Some(("b".into(), second)), uptime(second).map(|it| ("a".into(), it))];
                detector.statistics = Some(Statistics {
                    requested: now,
                    connections: is_counted(second).then(|| "entry".into()).into_iter().collect(),
                    uptimes: uptimes.into_iter().flatten().collect(),
                });
            }
            let is_stale = detector.is_stale(&entry, now);
            assert!(is_stale || first.is_none(), "{second}");
            first = first.or(is_stale.then_some(second));
        }
        first
    }

    #[test]
    fn entry_is_stale_once_the_statistics_have_omitted_it_for_20_s() {
        assert_eq!(stale_from(|_| false, Some), Some(20));
        assert_eq!(stale_from(|second| second < 30, Some), Some(50));
        assert_eq!(stale_from(|second| second >= 20, Some), None);
    }

    #[test]
    fn entry_is_not_stale_until_its_own_node_reports_statistics() {
        assert_eq!(stale_from(|_| false, |_| Some(7)), None);
        assert_eq!(stale_from(|_| false, |_| None), None);
        assert_eq!(stale_from(|_| false, |second| Some(second / 60)), Some(60));
    }
}
