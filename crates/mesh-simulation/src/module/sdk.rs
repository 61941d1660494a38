//! A module on `mesh-sdk`, as in production.

use std::sync::Arc;

use mesh_core::json::JsonText;
use mesh_core::manifest::{EventPattern, ToolRef};
use mesh_core::name::EventName;
use mesh_core::port::ErrorKind;
use mesh_core::tool::{ToolFailure, codes};
use mesh_sdk::{
    Broker, Emission, PublishError, ReceivedEvent, RequestError, ToolCall, ToolRequest,
};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tokio::task::JoinSet;

use super::handler::{self, Hands, Verbs};
use super::shelf::Shelf;
use super::{Module, Todo};
use crate::draw::seed_of;
use crate::wire::Wire;
use crate::{Calling, Draw, Ends, Given, Input, SimulationError};

/// What its handlers and its agenda share.
pub(super) struct Process {
    pub(super) module: Arc<Module>,
    pub(super) wire: Arc<Wire>,
    /// Its place on the mesh; none once it has ended, since a place lives as long as its handlers hold it.
    broker: Mutex<Option<Broker>>,
}

/// Lets go of the place when the process ends, however that is.
struct Ending(Arc<Process>);

impl Drop for Ending {
    fn drop(&mut self) {
        drop(self.0.broker.lock().take());
    }
}

/// Runs until it is dropped.
pub(super) async fn run(
    module: &Arc<Module>,
    wire: &Arc<Wire>,
    life: u64,
    tasks: &mut JoinSet<()>,
) -> Result<(), SimulationError> {
    let settings = &module.world.settings;
    let shelf = Shelf { store: Arc::clone(&module.handled), wire: Arc::clone(wire) };
    let broker = Broker::builder(wire.connection())
        .manifest(&module.manifest)
        .seed(seed_of(settings.seed, ("ids", &module.instance, life)))
        .handled(Arc::new(shelf))
        .retry(settings.retry)
        .build()
        .map_err(|error| module.failed(error))?;
    let process = Arc::new(Process {
        module: Arc::clone(module),
        wire: Arc::clone(wire),
        broker: Mutex::new(Some(broker.clone())),
    });
    let _ending = Ending(Arc::clone(&process));
    for filter in EventPattern::minimal_filters(&module.manifest.consumes) {
        let (process, pattern) = (Arc::clone(&process), filter.clone());
        let handle = move |received: ReceivedEvent| {
            let (process, pattern) = (Arc::clone(&process), pattern.clone());
            async move { handler::event(&*process, pattern, received).await }
        };
        broker.subscribe(filter, handle).await.map_err(|error| module.failed(error))?;
    }
    for tool in &module.manifest.tools {
        let of = ToolRef { module: module.instance.module.clone(), tool: tool.name.clone() };
        let process = Arc::clone(&process);
        let answer = move |call: ToolCall| {
            let (process, of) = (Arc::clone(&process), of.clone());
            async move { process.answer(of, call).await }
        };
        broker.handle(tool.name.clone(), answer).await.map_err(|error| module.failed(error))?;
    }
    drop(broker);
    module.started(wire);
    loop {
        while tasks.try_join_next().is_some() {}
        let (number, todo) = module.agenda.next(&module.world.clock).await;
        let process = Arc::clone(&process);
        match todo {
            Todo::Publish(input) => process.publish(number, input).await,
            Todo::Call(calling) => _ = tasks.spawn(async move { process.call(calling).await }),
        }
    }
}

impl Process {
    fn broker(&self) -> Option<Broker> {
        self.broker.lock().clone()
    }

    async fn publish(&self, number: u64, input: Input) {
        let told = self.module.world.unconfirmed(number);
        let said = match (input.id, self.broker()) {
            // An id of its own is nothing that the SDK takes.
            (Some(id), _) => {
                let emitting = super::ports::emit(
                    &self.module,
                    &self.wire,
                    input.event,
                    id,
                    input.body,
                    Some(input.at),
                );
                emitting.await.map_err(|error| (error.kind(), error.to_string()))
            }
            (None, Some(broker)) => {
                publish(&broker, input.event, &input.body).await.map_err(|error| match &error {
                    PublishError::Transport(error) => (error.kind(), error.to_string()),
                    other => (ErrorKind::Invalid, other.to_string()),
                })
            }
            (None, None) => return,
        };
        told.end(said);
    }

    async fn call(&self, Calling { tool, body, timeout, .. }: Calling) {
        if let Some(broker) = self.broker() {
            let request = ToolRequest::new(tool.module, tool.tool).timeout(timeout);
            if let Err(error) = ask(&broker, request, &body).await {
                tracing::debug!(%error, "a call came to nothing");
            }
        }
    }

    async fn answer(&self, tool: ToolRef, call: ToolCall) -> Result<Box<RawValue>, ToolFailure> {
        let module = &self.module;
        let null = || RawValue::from_string("null".to_owned());
        let broken = |error| ToolFailure::new(codes::FAILED, format!("the answer: {error}"));
        let Some(behaviour) = module.behaviour() else {
            return null().map_err(broken);
        };
        let seed = module.world.settings.seed;
        let mut draw = Draw::of(seed, (&module.consumer, &tool, call.input.as_bytes(), "call"));
        let given = Given::Call { tool, body: call.input };
        let reaction = behaviour.react(&given, &mut draw);
        self.pass(reaction.takes).await;
        match reaction.ends {
            Ends::Well | Ends::CrashingBeforeAck => {}
            Ends::Failing | Ends::Rejecting => {
                return Err(ToolFailure::new(codes::FAILED, "as the simulation has it"));
            }
            Ends::Crashing => {
                self.wire.crash();
                return Err(ToolFailure::new(codes::FAILED, "the process is gone"));
            }
        }
        match reaction.answer {
            Some(answer) => RawValue::from_string(answer.as_str().to_owned()).map_err(broken),
            None => null().map_err(broken),
        }
    }
}

impl Hands for Process {
    fn module(&self) -> &Module {
        &self.module
    }

    fn wire(&self) -> &Wire {
        &self.wire
    }
}

impl Verbs for Process {
    async fn emit(&self, event: EventName, body: &JsonText) -> Result<(), String> {
        let broker = self.broker().ok_or("the process is gone")?;
        publish(&broker, event, body).await.map_err(|error| error.to_string())
    }

    async fn ask(&self, tool: ToolRef, body: &JsonText) -> Result<(), String> {
        let broker = self.broker().ok_or("the process is gone")?;
        let request = ToolRequest::new(tool.module, tool.tool);
        ask(&broker, request, body).await.map_err(|error| error.to_string())
    }
}

async fn publish(broker: &Broker, event: EventName, body: &JsonText) -> Result<(), PublishError> {
    let data: &RawValue =
        serde_json::from_str(body.as_str()).map_err(mesh_core::json::EmitError::Serialize)?;
    broker.publish(Emission::new(event), data).await.map(drop)
}

async fn ask(broker: &Broker, request: ToolRequest, body: &JsonText) -> Result<(), RequestError> {
    let input: &RawValue = serde_json::from_str(body.as_str())
        .map_err(|error| RequestError::Input(mesh_core::json::EmitError::Serialize(error)))?;
    broker.request::<_, _, IgnoredAny>(request, input).await.map(drop)
}
