use mesh_core::identity::Principal;
use mesh_core::name::{
    ConsumerName, EventName, InstanceName, ModuleName, NodeName, PersonName, ProvisionName,
    RealmName, TokenId, ToolName,
};
use mesh_core::port::QueueGroup;
use proptest::prelude::*;

/// Valid names that differ only slightly from reserved ones.
const NEARLY_RESERVED: &[&str] = &[
    "event",
    "events-",
    "events1",
    "person-1",
    "hosts",
    "host-",
    "enrol1",
    "build",
    "deads",
    "x-replay",
    "con",
    "js1",
    "serves",
    "nodes",
    "mesh-",
    "meshes",
    "replies",
    "ack-ack",
    "echo0",
    "controllers",
];

/// Generates `[a-z0-9][a-z0-9-]{0,62}`, with a bias towards short, maximum-length and nearly
/// reserved names.
fn label() -> impl Strategy<Value = String> {
    prop_oneof![
        6 => "[a-z0-9][a-z0-9-]{0,7}",
        2 => "[a-z0-9][a-z0-9-]{0,62}",
        1 => "[a-z0-9][a-z0-9-]{62}",
        1 => prop::sample::select(NEARLY_RESERVED).prop_map(str::to_owned),
    ]
}

/// Generates `[A-Za-z0-9][A-Za-z0-9_-]{0,62}`, with the same bias as [`label`].
fn word() -> impl Strategy<Value = String> {
    prop_oneof![
        6 => "[A-Za-z0-9][A-Za-z0-9_-]{0,7}",
        2 => "[A-Za-z0-9][A-Za-z0-9_-]{0,62}",
        1 => "[A-Za-z0-9][A-Za-z0-9_-]{62}",
        1 => prop::sample::select(NEARLY_RESERVED).prop_map(str::to_owned),
        1 => prop::sample::select(&["Events", "EVENTS", "events_", "provision_grant"][..])
            .prop_map(str::to_owned),
    ]
}

/// Parses generated strings, and discards those that are reserved or too long.
fn parsed<T, E>(
    shape: impl Strategy<Value = String>,
    parse: fn(String) -> Result<T, E>,
) -> impl Strategy<Value = T>
where
    T: std::fmt::Debug,
{
    shape.prop_filter_map("reserved or too long", move |text| parse(text).ok())
}

/// Parses one of the given literals.
fn one_of<T, E>(
    texts: &'static [&'static str],
    parse: fn(String) -> Result<T, E>,
) -> impl Strategy<Value = T>
where
    T: std::fmt::Debug,
{
    parsed(prop::sample::select(texts).prop_map(str::to_owned), parse)
}

/// Generates node names.
pub fn node_name() -> impl Strategy<Value = NodeName> {
    parsed(label(), NodeName::new)
}

/// Generates one of three node names.
pub(super) fn few_nodes() -> impl Strategy<Value = NodeName> {
    one_of(&["n1", "n2", "edge"], NodeName::new)
}

/// Generates module names.
pub fn module_name() -> impl Strategy<Value = ModuleName> {
    parsed(label(), ModuleName::new)
}

/// Generates one of three module names.
pub fn few_modules() -> impl Strategy<Value = ModuleName> {
    one_of(&["mail", "crm", "shop"], ModuleName::new)
}

/// Generates person names.
pub(super) fn person_name() -> impl Strategy<Value = PersonName> {
    parsed(label(), PersonName::new)
}

/// Generates tool names.
pub fn tool_name() -> impl Strategy<Value = ToolName> {
    parsed(word(), ToolName::new)
}

/// Generates one of three tool names.
pub(super) fn few_tools() -> impl Strategy<Value = ToolName> {
    one_of(&["send", "read", "provision_grant"], ToolName::new)
}

/// Generates event names of one to four tokens, occasionally with the maximum length of 200 bytes.
pub fn event_name() -> impl Strategy<Value = EventName> {
    let tokens = prop::collection::vec(word(), 1..=4);
    let longest = "[A-Za-z0-9]{63}\\.[A-Za-z0-9]{63}\\.[A-Za-z0-9]{63}\\.[A-Za-z0-9]{8}";
    let any = prop_oneof![19 => tokens.prop_map(|tokens| tokens.join(".")), 1 => longest];
    parsed(any, EventName::new)
}

/// Generates one of four event names, of which one is a prefix of another.
pub fn few_events() -> impl Strategy<Value = EventName> {
    one_of(&["sold", "sold.out", "left", "a"], EventName::new)
}

/// Generates instance names for controllers and gateways.
pub(super) fn instance_name() -> impl Strategy<Value = InstanceName> {
    parsed(label(), InstanceName::new)
}

/// Generates provision names.
pub(super) fn provision_name() -> impl Strategy<Value = ProvisionName> {
    parsed(label(), ProvisionName::new)
}

/// Generates enrolment token IDs.
pub(super) fn token_id() -> impl Strategy<Value = TokenId> {
    parsed(label(), TokenId::new)
}

/// Generates realm names of one to four labels, including Unicode.
pub fn realm_name() -> impl Strategy<Value = RealmName> {
    let plain = "[a-z]{1,8}(\\.[a-z]{2,5}){0,2}";
    let wide = "[^\\s\\p{C}./*>#%]{1,12}(\\.[^\\s\\p{C}./*>#%]{1,6}){0,3}";
    parsed(prop_oneof![plain, wide], RealmName::new)
}

/// Generates the consumer names of modules, nodes, the controller and the builder.
pub fn consumer_name() -> impl Strategy<Value = ConsumerName> {
    let module_consumer = (node_name(), module_name())
        .prop_map(|(node, module)| ConsumerName::for_module(&node, &module));
    let node_consumer = node_name().prop_map(|node| ConsumerName::for_node(&node));
    let fixed = one_of(&["controller", "builder"], ConsumerName::new);
    prop_oneof![3 => module_consumer, 1 => node_consumer, 1 => fixed]
}

/// Generates queue group names.
pub fn queue_group() -> impl Strategy<Value = QueueGroup> {
    parsed("[A-Za-z0-9_-]{1,127}", QueueGroup::new)
}

/// Generates principals of every kind.
pub fn principal() -> impl Strategy<Value = Principal> {
    prop_oneof![
        4 => (node_name(), module_name())
            .prop_map(|(node, module)| Principal::Module { node, module }),
        1 => node_name().prop_map(|node| Principal::Host { node }),
        1 => node_name().prop_map(|node| Principal::Builder { node }),
        1 => person_name().prop_map(|name| Principal::Person { name }),
        1 => instance_name().prop_map(|name| Principal::Controller { name }),
        1 => token_id().prop_map(|token| Principal::Enrolment { token }),
        1 => instance_name().prop_map(|name| Principal::Gateway { name }),
    ]
}
