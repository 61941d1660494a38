//! Verification of a message's sender by its `user_id` property (protocol §7).

use lapin::BasicProperties;
use lapin::types::ShortString;
use mesh_core::catalog;
use mesh_core::credential::LegacyModules;
use mesh_core::identity::{Principal, Responder};
use mesh_core::name::ModuleName;
use mesh_core::port::RefusalReason;
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::Subject;
use mesh_core::topology::MeshSubject;

use crate::session::Session;

/// Returns the `user_id` of a message, unless the message was dead-lettered. The broker keeps the
/// `user_id` then, but the owner of the queue chooses the new exchange and routing key.
pub(crate) fn user_of(properties: &BasicProperties) -> Option<&str> {
    let rerouted = properties.headers().as_ref().is_some_and(|table| table.contains_key("x-death"));
    properties.user_id().as_ref().filter(|_| !rerouted).map(ShortString::as_str)
}

/// Decides which senders a session accepts. A `user` is the `user_id` of a message, which the broker
/// has compared with the sender's login.
#[derive(Clone, Copy)]
pub(crate) struct SenderPolicy<'a> {
    legacy: &'a LegacyModules,
    /// Whether logins name principals. Elsewhere, the user `ann.lee` is not module `lee` on `ann`.
    mesh_logins: bool,
    /// Whether the broker has topic permissions.
    checks_keys: bool,
}

impl<'a> SenderPolicy<'a> {
    pub(crate) fn of(session: &'a Session) -> Self {
        let legacy = &session.endpoint.legacy;
        let principal = &session.endpoint.principal;
        let mesh_logins =
            *legacy != LegacyModules::All || session.user.as_str() == principal.amqp_user();
        Self { legacy, mesh_logins, checks_keys: !session.consuming.is_lavinmq() }
    }

    /// Returns the principal that `user` names.
    pub(crate) fn identify(self, user: Option<&str>) -> Option<Principal> {
        user.filter(|_| self.mesh_logins).and_then(Principal::from_amqp_user)
    }

    /// Accepts or refuses a message on `subject`, and returns whether its sender is verified.
    pub(crate) fn check(
        self,
        subject: &Subject,
        user: Option<&str>,
    ) -> Result<bool, RefusalReason> {
        match (MeshSubject::parse(subject), self.identify(user)) {
            (_, None) if self.legacy.is_empty() => {
                user.map(|_| true).ok_or(RefusalReason::MissingUserId)
            }
            // A replay does not prove who emitted the original event.
            (
                Ok(MeshSubject::Event { module, .. } | MeshSubject::Replay { module, .. }),
                Some(Principal::Controller { .. }),
            ) => Ok(!self.legacy.contains(&module)),
            (Ok(MeshSubject::Event { module, .. }), _) => self.check_module(&module, user),
            (Ok(MeshSubject::Replay { .. }), Some(_)) => Err(RefusalReason::WrongUserId),
            (_, Some(_)) => Ok(true),
            (Ok(MeshSubject::Tool { tool, .. }), _) if !is_reserved_tool(tool.as_str()) => {
                Ok(false)
            }
            (Ok(MeshSubject::DeadLetter), _) => Ok(false),
            (Ok(MeshSubject::Replay { .. }) | Err(_), _) if self.is_all() => Ok(false),
            _ => Err(refusal(user)),
        }
    }

    /// Returns whether a dead-lettered event may be replayed as its module's.
    pub(crate) fn accepts_dead_letter(self, subject: &Subject, user: Option<&str>) -> bool {
        // A formerly legacy module's events have no `user_id`, but passed its topic permissions.
        (user.is_none() && self.checks_keys) || self.check(subject, user).is_ok()
    }

    /// Returns whether `user` may send the reply of `responder` to a request on `subject`.
    pub(crate) fn accepts_reply(
        self,
        subject: &Subject,
        responder: &Responder,
        user: Option<&str>,
    ) -> bool {
        match responder {
            Responder::Module(_) if subject.as_str() == catalog::SUBJECT => {
                matches!(self.identify(user), Some(Principal::Controller { .. }))
            }
            Responder::Module(module) => self.check_module(module, user).is_ok_and(|verified| {
                verified || !subject.tokens().next_back().is_some_and(is_reserved_tool)
            }),
            _ => self.identify(user).and_then(|user| user.responder()).as_ref() == Some(responder),
        }
    }

    /// Returns whether an accepted caller may choose any reply queue and omit the correlation ID.
    pub(crate) fn is_legacy_caller(self, user: Option<&str>) -> bool {
        match self.identify(user) {
            Some(Principal::Module { module, .. }) => self.legacy.contains(&module),
            _ => user.is_none() || self.is_all(),
        }
    }

    /// Like [`check`](Self::check), for a message that must come from `module`.
    fn check_module(self, module: &ModuleName, user: Option<&str>) -> Result<bool, RefusalReason> {
        match self.identify(user) {
            Some(Principal::Module { module: sender, .. }) if sender == *module => Ok(true),
            None if self.is_all() || user.is_none() && self.legacy.contains(module) => Ok(false),
            _ => Err(refusal(user)),
        }
    }

    fn is_all(self) -> bool {
        *self.legacy == LegacyModules::All
    }
}

/// Returns the reason for refusing a message from `user`.
pub(crate) fn refusal(user: Option<&str>) -> RefusalReason {
    user.map_or(RefusalReason::MissingUserId, |_| RefusalReason::WrongUserId)
}

#[cfg(test)]
mod tests {
    use mesh_testkit::fixtures::module_name;

    use super::*;

    /// Evaluates `decide` without legacy modules, with the legacy module `old`, on a legacy bus, and
    /// on a broker whose logins are not principals.
    fn in_each_mode(decide: impl Fn(SenderPolicy<'_>) -> char) -> String {
        let none = LegacyModules::default();
        let all = LegacyModules::All;
        let old = LegacyModules::Listed([module_name("old")].into());
        let modes = [(&none, true), (&old, true), (&all, true), (&all, false)];
        let policies = modes.map(|(legacy, mesh_logins)| SenderPolicy {
            legacy,
            mesh_logins,
            checks_keys: false,
        });
        policies.into_iter().map(decide).collect()
    }

    #[test]
    fn user_id_is_optional_only_for_legacy_senders() {
        // V: verified, U: unverified, M: refused as missing, W: refused as wrong.
        for (subject, user, expected) in [
            ("mesh.events.old.sent", None, "MUUU"),
            ("mesh.events.old.sent", Some("n1.old"), "VVVU"),
            ("mesh.events.old.sent", Some("n1.new"), "WWWU"),
            ("mesh.events.new.sent", None, "MMUU"),
            ("mesh.events.new.sent", Some("n1.old"), "WWWU"),
            ("mesh.events.new.sent", Some("person.ann"), "WWWU"),
            ("mesh.events.new.sent", Some("guest"), "VWUU"),
            ("mesh.replay.n1_crm.old.sent", Some("substrate"), "VUUU"),
            ("mesh.replay.n1_crm.old.sent", Some("n1.old"), "WWWU"),
            ("mesh.replay.n1_crm.old.sent", None, "MMUU"),
            ("mesh.tools.new.send", None, "MUUU"),
            ("mesh.tools.new.provision_grant", None, "MMMM"),
            ("mesh.ask.n1.status", None, "MMMM"),
            ("mesh.control.n1.alive", None, "MMMM"),
            ("mesh.build.request", Some("guest"), "VWWW"),
            ("mesh.build.request", Some("substrate"), "VVVW"),
            ("realm.mailbox", None, "MMUU"),
        ] {
            let found =
                in_each_mode(|policy| match policy.check(&subject.parse().unwrap(), user) {
                    Ok(true) => 'V',
                    Ok(false) => 'U',
                    Err(RefusalReason::MissingUserId) => 'M',
                    Err(_) => 'W',
                });
            assert_eq!(found, expected, "{subject} from {user:?}");
        }
    }

    #[test]
    fn unverified_reply_is_accepted_only_from_an_ordinary_legacy_tool() {
        for (module, tool, user, expected) in [
            ("old", "send", None, "-AAA"),
            ("old", "send", Some("n1.new"), "---A"),
            ("new", "send", None, "--AA"),
            ("new", "send", Some("guest"), "--AA"),
            ("old", "provision_grant", None, "----"),
            ("old", "provision_grant", Some("n1.old"), "AAA-"),
            ("mesh-catalog", "catalog_tools", Some("substrate"), "AAA-"),
            ("mesh-catalog", "catalog_tools", None, "----"),
            ("new", "send", Some("substrate"), "---A"),
        ] {
            let subject = format!("mesh.tools.{module}.{tool}").parse().unwrap();
            let responder = Responder::Module(module_name(module));
            let found = in_each_mode(|policy| {
                if policy.accepts_reply(&subject, &responder, user) { 'A' } else { '-' }
            });
            assert_eq!(found, expected, "{subject} from {user:?}");
        }
    }

    #[test]
    fn anonymous_dead_letter_needs_a_legacy_mark_without_topic_permissions() {
        let subject = "mesh.events.old.sent".parse().unwrap();
        let found =
            in_each_mode(|it| if it.accepts_dead_letter(&subject, None) { 'A' } else { '-' });
        assert_eq!(found, "-AAA");
    }
}
