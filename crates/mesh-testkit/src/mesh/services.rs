//! Runs typed services, and publishes and calls on behalf of the test.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::identity::{Instance, Principal};
use mesh_core::name::ModuleName;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Clock as _, Connection};
use mesh_cutover::Phase;
use mesh_manifest::{DiagnosticKind, Diagnostics, Mesh, ModuleManifest};
use mesh_policy::compose::{ComposeOptions, Composition};
use mesh_sdk::{Broker, PublishError, Published, RequestError, RequestOnly, ToolRequest};
use mesh_service::{Client, Event, Extension, Service, Tool};
use mesh_transport_mem::InMemoryMesh;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::history::{History, split_event_name};
use super::{SetupError, TestMesh, fail, or_fail};
use crate::fixtures::node;

/// The only node of a mesh without a mesh file.
const NODE: &str = "n1";

/// A [`Service`] with any type of state, for [`TestMesh::from_services`].
pub trait AnyService: Sync {
    /// Returns the manifest that the code declares.
    ///
    /// # Errors
    /// Fails like [`Service::manifest`].
    fn manifest(&self) -> Result<ModuleManifest, mesh_service::Error>;
}

impl<S: Send + Sync + 'static> AnyService for Service<S> {
    fn manifest(&self) -> Result<ModuleManifest, mesh_service::Error> {
        Self::manifest(self)
    }
}

impl TestMesh {
    /// Creates a mesh of `services` and starts them. The [module documentation](super) has an example.
    ///
    /// # Errors
    /// Fails like [`from_services`](Self::from_services) and [`start`](Self::start).
    pub async fn run(services: impl Into<Vec<Service>>) -> Result<Self, SetupError> {
        let services = services.into();
        let declared = Vec::from_iter(services.iter().map(|it| -> &dyn AnyService { it }));
        let mesh = Self::from_services(&declared).await?;
        for service in services {
            mesh.start(service).await?;
        }
        Ok(mesh)
    }

    /// Creates a mesh from the manifests of `services`, on the node `n1`, without starting them.
    /// They need no [state](Service::with_state).
    ///
    /// # Errors
    /// Fails if a service is invalid, or calls a tool that none of them serves.
    pub fn from_services(
        services: &[&dyn AnyService],
    ) -> impl Future<Output = Result<Self, SetupError>> + use<> {
        let manifests: Result<Vec<_>, _> = services.iter().map(|it| it.manifest()).collect();
        async move {
            let mesh = Mesh::on_one_node(&node(NODE), manifests?).map_err(explain)?;
            let composition = Composition::from_mesh(&mesh, mesh.bus(), &ComposeOptions::default());
            Self::from_composition(or_fail("compose the mesh", composition)).await
        }
    }

    /// Starts `service` with the permissions that the mesh gives its module, and returns its client.
    /// For a module on several nodes, each call starts the instance on the next node.
    ///
    /// # Errors
    /// Fails if the service is invalid or the broker refuses it.
    ///
    /// # Panics
    /// Panics if the mesh has no such module, or the service already runs on all of its nodes.
    pub async fn start(&self, service: Service) -> Result<Client, SetupError> {
        let instance = self.vacant_instance(&service.manifest()?.name);
        let connection = self.connect(instance.clone().into())?;
        for extension in service.extensions() {
            extension.use_test_clock(Arc::new(self.clock().clone()));
        }
        let service = service.configure(self.instrument(instance.clone()));
        let handle = self.run_until(service.start_on(connection)).await?;
        let client = handle.client().clone();
        self.brokers.lock().insert(instance.clone(), client.broker().clone());
        self.services.lock().insert(instance, handle);
        Ok(client)
    }

    fn vacant_instance(&self, module: &ModuleName) -> Instance {
        let nodes = self.assigned(module.as_str()).nodes.iter();
        nodes
            .map(|node| Instance { node: node.clone(), module: module.clone() })
            .find(|instance| !self.services.lock().contains_key(instance))
            .unwrap_or_else(|| fail(&format!("{module} already runs on all of its nodes")))
    }

    /// [Settles](Self::settle), lets `duration` pass, and settles again. Each delayed event of an outbox
    /// is published and handled at its own time, also if it was added on the way.
    ///
    /// # Panics
    /// Panics like `settle`.
    pub async fn advance(&self, duration: Duration) -> History {
        self.settle().await;
        let end = self.clock().monotonic().saturating_add(duration);
        loop {
            let history = self.settle().await;
            let remaining = end.saturating_sub(self.clock().monotonic());
            if remaining.is_zero() {
                return history;
            }
            let clients =
                Vec::from_iter(self.services.lock().values().map(|it| it.client().clone()));
            let timers = clients.iter().flat_map(Client::extensions).map(Extension::next_timer);
            self.clock()
                .skip(join_all(timers).await.into_iter().flatten().fold(remaining, Ord::min));
        }
    }

    /// Returns a service with an extension that has work in progress, such as an outbox.
    pub(super) async fn busy_service(&self) -> Option<Instance> {
        let clients: Vec<_> = (self.services.lock().iter())
            .map(|(instance, handle)| (instance.clone(), handle.client().clone()))
            .collect();
        for (instance, client) in clients {
            let checks = join_all(client.extensions().map(Extension::is_idle));
            if checks.await.contains(&false) {
                return Some(instance);
            }
        }
        None
    }

    /// Publishes `event` on behalf of its emitter, which need not be part of the mesh.
    ///
    /// # Errors
    /// Fails like [`Broker::publish`]. An emitter in the mesh must declare the event.
    ///
    /// # Panics
    /// Panics if the event's name is a pattern, or if its emitter is missing from a rehearsal.
    pub async fn publish<E: Event + Serialize>(
        &self,
        event: &E,
    ) -> Result<Published, PublishError> {
        self.publish_named(E::NAME, event).await
    }

    /// Like [`publish`](Self::publish), with a name such as `shop.order.placed` and any payload.
    ///
    /// # Errors
    /// Fails and panics like [`publish`](Self::publish).
    pub async fn publish_named(
        &self,
        name: &str,
        payload: &(impl Serialize + Sync + ?Sized),
    ) -> Result<Published, PublishError> {
        let Some((module, event)) = split_event_name(name) else {
            fail(&format!("cannot publish {name}: expected <module>.<event> without wildcards"))
        };
        self.run_until(self.emitter(module).publish(event.as_str(), payload)).await
    }

    /// Returns the broker of `module`, or a stand-in if it runs on no node of this mesh.
    fn emitter(&self, module: ModuleName) -> Broker {
        let mut instances = self.composition().mesh().instances();
        if let Some(instance) = instances.find(|instance| instance.module == module) {
            return self.broker_on(instance.node.as_str(), module.as_str());
        }
        // The orchestrator would not move a stand-in to the target broker.
        assert!(
            self.rehearsal.is_none(),
            "a rehearsal needs every emitter; add {module} to the mesh"
        );
        let instance = Instance { node: node(NODE), module };
        let mut brokers = self.brokers.lock();
        let broker = brokers.entry(instance.clone()).or_insert_with(|| {
            let connection = self.connect_unrestricted(self.mesh(), instance.clone().into());
            let configure = self.instrument(instance);
            or_fail("build a stand-in", configure(Broker::builder(connection)).build())
        });
        broker.clone()
    }

    /// Calls a tool as the person `test`, who may call any tool.
    ///
    /// # Errors
    /// Fails like [`Broker::request`].
    pub async fn call<T>(&self, input: &T) -> Result<T::Output, RequestError>
    where
        T: Tool + Serialize,
        T::Output: DeserializeOwned,
    {
        let module_and_tool = T::NAME.split_once('.').unwrap_or((T::NAME, ""));
        let request = ToolRequest::try_from(module_and_tool)?.timeout(T::TIMEOUT);
        let person = Principal::Person { name: "test".parse()? };
        let connection = self.connect_unrestricted(self.active_mesh().await, person);
        let caller =
            or_fail("build the caller", Broker::builder(connection).build_scoped::<RequestOnly>());
        self.run_until(caller.request(request, input)).await
    }

    /// Returns the mesh that carries the traffic, which changes during a cutover.
    async fn active_mesh(&self) -> &InMemoryMesh {
        let Some(rehearsal) = &self.rehearsal else { return self.mesh() };
        match Phase::read(&*rehearsal.ports().journal).await {
            Ok(Phase::Switched | Phase::Finishing | Phase::Finished) => rehearsal.target(),
            _ => rehearsal.source(),
        }
    }

    fn connect_unrestricted(&self, mesh: &InMemoryMesh, principal: Principal) -> Connection {
        let connection = mesh.broker().connect(principal, Permissions::allow_all());
        self.faults().wrap_logged(or_fail("connect", connection), &self.log)
    }
}

/// The usual diagnostic for an unknown tool points into a manifest file, which a service lacks.
fn explain(diagnostics: Diagnostics) -> SetupError {
    let missing = diagnostics.iter().find_map(|diagnostic| match &diagnostic.kind {
        DiagnosticKind::UnknownTool { tool, .. } => Some(tool.clone()),
        _ => None,
    });
    missing.map_or(SetupError::Mesh(diagnostics), SetupError::MissingTool)
}
