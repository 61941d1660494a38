//! Virtual time, the network and the event loop.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use mesh_core::guard::Now;
use mesh_core::mx::{MailboxKind, ReplyId, Topic};
use mesh_core::name::RealmName;
use mesh_core::subject::Subject;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::router::Routes;
use crate::testing::{now_at, realm};

use super::node::Node;

const REALMS: usize = 50;
/// The duration of the workload and faults, in milliseconds.
const ACTIVE_MILLIS: u64 = 40_000;
const MAX_EVENTS: u64 = 300_000;
/// The maximum lateness of a timer, in milliseconds.
pub(super) const MAX_TIMER_DELAY: u64 = 400;

/// An event at one node.
#[derive(Debug)]
pub(super) enum Event {
    Workload,
    Crash,
    Start,
    /// Partitions the nodes by their bit in the mask.
    Partition(u64),
    Mailbox(MailboxKind, Bytes),
    RouterInbox(Bytes),
    /// A message from the gateway to a component.
    Local(Subject, Bytes),
    LocalReply(ReplyId, Bytes),
    Timer,
    /// The caller of the request with this token stops waiting.
    Cancel(usize),
    /// The node emits the event that other realms can lease.
    Emit,
}

/// The true sender and destination of a message. A message is identified by its *token*, which is
/// its index in [`Simulation::messages`].
pub(super) struct SentMessage {
    pub(super) from: RealmName,
    pub(super) to: RealmName,
    /// The reason why no component may receive the message.
    pub(super) forbidden: Option<&'static str>,
}

pub(super) struct Simulation {
    pub(super) rng: StdRng,
    /// The time in milliseconds.
    pub(super) now: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) messages: Vec<SentMessage>,
    /// Valid messages that an attacker can replay.
    pub(super) captured: Vec<(Subject, Bytes)>,
    /// Whether gateways have very low limits.
    pub(super) low_limits: bool,
    /// Whether there are two more routers that are each other's parent.
    pub(super) has_loop: bool,
    pub(super) timer_delay: u64,
    loss_percent: u32,
    duplicate_percent: u32,
    max_latency: u64,
    partition: u64,
    by_realm: HashMap<RealmName, usize>,
    /// Events by time and insertion order.
    queue: BTreeMap<(u64, u64), (usize, Event)>,
    scheduled: u64,
    covered: BTreeSet<&'static str>,
    hasher: DefaultHasher,
}

impl Simulation {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let has_loop = rng.random_ratio(1, 3);
        let routes = random_tree(has_loop, &mut rng).into_iter();
        let nodes: Vec<_> = routes.map(|routes| Node::new(routes, rng.random())).collect();
        let percentages = [0, 0, 2, 10, 30];
        let mut simulation = Self {
            now: 0,
            by_realm: nodes.iter().map(|node| node.realm.clone()).zip(0..).collect(),
            nodes,
            messages: Vec::new(),
            captured: Vec::new(),
            low_limits: rng.random_ratio(1, 4),
            has_loop,
            timer_delay: *[0, MAX_TIMER_DELAY].choose(&mut rng).unwrap(),
            loss_percent: *percentages.choose(&mut rng).unwrap(),
            duplicate_percent: *percentages.choose(&mut rng).unwrap(),
            max_latency: *[2, 50, 400, 3_000].choose(&mut rng).unwrap(),
            partition: 0,
            queue: BTreeMap::new(),
            scheduled: 0,
            covered: BTreeSet::new(),
            hasher: DefaultHasher::new(),
            rng,
        };
        (0..simulation.nodes.len()).for_each(|node| simulation.start(node));
        for _ in 0..simulation.rng.random_range(0..12) {
            simulation.schedule_fault(Event::Crash, Event::Start);
        }
        for _ in 0..simulation.rng.random_range(0..4) {
            let mask = simulation.rng.random();
            simulation.schedule_fault(Event::Partition(mask), Event::Partition(0));
        }
        for _ in 0..simulation.rng.random_range(80..160) {
            let delay = simulation.rng.random_range(0..ACTIVE_MILLIS);
            let node = simulation.random_node();
            simulation.schedule(delay, node, Event::Workload);
        }
        simulation
    }

    fn schedule_fault(&mut self, fault: Event, recovery: Event) {
        let start = self.rng.random_range(0..ACTIVE_MILLIS);
        let node = self.random_node();
        let duration = self.rng.random_range(1..8_000);
        self.schedule(start, node, fault);
        self.schedule(start + duration, node, recovery);
    }

    /// Runs until no event is left. Returns a hash of all traffic and the situations that occurred.
    pub(super) fn run(mut self) -> (u64, BTreeSet<&'static str>) {
        while let Some(((time, _), (node, event))) = self.queue.pop_first() {
            assert!(self.scheduled < MAX_EVENTS, "the simulation does not terminate");
            self.now = time;
            match event {
                Event::Workload => self.generate(node),
                Event::Crash => self.crash(node),
                Event::Start => self.start(node),
                Event::Partition(mask) => self.partition = mask,
                Event::Mailbox(kind, bytes) => self.receive(node, kind, &bytes),
                Event::RouterInbox(bytes) => self.route(node, &bytes),
                Event::Local(subject, bytes) => self.handle(node, &subject, &bytes),
                Event::LocalReply(id, bytes) => self.receive_local_reply(node, id, &bytes),
                Event::Timer => self.fire_timer(node),
                Event::Cancel(token) => self.cancel(node, token),
                Event::Emit => self.emit(node),
            }
        }
        self.nodes.iter().for_each(Node::assert_idle);
        (self.hasher.finish(), self.covered)
    }

    pub(super) fn schedule(&mut self, delay: u64, node: usize, event: Event) {
        self.scheduled += 1;
        self.queue.insert((self.now + delay, self.scheduled), (node, event));
    }

    pub(super) fn clock(&self) -> Now {
        now_at(self.now.try_into().unwrap())
    }

    pub(super) fn cover(&mut self, situation: &'static str) {
        self.covered.insert(situation);
    }

    pub(super) fn random_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes.len())
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    /// Publishes on the backbone, which delays the message and may lose or duplicate it.
    pub(super) fn send(&mut self, from: usize, subject: &Subject, bytes: &Bytes) {
        (self.now, subject.as_str(), bytes).hash(&mut self.hasher);
        let (realm, mailbox) = match subject.as_str().parse() {
            Ok(Topic::Mailbox(kind, realm)) => (realm, Some(kind)),
            Ok(Topic::RouteInbox(realm, _)) => (realm, None),
            _ => panic!("{subject} is not a backbone topic"),
        };
        let Some(&to) = self.by_realm.get(&realm) else { return self.cover("unknown realm") };
        let duplicated = self.rng.random_ratio(self.duplicate_percent, 100);
        if duplicated {
            self.cover("duplicated");
        }
        for _ in 0..=u8::from(duplicated) {
            let partitioned = (self.partition >> from ^ self.partition >> to) & 1 == 1;
            if partitioned || self.rng.random_ratio(self.loss_percent, 100) {
                self.cover("lost");
                continue;
            }
            let event = match mailbox {
                Some(kind) => Event::Mailbox(kind, bytes.clone()),
                None => Event::RouterInbox(bytes.clone()),
            };
            let latency = self.rng.random_range(1..=self.max_latency);
            self.schedule(latency, to, event);
        }
    }
}

/// Returns a tree in which most realms are named after their parent.
fn random_tree(with_loop: bool, rng: &mut StdRng) -> Vec<Routes> {
    let mut tree = vec![Routes::new(realm("root"))];
    for number in 1..REALMS {
        let parent = &mut tree[rng.random_range(number.saturating_sub(12)..number)];
        let prefix = if rng.random_ratio(1, 10) { "z" } else { &format!("{}.n", parent.realm()) };
        let name = realm(&format!("{prefix}{number}"));
        parent.add_child(name.clone()).unwrap();
        let routes = Routes::new(name).with_parent(parent.realm().clone()).unwrap();
        tree.push(routes);
    }
    if with_loop {
        for (name, parent) in [("loop-a", "loop-b"), ("loop-b", "loop-a")] {
            let mut routes = Routes::new(realm(name)).with_parent(realm(parent)).unwrap();
            // This child is in the subtrees of both routers, so neither drops its messages with
            // `DropReason::Transit`.
            routes.add_child(realm("loop-child")).unwrap();
            tree.push(routes);
        }
    }
    tree
}
