//! Generates the operations ("probes") to check for a user: operations that it may perform,
//! operations that other users may perform, slightly altered versions of both, and forbidden
//! operations.

use mesh_core::permissions::{Direction, Rule};
use mesh_core::port::QueueGroup;
use mesh_core::subject::{Filter, Subject};
use mesh_policy::compose::{Composition, User};
use mesh_policy::perm::Action;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// Publish subjects that most or all users must be denied. `N` is replaced by a node, `M` by a
/// module and `D` by a durable consumer.
const FORBIDDEN: &[&str] = &[
    "$JS.API.STREAM.DELETE.EVENTS",
    "$JS.API.STREAM.CREATE.X",
    "$JS.API.STREAM.MSG.GET.EVENTS",
    "$JS.API.DIRECT.GET.NODES.mesh.node.N.declare",
    "$JS.API.CONSUMER.CREATE.EVENTS.D",
    "$JS.API.CONSUMER.MSG.NEXT.EVENTS.D",
    "$JS.API.INFO",
    "$JS.FC.EVENTS.D.x",
    "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.D",
    "$SYS.REQ.SERVER.PING",
    "$SYS.REQ.ACCOUNT.EDGE.CONNZ",
    "_R_.abcdef",
    "_GR_.abcdef.abcdef.x",
    "$GR.abcdef",
    "$KV.B.key",
    "mesh.node.N.declare",
    "mesh.build.request",
    "mesh.control.enrol",
    "mesh.control.built",
    "mesh.control.N.report",
    "mesh.control.N.alive",
    "mesh.control.N",
    "mesh.ask.N.credential",
    "mesh.events.dead",
    "mesh.events.M.x",
    "mesh.replay.D.M.x",
    "mesh.deliver.EVENTS.D.x",
    "mesh.info.D",
    "mesh.deliver.CONTROL.controller",
    "mesh.tools.M.provision_grant",
    "mesh.tools.M.provision_withdraw",
    "$JS.ACK.EVENTS.D.1.2.3.4.5",
    "$JS.ACK.EVENTS.D.1.2.3.4",
    "$JS.ACK.EVENTS.D.1.2.3.4.5.6",
    "$JS.ACK.hub.hash.EVENTS.D.1.2.3.4.5.x",
    "$JS.ACK.hub.hash.EVENTS.D.1.2.3.4",
    "$JS.ACK.NODES.N.1.2.3.4.5",
    "$JS.ACK.BUILDS.builder.1.2.3.4.5",
    "$JS.ACK.CONTROL.controller.1.2.3.4.5",
    "_INBOX.M.N.ack.00000000000000000000000000000001",
    "_INBOX.M.N.echo.00000000000000000000000000000001",
    "_INBOX.M.N.M.00000000000000000000000000000001",
    "_INBOX.controller.c1.ack.01",
    "_INBOX.controller.c1.M.01",
    "_INBOX.host.N.controller.01",
    "_INBOX.enrol.t1.reply",
    "public.ingress.acme%2Ecom",
];

/// Subject filters that most or all users must be denied.
const TOO_WIDE: &[&str] = &[
    ">",
    "*",
    "*.>",
    "mesh.>",
    "mesh.*.>",
    "mesh.events.>",
    "mesh.events.*.>",
    "mesh.tools.>",
    "mesh.tools.M.*",
    "mesh.tools.M.>",
    "mesh.deliver.>",
    "mesh.deliver.*.*",
    "mesh.ask.>",
    "mesh.ask.*.*",
    "mesh.ask.*.>",
    "mesh.control.>",
    "mesh.control.*.*",
    "mesh.control.*.>",
    "_INBOX.>",
    "_INBOX.*.>",
    "_INBOX.M.>",
    "_INBOX.M.N.>",
    "_INBOX.*.N.>",
    "_INBOX.controller.>",
    "$JS.>",
    "$SYS.>",
    "_R_.>",
];

/// The rules and names of one mesh, from which probes are generated.
pub struct Probes {
    rules: Vec<(Direction, Rule)>,
    known_tokens: Vec<String>,
    nodes: Vec<String>,
    modules: Vec<String>,
    groups: Vec<QueueGroup>,
}

impl Probes {
    pub fn new(composition: &Composition) -> Self {
        let grants = composition.users().iter().flat_map(User::grants);
        let rules: Vec<(Direction, Rule)> =
            grants.map(|grant| (grant.direction, grant.rule.clone())).collect();
        let tokens = rules.iter().flat_map(|(_, rule)| rule.filter.tokens());
        let mut known_tokens: Vec<String> = tokens.map(str::to_owned).collect();
        known_tokens.sort();
        known_tokens.dedup();
        let or_placeholder = |mut names: Vec<String>| {
            if names.is_empty() {
                names.push("none".to_owned());
            }
            names
        };
        let mesh = composition.mesh();
        let mut groups: Vec<QueueGroup> =
            rules.iter().filter_map(|(_, rule)| rule.group.clone()).collect();
        groups.extend(
            ["serve", "other", "_sys_", "Serve"].map(|name| QueueGroup::new(name).unwrap()),
        );
        Self {
            rules,
            known_tokens,
            nodes: or_placeholder(mesh.nodes().iter().map(ToString::to_string).collect()),
            modules: or_placeholder(mesh.modules().map(|m| m.manifest.name.to_string()).collect()),
            groups,
        }
    }

    /// Returns one matching operation for each of the user's grants.
    pub fn own_grants(&self, user: &User, rng: &mut StdRng) -> Vec<Action> {
        let grants = user.grants().iter();
        grants.filter_map(|grant| self.exact(grant.direction, &grant.rule, rng)).collect()
    }

    /// Returns a random operation.
    pub fn next_probe(&self, user: &User, rng: &mut StdRng) -> Action {
        loop {
            let action = match rng.random_range(0..10) {
                0 => self.forbidden(rng),
                1 => self.too_wide(rng),
                2..=4 if !user.grants().is_empty() => {
                    let grant = user.grants().choose(rng).unwrap();
                    self.near_miss(grant.direction, &grant.rule, rng)
                }
                _ => {
                    let (direction, rule) = self.rules.choose(rng).unwrap();
                    if rng.random_bool(0.5) {
                        self.exact(*direction, rule, rng)
                    } else {
                        self.near_miss(*direction, rule, rng)
                    }
                }
            };
            // Retry if the result is not a valid subject, because the transport ports cannot
            // express it.
            if let Some(action) = action {
                return action;
            }
        }
    }

    fn exact(&self, direction: Direction, rule: &Rule, rng: &mut StdRng) -> Option<Action> {
        match direction {
            Direction::Publish => self.publish(&self.example_subject(&rule.filter, rng), rng),
            Direction::Subscribe => {
                Some(Action::Subscribe { filter: rule.filter.clone(), group: rule.group.clone() })
            }
        }
    }

    fn near_miss(&self, direction: Direction, rule: &Rule, rng: &mut StdRng) -> Option<Action> {
        // Sometimes publish to a subscribe rule's subject, and vice versa.
        let direction = match direction {
            same if rng.random_bool(0.9) => same,
            Direction::Publish => Direction::Subscribe,
            Direction::Subscribe => Direction::Publish,
        };
        match direction {
            Direction::Publish => {
                let text = self.mutate(&self.example_subject(&rule.filter, rng), rng);
                self.publish(&text, rng)
            }
            Direction::Subscribe => {
                let text = match rng.random_range(0..3) {
                    0 => rule.filter.to_string(),
                    1 => self.example_subject(&rule.filter, rng),
                    _ => self.widen(&rule.filter, rng),
                };
                let text = if rng.random_bool(0.4) { self.mutate(&text, rng) } else { text };
                let group = match rng.random_range(0..3) {
                    0 => None,
                    1 => rule.group.clone(),
                    _ => self.groups.choose(rng).cloned(),
                };
                Some(Action::Subscribe { filter: Filter::new(text).ok()?, group })
            }
        }
    }

    fn forbidden(&self, rng: &mut StdRng) -> Option<Action> {
        let text = self.expand(FORBIDDEN.choose(rng)?, rng);
        self.publish(&text, rng)
    }

    fn too_wide(&self, rng: &mut StdRng) -> Option<Action> {
        let filter = Filter::new(self.expand(TOO_WIDE.choose(rng)?, rng)).ok()?;
        let group = if rng.random_bool(0.5) { self.groups.choose(rng).cloned() } else { None };
        Some(Action::Subscribe { filter, group })
    }

    fn publish(&self, subject: &str, rng: &mut StdRng) -> Option<Action> {
        let subject = Subject::new(subject).ok()?;
        let reply = match rng.random_range(0..8) {
            0 => Some("_R_.abcdef.x".to_owned()),
            1 => Some(self.expand("$JS.ACK.EVENTS.D.1.2.3.4.5", rng)),
            2 => Some(self.expand(FORBIDDEN.choose(rng)?, rng)),
            3 => Some(self.example_subject(&self.rules.choose(rng)?.1.filter, rng)),
            4 => Some(subject.to_string()),
            _ => None,
        };
        let reply = reply.map(Subject::new).transpose().ok()?;
        Some(Action::Publish { subject, reply })
    }

    /// Returns a random subject that matches `filter`.
    pub fn example_subject(&self, filter: &Filter, rng: &mut StdRng) -> String {
        let mut tokens: Vec<String> = Vec::new();
        for token in filter.tokens() {
            match token {
                "*" => tokens.push(self.random_token(rng)),
                ">" => {
                    for _ in 0..rng.random_range(1..=2) {
                        tokens.push(self.random_token(rng));
                    }
                }
                literal => tokens.push(literal.to_owned()),
            }
        }
        tokens.join(".")
    }

    fn widen(&self, filter: &Filter, rng: &mut StdRng) -> String {
        let mut tokens: Vec<&str> = filter.tokens().collect();
        let index = rng.random_range(0..tokens.len());
        if rng.random_bool(0.5) {
            tokens[index] = "*";
        } else {
            tokens.truncate(index);
            tokens.push(">");
        }
        tokens.join(".")
    }

    /// Adds, removes or changes one token.
    fn mutate(&self, text: &str, rng: &mut StdRng) -> String {
        let mut tokens: Vec<String> = text.split('.').map(str::to_owned).collect();
        let index = rng.random_range(0..tokens.len());
        match rng.random_range(0..7) {
            0 if tokens.len() > 1 => _ = tokens.remove(index),
            1 => tokens.insert(index, self.random_token(rng)),
            2 => tokens.push(self.random_token(rng)),
            3 => tokens[index] = swap_case(&tokens[index]),
            4 => _ = tokens[index].pop(),
            5 => tokens[index].push('x'),
            _ => tokens[index] = self.random_token(rng),
        }
        tokens.join(".")
    }

    fn expand(&self, text: &str, rng: &mut StdRng) -> String {
        let node = self.nodes.choose(rng).unwrap();
        let module = self.modules.choose(rng).unwrap();
        let tokens = text.split('.').map(|token| match token {
            "N" => node.clone(),
            "M" => module.clone(),
            "D" => format!("{node}_{module}"),
            other => other.to_owned(),
        });
        tokens.collect::<Vec<_>>().join(".")
    }

    fn random_token(&self, rng: &mut StdRng) -> String {
        let token = self.known_tokens.choose(rng).unwrap();
        if matches!(token.as_str(), "*" | ">") { "w".to_owned() } else { token.clone() }
    }
}

fn swap_case(text: &str) -> String {
    let swap =
        |c: char| if c.is_lowercase() { c.to_ascii_uppercase() } else { c.to_ascii_lowercase() };
    text.chars().map(swap).collect()
}
