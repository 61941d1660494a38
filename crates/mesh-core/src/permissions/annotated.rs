//! The permissions of each kind of principal, annotated with the origin of each rule (protocol §4).

use super::{
    Direction, Effect, ModuleGrants, Permissions, PersonGrants, ReplyMode, ResponseBudget, Rule,
};
use crate::catalog;
use crate::cutover::{self, Answer, Request};
use crate::dead_letter::FailureRecord;
use crate::identity::{Principal, Responder};
use crate::name::{ConsumerName, ModuleName, NodeName, PersonName, TokenId, ToolName};
use crate::port::QueueGroup;
use crate::provision::{GRANT_TOOL, WITHDRAW_TOOL, is_reserved_tool};
use crate::subject::{Filter, SubjectError};
use crate::topology::{
    Account, AckAddress, ConsumerRef, DeliverySubject, Export, Inbox, MeshSubject, PullSubjects,
    ReplyAddress, StreamName, api_filter,
};

/// The source of a rule: a field of a manifest or mesh file, or the protocol.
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

/// An allow or deny rule with its origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnotatedRule {
    /// Whether the rule concerns publishing or subscribing.
    pub direction: Direction,
    /// Whether the rule allows or denies.
    pub effect: Effect,
    /// The filter and queue group. A denial has no group.
    pub rule: Rule,
    /// The field or protocol rule that this rule comes from.
    pub origin: Origin,
}

/// The permissions of one user, with the origin of each rule. Use
/// [`permissions`](Self::permissions) to get them without the origins.
///
/// ```
/// use mesh_core::permissions::{AnnotatedPermissions, ModuleGrants, ReplyMode};
///
/// let node = "n1".parse()?;
/// let module = "mail".parse()?;
/// let grants = ModuleGrants { emits: vec!["sent".parse()?], ..ModuleGrants::default() };
/// let mail = AnnotatedPermissions::for_module(&node, &module, &grants, ReplyMode::Scoped)?;
/// let event = mail.iter().find(|entry| entry.rule.filter.as_str() == "mesh.events.mail.sent");
/// assert_eq!(event.and_then(|entry| entry.origin.field()).as_deref(), Some("emits[0]"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AnnotatedPermissions {
    list: Vec<AnnotatedRule>,
    responses: Option<ResponseBudget>,
}

impl AnnotatedPermissions {
    /// Attributes all of `permissions` to the protocol rule described by `description`.
    #[must_use]
    pub fn from_permissions(permissions: &Permissions, description: &'static str) -> Self {
        let mut annotated = Self { list: Vec::new(), responses: permissions.responses };
        let origin = Origin::Rule(description);
        for (direction, rules) in [
            (Direction::Publish, &permissions.publish),
            (Direction::Subscribe, &permissions.subscribe),
        ] {
            for rule in rules.allowed() {
                annotated.push(direction, Effect::Allow, rule.clone(), origin);
            }
            for filter in rules.denied() {
                annotated.push(direction, Effect::Deny, filter.clone().into(), origin);
            }
        }
        annotated
    }

    /// Iterates over the rules.
    pub fn iter(&self) -> std::slice::Iter<'_, AnnotatedRule> {
        self.list.iter()
    }

    /// Returns the `allow_responses` limits, if any.
    #[must_use]
    pub fn responses(&self) -> Option<ResponseBudget> {
        self.responses
    }

    /// Returns the permissions to configure on the broker.
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        let rules =
            self.list.iter().map(|entry| (entry.direction, entry.effect, entry.rule.clone()));
        Permissions::from_rules(rules, self.responses)
    }

    /// Adds the rules of `other`.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        for entry in other.list {
            if !self.list.contains(&entry) {
                self.list.push(entry);
            }
        }
        self.responses = self.responses.or(other.responses);
        self
    }

    fn allow_publish(&mut self, filter: Filter, origin: Origin) {
        self.push(Direction::Publish, Effect::Allow, filter.into(), origin);
    }

    fn allow_subscribe(&mut self, rule: impl Into<Rule>, origin: Origin) {
        self.push(Direction::Subscribe, Effect::Allow, rule.into(), origin);
    }

    fn deny_publish(&mut self, filter: Filter, origin: Origin) {
        self.push(Direction::Publish, Effect::Deny, filter.into(), origin);
    }

    fn allow_responses(&mut self, responses: ResponseBudget) {
        self.responses = Some(responses);
    }

    fn push(&mut self, direction: Direction, effect: Effect, rule: Rule, origin: Origin) {
        self.list.push(AnnotatedRule { direction, effect, rule, origin });
    }
}

impl IntoIterator for AnnotatedPermissions {
    type Item = AnnotatedRule;
    type IntoIter = std::vec::IntoIter<AnnotatedRule>;
    fn into_iter(self) -> Self::IntoIter {
        self.list.into_iter()
    }
}

impl<'a> IntoIterator for &'a AnnotatedPermissions {
    type Item = &'a AnnotatedRule;
    type IntoIter = std::slice::Iter<'a, AnnotatedRule>;
    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

const OWN_INBOX: Origin = Origin::Rule("every user may subscribe to its own inbox");
const ECHO: Origin = Origin::Rule(
    "every user may publish to itself to confirm that the server has processed its messages",
);
const READ_DECLARATIONS: Origin = Origin::Rule("a host consumes its node's declarations");
const REPORTS: Origin = Origin::Rule("a host publishes its node's reports");
const SEND_HEARTBEATS: Origin = Origin::Rule("a host publishes its node's heartbeats");
const NODE_REQUESTS: Origin = Origin::Rule("a host sends its node's requests to the controller");
const READ_BUILD_REQUESTS: Origin = Origin::Rule("a builder consumes build requests");
const BUILD_RESULTS: Origin = Origin::Rule("a builder publishes build results");
const PROVISIONING: Origin = Origin::Rule("only the controller may call the provisioning tools");
const ENROLMENT: Origin = Origin::Rule("a token holder may enrol its node");
const SEND_DECLARATIONS: Origin = Origin::Rule("the controller publishes node declarations");
const SEND_BUILD_REQUESTS: Origin = Origin::Rule("the controller publishes build requests");
const DEAD_LETTERS: Origin = Origin::Rule("the controller publishes dead letters");
const REPLAYS: Origin = Origin::Rule("the controller replays dead letters");
const EVICTIONS: Origin = Origin::Rule("the controller evicts events that keep the stream full");
const SERVER_API: Origin = Origin::Rule("only the controller may use the JetStream API");
const READ_HEARTBEATS: Origin = Origin::Rule("the controller receives node heartbeats");
const CONTROL_QUEUE: Origin =
    Origin::Rule("the controller consumes reports, enrolments and build results");
const NODE_REPLIES: Origin = Origin::Rule("the controller serves node requests");
const ENROLMENT_REPLIES: Origin = Origin::Rule("the controller replies to enrolments");
const CUTOVER: Origin = Origin::Rule("the controller coordinates a cutover with each process");
const CALL_CATALOG: Origin = Origin::Rule("every person may list their tools");
const SERVE_CATALOG: Origin = Origin::Rule("the controller lists a person's tools");

impl AnnotatedPermissions {
    /// Returns the permissions of a module instance. Provisioning tools in `calls` and `tools` are
    /// ignored.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_module(
        node: &NodeName,
        module: &ModuleName,
        grants: &ModuleGrants,
        reply_mode: ReplyMode,
    ) -> Result<Self, SubjectError> {
        let principal = Principal::Module { node: node.clone(), module: module.clone() };
        let mut annotated = Self::with_inbox(&principal);
        for (index, event) in grants.emits.iter().enumerate() {
            let event = MeshSubject::Event { module: module.clone(), event: event.clone() };
            annotated.allow_publish(event.to_subject()?.into(), Origin::Emits(index));
        }
        for (index, (other, tool)) in grants.calls.iter().enumerate() {
            if !is_reserved_tool(tool.as_str()) {
                annotated.allow_publish(tool_filter(other, tool)?, Origin::Calls(index));
            }
        }
        if grants.consumes {
            let consumer =
                grants.consumer.clone().unwrap_or_else(|| ConsumerName::for_module(node, module));
            annotated.allow_events(consumer, grants);
        }
        annotated.allow_serving(module, grants, reply_mode)?;
        Ok(annotated)
    }

    /// Allows a module to pull and acknowledge its events, and to record their failures.
    fn allow_events(&mut self, consumer: ConsumerName, grants: &ModuleGrants) {
        let PullSubjects { next, info, imported_info } = PullSubjects::new(&consumer);
        let info = if grants.in_stream_account { info } else { imported_info };
        self.allow_publish(next.into(), Origin::Consumes);
        self.allow_publish(info.into(), Origin::Consumes);
        self.allow_publish(FailureRecord::subject(&consumer).into(), Origin::Consumes);
        self.allow_consume(ConsumerRef::new(StreamName::Events, consumer), true, Origin::Consumes);
    }

    /// Allows a module to receive the calls to its tools, and to reply to them.
    fn allow_serving(
        &mut self,
        module: &ModuleName,
        grants: &ModuleGrants,
        reply_mode: ReplyMode,
    ) -> Result<(), SubjectError> {
        let mut served = Vec::new();
        for (index, tool) in grants.tools.iter().enumerate() {
            if !is_reserved_tool(tool.as_str()) {
                served.push((tool.clone(), Origin::Tools(index)));
            }
        }
        let reply_origin = if served.is_empty() { Origin::Provides } else { Origin::Serves };
        if grants.provides {
            let reserved = [GRANT_TOOL, WITHDRAW_TOOL].map(ToolName::from_checked);
            served.extend(reserved.map(|tool| (tool, Origin::Provides)));
        }
        if served.is_empty() {
            return Ok(());
        }

        match reply_mode {
            ReplyMode::Scoped => {
                let reply_filter = ReplyAddress::filter(&Responder::Module(module.clone()));
                self.allow_publish(reply_filter, reply_origin);
            }
            ReplyMode::AllowResponses(responses) => self.allow_responses(responses),
        }
        for (tool, origin) in served {
            let filter = tool_filter(module, &tool)?;
            self.allow_subscribe(Rule { filter, group: Some(QueueGroup::serve()) }, origin);
        }
        Ok(())
    }

    /// Returns the permissions of a node's host.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_host(node: &NodeName) -> Result<Self, SubjectError> {
        let mut annotated = Self::with_inbox(&Principal::Host { node: node.clone() });
        let report = MeshSubject::Report { node: node.clone() };
        annotated.allow_publish(report.to_subject()?.into(), REPORTS);
        let alive = MeshSubject::Alive { node: node.clone() };
        annotated.allow_publish(alive.to_subject()?.into(), SEND_HEARTBEATS);
        annotated.allow_publish(Filter::new(format!("mesh.ask.{node}.*"))?, NODE_REQUESTS);
        let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::for_node(node));
        annotated.allow_consume(consumer, false, READ_DECLARATIONS);
        Ok(annotated)
    }

    /// Returns the permissions of a node's builder.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_builder(node: &NodeName) -> Result<Self, SubjectError> {
        let mut annotated = Self::with_inbox(&Principal::Builder { node: node.clone() });
        annotated.allow_publish(MeshSubject::Built.to_subject()?.into(), BUILD_RESULTS);
        let consumer = ConsumerRef::new(StreamName::Builds, ConsumerName::from_checked("builder"));
        annotated.allow_consume(consumer, true, READ_BUILD_REQUESTS);
        Ok(annotated)
    }

    /// Returns the permissions of a person. The catalogue is always allowed, and the provisioning
    /// tools are always denied.
    ///
    /// # Errors
    /// Returns `TooLong` if a subject built from the names would exceed the maximum subject length.
    pub fn for_person(name: &PersonName, grants: &PersonGrants) -> Result<Self, SubjectError> {
        let mut annotated = Self::with_inbox(&Principal::Person { name: name.clone() });
        match grants {
            PersonGrants::Administrator => {
                annotated.allow_publish(Filter::new("mesh.tools.>")?, Origin::Administrator);
            }
            PersonGrants::Tools(tools) => {
                for (index, (module, tool)) in tools.iter().enumerate() {
                    annotated.allow_publish(tool_filter(module, tool)?, Origin::Tools(index));
                }
                annotated.allow_publish(catalog::filter(), CALL_CATALOG);
            }
        }
        for tool in [GRANT_TOOL, WITHDRAW_TOOL] {
            annotated.deny_publish(Filter::new(format!("mesh.tools.*.{tool}"))?, PROVISIONING);
        }
        Ok(annotated)
    }

    /// Returns the permissions of the holder of an enrolment token: publishing to the enrolment
    /// subject and using its own inbox.
    #[must_use]
    pub fn for_enrolment(token: &TokenId) -> Self {
        let mut annotated = Self::with_inbox(&Principal::Enrolment { token: token.clone() });
        annotated.allow_publish(filter_from("mesh.control.enrol"), ENROLMENT);
        annotated
    }

    /// Returns the combined permissions of the users `controller` and `controller-edge`, for
    /// brokers with a single account.
    #[must_use]
    pub fn for_controller() -> Self {
        Self::for_controller_bus().merge(Self::for_controller_edge())
    }

    /// Returns the permissions of the user `controller` in BUS, the NATS account that holds the
    /// streams. They cover declarations, build requests, dead letters, replays, evictions and the
    /// JetStream API.
    #[must_use]
    pub fn for_controller_bus() -> Self {
        let mut annotated = Self::controller_base();
        annotated.allow_publish(filter_from("mesh.node.*.declare"), SEND_DECLARATIONS);
        annotated.allow_publish(filter_from("mesh.build.request"), SEND_BUILD_REQUESTS);
        annotated.allow_publish(filter_from("mesh.events.dead"), DEAD_LETTERS);
        annotated.allow_publish(filter_from("mesh.replay.>"), REPLAYS);
        annotated.allow_publish(filter_from("$JS.ACK.EVENTS.*.1.*.0.0.0"), EVICTIONS);
        annotated.allow_publish(api_filter(), SERVER_API);
        annotated.allow_subscribe(filter_from("mesh.control.*.alive"), READ_HEARTBEATS);
        let name = ConsumerName::from_checked("controller");
        annotated.allow_consume(ConsumerRef::new(StreamName::Control, name), true, CONTROL_QUEUE);
        annotated
    }

    /// Returns the permissions of the user `controller-edge` in EDGE, the NATS account of all other
    /// users. They cover node requests, enrolment replies, provisioning and the catalogue. EDGE has
    /// no streams or JetStream API, so a forged reply address cannot trick this user into
    /// publishing to them.
    #[must_use]
    pub fn for_controller_edge() -> Self {
        let mut annotated = Self::controller_base();
        for tool in [GRANT_TOOL, WITHDRAW_TOOL] {
            annotated.allow_publish(filter_from(&format!("mesh.tools.*.{tool}")), PROVISIONING);
        }
        annotated.allow_publish(filter_from("_INBOX.host.*.controller.>"), NODE_REPLIES);
        annotated.allow_publish(filter_from("_INBOX.enrol.*.reply"), ENROLMENT_REPLIES);
        let group = QueueGroup::for_consumer(&ConsumerName::from_checked("controller"));
        annotated.allow_subscribe(
            Rule { filter: filter_from("mesh.ask.*.*"), group: Some(group) },
            NODE_REPLIES,
        );
        let replies = filter_from(&format!("_INBOX.person.*.{}.>", catalog::MODULE));
        annotated.allow_publish(replies, SERVE_CATALOG);
        let requests = Rule { filter: catalog::filter(), group: Some(QueueGroup::serve()) };
        annotated.allow_subscribe(requests, SERVE_CATALOG);
        annotated
    }

    /// Returns the additional permissions that a user in `account` needs on the target of a cutover
    /// (protocol §9).
    #[must_use]
    pub fn for_cutover(principal: &Principal, account: Account) -> Self {
        let mut annotated = Self::default();
        if cutover::takes_part(principal) {
            let marker = PullSubjects::new(&cutover::marker().consumer);
            let info = if account == Account::Edge { marker.imported_info } else { marker.info };
            annotated.allow_publish(info.into(), CUTOVER);
            annotated.allow_publish(Answer::subject(principal).into(), CUTOVER);
            annotated.allow_subscribe(Filter::from(Request::subject(principal)), CUTOVER);
        } else if matches!(principal, Principal::Controller { .. }) && account != Account::Bus {
            annotated.allow_publish(filter_from("mesh.cutover.request.*.*"), CUTOVER);
            annotated.allow_subscribe(filter_from("mesh.cutover.answer.*.*"), CUTOVER);
        }
        annotated
    }

    /// Returns the additional permissions with which the controller's user in `account` checks a
    /// server that someone else runs, through its client port (protocol §4).
    #[must_use]
    pub fn for_probe(account: Account) -> Self {
        const PROBE: Origin = Origin::Rule("the controller checks an adopted server");
        let mut annotated = Self::default();
        if account != Account::Bus {
            annotated.allow_publish(filter_from("$SYS.REQ.ACCOUNT.PING.CONNZ"), PROBE);
        }
        for export in Export::all() {
            let subject = Filter::from(export.probe_subject());
            match (account, export) {
                (Account::Bus, Export::Stream(_)) => annotated.allow_publish(subject, PROBE),
                (Account::Bus, Export::StreamedService(_)) => {
                    annotated.allow_subscribe(subject, PROBE);
                    // The reply subjects of requests from another account.
                    annotated.allow_publish(filter_from("_R_.>"), PROBE);
                }
                (Account::Edge, Export::Stream(_)) => annotated.allow_subscribe(subject, PROBE),
                (Account::Edge, _) => annotated.allow_publish(subject, PROBE),
                _ => {}
            }
        }
        annotated
    }

    fn controller_base() -> Self {
        let mut annotated = Self::default();
        // The wildcard covers all controller instances.
        annotated.allow_publish(filter_from("_INBOX.controller.*.echo.>"), ECHO);
        annotated.allow_subscribe(filter_from("_INBOX.controller.>"), OWN_INBOX);
        annotated
    }

    fn with_inbox(principal: &Principal) -> Self {
        let inbox = Inbox::for_principal(principal);
        let mut annotated = Self::default();
        annotated.allow_publish(inbox.echo_filter(), ECHO);
        annotated.allow_subscribe(inbox.filter(), OWN_INBOX);
        annotated
    }

    /// Allows receiving a durable consumer's deliveries and acknowledging them, with either format
    /// of JetStream acknowledgement subject.
    fn allow_consume(&mut self, consumer: ConsumerRef, shared: bool, origin: Origin) {
        for filter in AckAddress::filters(&consumer) {
            self.allow_publish(filter, origin);
        }
        self.allow_subscribe(DeliverySubject::new(consumer).rule(shared), origin);
    }
}

fn filter_from(text: &str) -> Filter {
    Filter::from_checked(text.to_owned())
}

fn tool_filter(module: &ModuleName, tool: &ToolName) -> Result<Filter, SubjectError> {
    let subject = MeshSubject::Tool { module: module.clone(), tool: tool.clone() };
    Ok(subject.to_subject()?.into())
}
