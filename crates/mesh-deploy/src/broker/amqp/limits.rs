//! Refuses what this release of RabbitMQ cannot do, before anything changes.

use mesh_core::port::Restrictions;
use mesh_policy::compose::rabbit::Definitions;
use mesh_transport_amqp::management::{ManagementApi, Release};
use serde_json::Value;

use crate::error::{Error, Result};

/// Fails for a release on which a module cannot even look up its own queue.
pub(super) fn check_release(release: Option<Release>) -> Result<()> {
    match release {
        Some(release) if release.lookup_needs_configure() => Err(Error::refused(
            format!(
                "{release} cannot run a mesh with a mesh file: it lets a module look a queue up only \
                 with the `configure` permission, which would let it forge events"
            ),
            "upgrade RabbitMQ to the newest release of its series",
        )),
        _ => Ok(()),
    }
}

/// Returns `definitions` with policies that spare the `foreign` queues. If those would be too long,
/// it omits the policies, so that other applications cannot block a change of credentials.
pub(super) fn sparing(
    definitions: Definitions,
    foreign: &[&str],
    limit: Option<usize>,
) -> Definitions {
    let spared = definitions.sparing(foreign);
    let mut patterns = spared.rows("policies").iter().filter_map(|row| row["pattern"].as_str());
    let is_too_long = patterns.any(|pattern| limit.is_some_and(|limit| pattern.len() > limit));
    if is_too_long { spared.without_policies() } else { spared }
}

/// Fails if a pattern is longer than `limit`, or would be during a cutover.
pub(super) fn check_patterns(definitions: &Definitions, limit: Option<usize>) -> Result<()> {
    let Some(limit) = limit else { return Ok(()) };
    let excess = |row: &Value, fields: &[&str]| {
        let longest = fields.iter().filter_map(|field| row[field].as_str()).map(str::len).max()?;
        (longest > limit)
            .then(|| format!("a pattern of {longest} bytes, but RabbitMQ's limit is {limit}"))
    };
    let upgrade = if limit < Release::MAX_PATTERN_BYTES { ", or upgrade RabbitMQ" } else { "" };

    let fence = Restrictions { deny_append: true, deny_consume: true };
    let fenced = definitions.clone().map_permissions(|row| ManagementApi::restricted(row, fence));
    for row in fenced.rows("topic_permissions").iter().chain(fenced.rows("permissions")) {
        if let Some(excess) = excess(row, &["configure", "write", "read"]) {
            let user = row["user"].as_str().unwrap_or_default();
            return Err(Error::refused(
                format!("the permissions of {user} need {excess}"),
                format!("give it fewer or shorter names of events and tools{upgrade}"),
            ));
        }
    }
    match definitions.rows("policies").iter().find_map(|row| excess(row, &["pattern"])) {
        Some(excess) => Err(Error::refused(
            format!(
                "sparing the queues of other applications from the mesh's policies needs {excess}"
            ),
            format!("give the mesh its own virtual host{upgrade}"),
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use mesh_policy::compose::rabbit::UserPermissions;
    use serde_json::json;

    use super::*;

    #[test]
    fn policies_are_left_alone_if_sparing_makes_them_too_long() {
        let mesh = Definitions::new().policy("v", "p", "^serve", &json!({}));
        let count = |limit| sparing(mesh.clone(), &["serve.other"], limit).rows("policies").len();
        assert_eq!([None, Some(100), Some(20)].map(count), [1, 1, 0]);
    }

    #[test]
    fn every_kind_of_pattern_must_fit_the_limit() {
        let refusal = |definitions: Definitions| {
            assert!(check_patterns(&definitions, None).is_ok());
            check_patterns(&definitions, Some(1024)).err().map(|error| error.message)
        };
        let topic =
            |bytes| Definitions::new().topic_permissions("v", "n1.m", "x", &"a".repeat(bytes), "");
        assert_eq!(refusal(topic(1024)), None);
        assert!(refusal(topic(1025)).unwrap().contains("n1.m need a pattern of 1025 bytes"));

        // This one is too long only with a cutover's restriction.
        let reader = UserPermissions::new("", "", "a".repeat(1024));
        assert!(refusal(Definitions::new().permissions("v", "n1.m", &reader)).is_some());

        let policy = Definitions::new().policy("v", "p", &"a".repeat(1025), &json!({}));
        assert!(refusal(policy).unwrap().contains("other applications"));
    }
}
