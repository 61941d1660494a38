//! The `allow_responses` reply mode.

use std::time::Duration;

use mesh_core::permissions::ResponseBudget;

use super::*;

const BUS: &str = "
[bus]
reply_mode = 'allow_responses'
responses = { max = 2, expires = '1m' }
";

#[test]
fn responders_get_a_reply_limit_instead_of_inbox_grants() {
    let scoped = compose(MESH, &manifests());
    let limited = compose(&format!("{MESH}{BUS}"), &manifests());
    let reply_grants = |composed: &Composition, user: &str| {
        let user = composed.user(user).unwrap();
        let mut filters = user.grants().iter().map(|grant| grant.rule.filter.as_str());
        (filters.any(|filter| filter.starts_with("_INBOX.*.*")), user.responses())
    };
    for responder in ["mail.n1", "audit.n2", "db.n1"] {
        assert_eq!(reply_grants(&scoped, responder), (true, None), "{responder}");
        let (inboxes, responses) = reply_grants(&limited, responder);
        assert!(!inboxes && responses.is_some_and(|r| r.max == 2), "{responder} {responses:?}");
    }
    // Users without tools get no `allow_responses` limit. Neither does the controller, which
    // replies only to trusted programs.
    for other in ["person.ada", "host.n1", "builder.n1", "controller", "controller-edge"] {
        assert_eq!(reply_grants(&limited, other).1, None, "{other}");
        let before = scoped.user(other).unwrap();
        let after = limited.user(other).unwrap();
        assert_eq!(before.permissions(), after.permissions(), "{other}");
    }
}

#[test]
fn reply_limit_covers_the_slowest_tool() {
    let limited = compose(&format!("{MESH}{BUS}"), &manifests());
    for (user, seconds) in [("mail.n1", 120), ("audit.n2", 60), ("db.n1", 60)] {
        let expires = Duration::from_secs(seconds);
        let found = limited.user(user).unwrap().responses();
        assert_eq!(found, Some(ResponseBudget { max: 2, expires }), "{user}");
    }
}
