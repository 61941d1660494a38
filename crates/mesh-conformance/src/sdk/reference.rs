//! The Rust SDK's driver, which `mesh conformance driver` runs.
//!
//! It is also the example for other drivers. Each command is one call to the SDK's public API. A
//! driver must not retry, validate or deduplicate anything itself, because the cases would then
//! test the driver instead of the SDK.

use std::error::Error;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{env, fs, future};

use mesh_manifest::{BUILT_IN_SDK, ModuleManifest, SdkCapability};
use mesh_sdk::core::event::EventId;
use mesh_sdk::core::identity::Principal;
use mesh_sdk::core::provision::ProvisionKey;
use mesh_sdk::core::tool::ToolFailure;
use mesh_sdk::provision::{GrantContext, Provider, Provisioner, Provisions};
use mesh_sdk::{
    Broker, HandlerError, Handlers, OutgoingEvent, ReceivedEvent, RequestError, SubscribeOptions,
    ToolCall, ToolRequest,
};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::sdk::protocol::{
    Command, ErrorKind, Event, Failure, HandlerOutcome, MANIFEST_ENV_VAR, Output, Reply, VERSION,
};

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long running handlers may take after the end of input.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

type CommandError = Box<dyn Error + Send + Sync>;

/// Executes the commands on stdin until it ends, and then closes the connection.
///
/// # Errors
/// Fails if stdin cannot be read. A command that fails is reported on stdout instead.
pub async fn run() -> io::Result<()> {
    let capabilities = SdkCapability::ALL.to_vec();
    print(&Output::Hello { protocol: VERSION, sdk: BUILT_IN_SDK.to_owned(), capabilities });

    let mut broker = None;
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        print(&execute(&mut broker, &line).await.map_or_else(|it| error_output(&*it), Output::Ok));
    }
    if let Some(broker) = broker {
        broker.close(CLOSE_TIMEOUT).await;
    }
    Ok(())
}

/// Writes and flushes one line. The lock keeps the lines of concurrent handlers apart.
fn print(output: &Output) {
    let mut stdout = io::stdout().lock();
    // If the runner has gone, stdin ends too, which stops the driver.
    let _ = writeln!(stdout, "{}", json!(output)).and_then(|()| stdout.flush());
}

async fn execute(broker: &mut Option<Broker>, line: &str) -> Result<Reply, CommandError> {
    let connected = broker.as_ref().ok_or("not connected; send `connect` first");
    match serde_json::from_str(line)? {
        Command::Connect => return identity(broker.insert(connect().await?)),
        Command::Publish { event, body, id } => {
            let mut event = OutgoingEvent::try_from(event.as_str())?;
            if let Some(id) = id {
                event = event.id(EventId::new(id)?);
            }
            // `RawValue` keeps the bytes. Parsing the body would reformat its numbers.
            connected?.publish(event, &RawValue::from_string(body)?).await?;
        }
        Command::Subscribe { pattern, outcome, key } => {
            let mut options = SubscribeOptions::try_from(pattern.as_str())?;
            if let Some(key) = key {
                options = options.ordered_by_pointer(key.parse()?);
            }
            let broker = connected?.clone();
            let handler =
                move |event| handle_event(broker.clone(), pattern.clone(), event, outcome);
            connected?.subscribe(options, handler).await?;
        }
        Command::SubscribeAll { patterns } => {
            let broker = connected?;
            let handlers = patterns.into_iter().fold(Handlers::new(), |handlers, pattern| {
                let broker = broker.clone();
                handlers.on(pattern.clone(), move |event| {
                    handle_event(broker.clone(), pattern.clone(), event, HandlerOutcome::Succeed)
                })
            });
            connected?.subscribe_all(handlers).await?;
        }
        Command::Serve { tool, failure, crash } => {
            let name = tool.clone();
            let handler = move |call| {
                let result = handle_call(&tool, &call, failure.as_ref());
                assert!(crash != Some(true), "the case asked the handler to crash");
                future::ready(result)
            };
            connected?.handle(name.as_str(), handler).await?;
        }
        Command::Call { module, tool, body, timeout_ms } => {
            let request = ToolRequest::new(module.parse()?, tool.parse()?)
                .timeout(Duration::from_millis(timeout_ms));
            let input = RawValue::from_string(body)?;
            let output: Box<RawValue> = connected?.request(request, &input).await?;
            return Ok(Reply { body: Some(output.get().to_owned()), ..Reply::default() });
        }
        Command::Provide => Provider::new(Database::default()).serve(connected?).await?,
        Command::ReadGrant { provision } => {
            let credential = Provisions::from_env(connected?)?.read(provision.as_str())?;
            return Ok(Reply { credential: Some(credential), ..Reply::default() });
        }
    }
    Ok(Reply::default())
}

async fn connect() -> Result<Broker, CommandError> {
    let path =
        env::var(MANIFEST_ENV_VAR).map_err(|error| format!("{MANIFEST_ENV_VAR}: {error}"))?;
    let text = fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let manifest = ModuleManifest::parse(&path, &text)?;
    let connection = mesh_sdk::connect(mesh_sdk::credential_path()?).await?;
    Ok(Broker::builder(connection).manifest(&manifest).publish_timeout(PUBLISH_TIMEOUT).build()?)
}

/// Returns the identity that the SDK reports. The driver must not read it from the credential.
fn identity(broker: &Broker) -> Result<Reply, CommandError> {
    let Principal::Module { node, module } = broker.principal() else {
        return Err("expected a module's credential".into());
    };
    Ok(Reply { node: Some(node.to_string()), module: Some(module.to_string()), ..Reply::default() })
}

async fn handle_event(
    broker: Broker,
    pattern: String,
    received: ReceivedEvent,
    outcome: HandlerOutcome,
) -> Result<(), HandlerError> {
    print(&Output::Event(Event {
        pattern,
        module: received.module.to_string(),
        event: received.name.to_string(),
        id: received.event.id().to_string(),
        source: received.event.source().to_owned(),
        node: received.event.node().to_owned(),
        body: received.event.data().as_str().to_owned(),
    }));
    match outcome {
        HandlerOutcome::Succeed => Ok(()),
        HandlerOutcome::Fail => Err(HandlerError::retry("the handler failed")),
        HandlerOutcome::Reject => Err(HandlerError::reject("the handler rejected the event")),
        HandlerOutcome::Hang => future::pending().await,
        HandlerOutcome::Publish => {
            broker.publish("order.placed", &json!({})).await?;
            Ok(())
        }
    }
}

fn handle_call(
    tool: &str,
    call: &ToolCall,
    failure: Option<&Failure>,
) -> Result<Box<RawValue>, ToolFailure> {
    print(&Output::Request { tool: tool.to_owned(), body: call.input.as_str().to_owned() });
    match failure {
        Some(Failure { code, message }) => Err(ToolFailure::new(code, message)),
        None => call.decode(),
    }
}

/// Returns a new password for every grant, which shows whether the SDK repeats a stored one.
#[derive(Default)]
struct Database {
    grants: AtomicU32,
}

impl Provisioner for Database {
    type Credential = Value;

    async fn grant(&self, context: GrantContext) -> Result<Value, ToolFailure> {
        let ProvisionKey { provision, consumer } = &context.key;
        print(&Output::Grant {
            provision: provision.to_string(),
            node: consumer.node.to_string(),
            module: consumer.module.to_string(),
            contributed: context.decode()?,
        });
        let user = format!("{}.{}", consumer.node, consumer.module);
        let number = self.grants.fetch_add(1, Ordering::Relaxed) + 1;
        Ok(json!({ "user": user, "password": format!("secret-{number}") }))
    }

    async fn withdraw(&self, key: ProvisionKey) -> Result<(), ToolFailure> {
        print(&Output::Withdraw {
            provision: key.provision.to_string(),
            node: key.consumer.node.to_string(),
            module: key.consumer.module.to_string(),
        });
        Ok(())
    }
}

/// Converts an error to a reply. Only the errors of `call` need a specific kind.
fn error_output(error: &(dyn Error + 'static)) -> Output {
    let kind = match error.downcast_ref() {
        Some(RequestError::Tool(failure)) => {
            let message = failure.message.clone();
            let code = Some(failure.code.clone());
            return Output::Error { kind: ErrorKind::ToolFailure, message, code };
        }
        Some(RequestError::Denied(_)) => ErrorKind::Denied,
        Some(RequestError::Unavailable(_)) => ErrorKind::NoResponders,
        Some(RequestError::TimedOut(_)) => ErrorKind::TimedOut,
        Some(RequestError::TooLarge(_)) => ErrorKind::TooLarge,
        _ => ErrorKind::Other,
    };
    Output::Error { kind, message: error.to_string(), code: None }
}
