//! The rights of each kind of principal, with their origins (protocol §4).

use super::{Answers, ModuleGrants, Permissions, PersonGrants, Responses, Rule};
use crate::identity::{Principal, Responder};
use crate::name::{ConsumerName, ModuleName, NodeName, PersonName, TokenId, ToolName};
use crate::port::QueueGroup;
use crate::provision::{GRANT_TOOL, WITHDRAW_TOOL, is_reserved_tool};
use crate::subject::{Filter, SubjectError};
use crate::topology::{
    AckAddress, ConsumerRef, DeliverySubject, Inbox, MeshSubject, ReplyAddress, StreamName,
    api_filter,
};

/// The operation that a right applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// Publishing.
    Publish,
    /// Subscribing.
    Subscribe,
}

/// Whether a right allows or denies. A denial takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Effect {
    /// Allows the operation.
    Allow,
    /// Denies the operation.
    Deny,
}

/// The source of a right: a field of a manifest or mesh file, or the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Origin {
    /// The event `emits[i]`.
    Emits(usize),
    /// The tool `calls[i]` of another module.
    Calls(usize),
    /// The tool `tools[i]` that a module serves or a person may call.
    Tools(usize),
    /// A non-empty `tools` list.
    Serves,
    /// A non-empty `consumes` list.
    Consumes,
    /// A non-empty `provides` list.
    Provides,
    /// A person's `administrator` flag.
    Administrator,
    /// A protocol rule, with its description.
    Rule(&'static str),
}

impl Origin {
    /// Returns the path of the source field, or `None` for a protocol rule.
    #[must_use]
    pub fn field(self) -> Option<String> {
        Some(match self {
            Self::Emits(index) => format!("emits[{index}]"),
            Self::Calls(index) => format!("calls[{index}]"),
            Self::Tools(index) => format!("tools[{index}]"),
            Self::Serves => "tools".to_owned(),
            Self::Consumes => "consumes".to_owned(),
            Self::Provides => "provides".to_owned(),
            Self::Administrator => "administrator".to_owned(),
            Self::Rule(_) => return None,
        })
    }
}

/// A single right and its origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Right {
    /// The operation that a right applies to.
    pub side: Side,
    /// Whether a right allows or denies. A denial takes precedence.
    pub effect: Effect,
    /// The filter and queue group. A denial has no group.
    pub rule: Rule,
    /// The source of a right: a field of a manifest or mesh file, or the protocol.
    pub origin: Origin,
}

/// The rights of one account with their origins. See also [`permissions`](Self::permissions).
///
/// ```
/// use mesh_core::permissions::{Answers, ModuleGrants, Rights};
///
/// let grants = ModuleGrants { emits: vec!["sent".parse()?], ..ModuleGrants::default() };
/// let rights = Rights::of_module(&"n1".parse()?, &"mail".parse()?, &grants, Answers::Scoped)?;
/// let event = rights.iter().find(|right| right.rule.filter.as_str() == "mesh.events.mail.sent");
/// assert_eq!(event.and_then(|right| right.origin.field()).as_deref(), Some("emits[0]"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights {
    list: Vec<Right>,
    responses: Option<Responses>,
}

impl Rights {
    /// Attributes all of `permissions` to the protocol rule described by `words`.
    #[must_use]
    pub fn by_rule(permissions: &Permissions, words: &'static str) -> Self {
        let mut rights = Self { list: Vec::new(), responses: permissions.responses };
        let origin = Origin::Rule(words);
        for (side, rules) in
            [(Side::Publish, &permissions.publish), (Side::Subscribe, &permissions.subscribe)]
        {
            for rule in rules.allowed() {
                rights.push(side, Effect::Allow, rule.clone(), origin);
            }
            for filter in rules.denied() {
                rights.push(side, Effect::Deny, filter.clone().into(), origin);
            }
        }
        rights
    }

    /// Iterates over the rights.
    pub fn iter(&self) -> std::slice::Iter<'_, Right> {
        self.list.iter()
    }

    /// Returns the `allow_responses` budget, if any.
    #[must_use]
    pub fn responses(&self) -> Option<Responses> {
        self.responses
    }

    /// Returns the permissions to configure on the broker.
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        let rights = self.list.iter();
        let rights = rights.map(|right| (right.side, right.effect, right.rule.clone()));
        Permissions::of_rights(rights, self.responses)
    }

    /// Adds the rights of `other`.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        for right in other.list {
            if !self.list.contains(&right) {
                self.list.push(right);
            }
        }
        self.responses = self.responses.or(other.responses);
        self
    }

    fn allow_publish(&mut self, filter: Filter, origin: Origin) {
        self.push(Side::Publish, Effect::Allow, filter.into(), origin);
    }

    fn allow_subscribe(&mut self, rule: impl Into<Rule>, origin: Origin) {
        self.push(Side::Subscribe, Effect::Allow, rule.into(), origin);
    }

    fn deny_publish(&mut self, filter: Filter, origin: Origin) {
        self.push(Side::Publish, Effect::Deny, filter.into(), origin);
    }

    fn allow_responses(&mut self, responses: Responses) {
        self.responses = Some(responses);
    }

    fn push(&mut self, side: Side, effect: Effect, rule: Rule, origin: Origin) {
        self.list.push(Right { side, effect, rule, origin });
    }
}

impl IntoIterator for Rights {
    type Item = Right;
    type IntoIter = std::vec::IntoIter<Right>;
    fn into_iter(self) -> Self::IntoIter {
        self.list.into_iter()
    }
}

impl<'a> IntoIterator for &'a Rights {
    type Item = &'a Right;
    type IntoIter = std::slice::Iter<'a, Right>;
    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

const OWN_INBOX: Origin = Origin::Rule("everybody hears the own inbox");
const ECHO: Origin = Origin::Rule("everybody may send to itself, to know what was handled before");
const DECLARATIONS: Origin = Origin::Rule("a host reads the declarations of its node");
const REPORTS: Origin = Origin::Rule("a host reports of its node");
const ALIVE: Origin = Origin::Rule("a host says that its node is there");
const ASKS: Origin = Origin::Rule("a host asks the controller as its node");
const REQUESTS: Origin = Origin::Rule("a builder reads what is to be built");
const BUILT: Origin = Origin::Rule("a builder says what it has built");
const PROVISIONING: Origin = Origin::Rule("the controller alone has providers grant and withdraw");
const ENROLS: Origin = Origin::Rule("who holds a token enrols its node");
const DECLARES: Origin = Origin::Rule("the controller declares what a node is to run");
const ORDERS: Origin = Origin::Rule("the controller orders builds");
const DEAD: Origin = Origin::Rule("the controller keeps dead letters");
const REPLAYS: Origin = Origin::Rule("the controller sends dead letters back");
const SERVER_API: Origin = Origin::Rule("the controller alone has the server's API");
const HEARTBEATS: Origin = Origin::Rule("the controller hears which nodes are there");
const WORK: Origin =
    Origin::Rule("the controller reads reports, enrolments and outcomes of builds");
const NOTICES: Origin =
    Origin::Rule("the controller reads the server's notices of given-up events");
const ASKED: Origin = Origin::Rule("the controller answers what nodes ask");
const ENROLLED: Origin = Origin::Rule("the controller answers who enrols");

impl Rights {
    /// Returns the rights of a module instance. Provisioning tools in `calls` and `tools` are
    /// ignored.
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_module(
        node: &NodeName,
        module: &ModuleName,
        grants: &ModuleGrants,
        answers: Answers,
    ) -> Result<Self, SubjectError> {
        let who = Principal::Module { node: node.clone(), module: module.clone() };
        let mut rights = Self::with_inbox(&who);
        for (index, event) in grants.emits.iter().enumerate() {
            let event = MeshSubject::Event { module: module.clone(), event: event.clone() };
            rights.allow_publish(event.to_subject()?.into(), Origin::Emits(index));
        }
        let ordinary = |tool: &ToolName| !is_reserved_tool(tool.as_str());
        let calls = grants.calls.iter().enumerate();
        for (index, (other, tool)) in calls.filter(|(_, (_, tool))| ordinary(tool)) {
            rights.allow_publish(tool_filter(other, tool)?, Origin::Calls(index));
        }
        if grants.consumes {
            let name = ConsumerName::of_module(node, module);
            rights.consumes(ConsumerRef::new(StreamName::Events, name), true, Origin::Consumes);
        }
        let mut served = Vec::new();
        for (index, tool) in grants.tools.iter().enumerate().filter(|(_, tool)| ordinary(tool)) {
            served.push((tool.clone(), Origin::Tools(index)));
        }
        let mut because = Origin::Serves;
        if grants.provides {
            if served.is_empty() {
                because = Origin::Provides;
            }
            let reserved = [GRANT_TOOL, WITHDRAW_TOOL].map(ToolName::fixed);
            served.extend(reserved.map(|tool| (tool, Origin::Provides)));
        }
        if !served.is_empty() {
            match answers {
                Answers::Scoped => {
                    let mine = ReplyAddress::filter(&Responder::Module(module.clone()));
                    rights.allow_publish(mine, because);
                }
                Answers::AllowResponses(responses) => rights.allow_responses(responses),
            }
        }
        for (tool, origin) in served {
            let filter = tool_filter(module, &tool)?;
            rights.allow_subscribe(Rule { filter, group: Some(QueueGroup::serve()) }, origin);
        }
        Ok(rights)
    }

    /// Returns the rights of a node's host.
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_host(node: &NodeName) -> Result<Self, SubjectError> {
        let mut rights = Self::with_inbox(&Principal::Host { node: node.clone() });
        let report = MeshSubject::Report { node: node.clone() };
        rights.allow_publish(report.to_subject()?.into(), REPORTS);
        let alive = MeshSubject::Alive { node: node.clone() };
        rights.allow_publish(alive.to_subject()?.into(), ALIVE);
        rights.allow_publish(Filter::new(format!("mesh.ask.{node}.*"))?, ASKS);
        let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::of_node(node));
        rights.consumes(consumer, false, DECLARATIONS);
        Ok(rights)
    }

    /// Returns the rights of a node's builder.
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_builder(node: &NodeName) -> Result<Self, SubjectError> {
        let mut rights = Self::with_inbox(&Principal::Builder { node: node.clone() });
        rights.allow_publish(MeshSubject::Built.to_subject()?.into(), BUILT);
        let consumer = ConsumerRef::new(StreamName::Builds, ConsumerName::fixed("builder"));
        rights.consumes(consumer, true, REQUESTS);
        Ok(rights)
    }

    /// Returns the rights of a person. The provisioning tools are always denied.
    ///
    /// # Errors
    /// Returns `TooLong` if the names together exceed the subject length.
    pub fn of_person(name: &PersonName, grants: &PersonGrants) -> Result<Self, SubjectError> {
        let mut rights = Self::with_inbox(&Principal::Person { name: name.clone() });
        match grants {
            PersonGrants::Administrator => {
                rights.allow_publish(Filter::new("mesh.tools.>")?, Origin::Administrator);
            }
            PersonGrants::Tools(tools) => {
                for (index, (module, tool)) in tools.iter().enumerate() {
                    rights.allow_publish(tool_filter(module, tool)?, Origin::Tools(index));
                }
            }
        }
        for tool in [GRANT_TOOL, WITHDRAW_TOOL] {
            rights.deny_publish(Filter::new(format!("mesh.tools.*.{tool}"))?, PROVISIONING);
        }
        Ok(rights)
    }

    /// Returns the rights of a token holder: the enrolment subject and an inbox.
    #[must_use]
    pub fn of_enrolment(token: &TokenId) -> Self {
        let mut rights = Self::with_inbox(&Principal::Enrolment { token: token.clone() });
        rights.allow_publish(fixed("mesh.control.enrol"), ENROLS);
        rights
    }

    /// Returns the rights of both controller users, for brokers with a single account.
    #[must_use]
    pub fn of_controller() -> Self {
        Self::of_controller_bus().and(Self::of_controller_edge())
    }

    /// Returns the rights of `controller` in the account BUS: declarations, build requests, dead
    /// letters, replays and the JetStream API.
    #[must_use]
    pub fn of_controller_bus() -> Self {
        let mut rights = Self::of_any_controller();
        rights.allow_publish(fixed("mesh.node.*.declare"), DECLARES);
        rights.allow_publish(fixed("mesh.build.request"), ORDERS);
        rights.allow_publish(fixed("mesh.events.dead"), DEAD);
        rights.allow_publish(fixed("mesh.replay.>"), REPLAYS);
        rights.allow_publish(api_filter(), SERVER_API);
        rights.allow_subscribe(fixed("mesh.control.*.alive"), HEARTBEATS);
        for (stream, origin) in [(StreamName::Control, WORK), (StreamName::Advisories, NOTICES)] {
            let name = ConsumerName::fixed("controller");
            rights.consumes(ConsumerRef::new(stream, name), true, origin);
        }
        rights
    }

    /// Returns the rights of `controller-edge` in the account EDGE: node requests, enrolment
    /// replies and provisioning. EDGE has no streams or API, so a forged reply address cannot reach
    /// them.
    #[must_use]
    pub fn of_controller_edge() -> Self {
        let mut rights = Self::of_any_controller();
        for tool in [GRANT_TOOL, WITHDRAW_TOOL] {
            rights.allow_publish(fixed(&format!("mesh.tools.*.{tool}")), PROVISIONING);
        }
        rights.allow_publish(fixed("_INBOX.host.*.controller.>"), ASKED);
        rights.allow_publish(fixed("_INBOX.enrol.*.answer"), ENROLLED);
        let group = QueueGroup::of_consumer(&ConsumerName::fixed("controller"));
        rights.allow_subscribe(Rule { filter: fixed("mesh.ask.*.*"), group: Some(group) }, ASKED);
        rights
    }

    fn of_any_controller() -> Self {
        let mut rights = Self::default();
        // The wildcard covers all controller instances.
        rights.allow_publish(fixed("_INBOX.controller.*.echo.>"), ECHO);
        rights.allow_subscribe(fixed("_INBOX.controller.>"), OWN_INBOX);
        rights
    }

    fn with_inbox(who: &Principal) -> Self {
        let inbox = Inbox::of(who);
        let mut rights = Self::default();
        rights.allow_publish(inbox.echo_filter(), ECHO);
        rights.allow_subscribe(inbox.filter(), OWN_INBOX);
        rights
    }

    /// Allows a durable consumer's deliveries and both forms of its acknowledgements.
    fn consumes(&mut self, consumer: ConsumerRef, shared: bool, origin: Origin) {
        for filter in AckAddress::filters(&consumer) {
            self.allow_publish(filter, origin);
        }
        let group = shared.then(|| QueueGroup::of_consumer(&consumer.consumer));
        let filter = DeliverySubject::of(consumer).to_subject().into();
        self.allow_subscribe(Rule { filter, group }, origin);
    }
}

fn fixed(text: &str) -> Filter {
    Filter::from_checked(text.to_owned())
}

fn tool_filter(module: &ModuleName, tool: &ToolName) -> Result<Filter, SubjectError> {
    let subject = MeshSubject::Tool { module: module.clone(), tool: tool.clone() };
    Ok(subject.to_subject()?.into())
}
