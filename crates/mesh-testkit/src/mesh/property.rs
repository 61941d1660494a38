//! Support for property tests, whose bodies are synchronous.

use mesh_core::event::EventPattern;
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use super::{History, SetupError, TestMesh, history, or_fail};

/// Runs one case of an async property on a new single-threaded runtime. `?` and `prop_assert!` work
/// inside it. [`declared_event`] has an example.
///
/// # Errors
/// Returns the error of `case`.
pub fn run_case(case: impl Future<Output = TestCaseResult>) -> TestCaseResult {
    block_on(case)
}

fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    or_fail("create a runtime", runtime).block_on(future)
}

/// Generates the name of an event that a mesh's manifests or services declare, such as
/// `shop.order.placed`. Pass any constructor of [`TestMesh`], without awaiting it.
///
/// Use it to build sequences of events. To check a rule for each single event, loop over
/// [`TestMesh::declared_events`] instead, because a random sample can miss the one that breaks it.
///
/// ```no_run
/// use mesh_testkit::mesh::{TestMesh, run_case};
/// use mesh_testkit::strategies::declared_event;
/// use proptest::{collection::vec, proptest};
///
/// proptest!(|(events in vec(declared_event(TestMesh::from_file("mesh.toml")), 1..12))| {
///     run_case(async {
///         let history = TestMesh::from_file("mesh.toml").await?.route(&events).await;
///         assert!(history.events(">").iter().all(|event| event.deliveries("audit") == 1));
///         Ok(())
///     })?;
/// });
/// ```
///
/// # Panics
/// Panics if the mesh is invalid or declares no event, or if it is called from async code.
pub fn declared_event(
    mesh: impl Future<Output = Result<TestMesh, SetupError>>,
) -> BoxedStrategy<String> {
    let names = block_on(async { or_fail("create the mesh", mesh.await).declared_events() });
    prop::sample::select(names).boxed()
}

impl TestMesh {
    /// Returns the sorted names of all events that the modules emit, or consume by name from a
    /// module outside the mesh.
    ///
    /// ```no_run
    /// # async fn test() -> Result<(), mesh_testkit::mesh::SetupError> {
    /// let mesh = mesh_testkit::mesh::TestMesh::from_file("mesh.toml").await?;
    /// let events = mesh.declared_events();
    /// let history = mesh.route(&events).await;
    /// for event in &events {
    ///     assert_eq!(history.single_event(event).deliveries("audit"), 1, "{event}");
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// Panics if there are none, because a test of each would then pass without checking anything.
    #[must_use]
    pub fn declared_events(&self) -> Vec<String> {
        let names = history::declared_events(self.composition().mesh());
        assert!(!names.is_empty(), "cannot list the events: the mesh declares none");
        Vec::from_iter(names)
    }

    /// Shows where the manifests route `events`, without running your handlers. Each event is
    /// published with a `null` payload, and each module acknowledges whatever it consumes.
    ///
    /// # Panics
    /// Panics if a module has already started, or an event cannot be published.
    pub async fn route(self, events: &[impl AsRef<str> + Sync]) -> History {
        self.assert_not_started("route");
        for instance in self.composition().mesh().instances() {
            let module = instance.module.as_str();
            let broker = self.broker_on(instance.node.as_str(), module);
            for filter in EventPattern::minimal_filters(&self.assigned(module).manifest.consumes) {
                let subscribe = broker.subscribe(filter.as_str(), |_| async { Ok(()) });
                or_fail("subscribe", self.run_until(subscribe).await);
            }
        }
        for event in events {
            or_fail("publish", self.publish_named(event.as_ref(), &()).await);
        }
        self.settle().await
    }
}
