//! Derives a tool's JSON Schemas from its types, puts them in the manifest, and validates calls
//! against them.
//!
//! The mesh treats schemas as documentation for callers and does not enforce them. A service can
//! validate in its handler, as `Schemas` does here.
//!
//! Run it with `cargo run -p mesh-examples --example tool_with_schema`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::error::Error;
use std::future::ready;

use jsonschema::Validator;
use mesh_core::manifest::{Mesh, ModuleManifest, Tool};
use mesh_core::tool::{ToolFailure, codes};
use mesh_sdk::{Broker, RequestError, ToolCall};
use mesh_transport_mem::InMemoryMesh;
use schemars::{JsonSchema, schema_for};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

// `serde` accepts any `u32` here. Only the schema enforces the range.
/// The dimensions of a picture, in pixels.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Picture {
    #[schemars(range(min = 1, max = 4096))]
    width: u32,
    #[schemars(range(min = 1, max = 4096))]
    height: u32,
}

/// The size of a file.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
struct Size {
    #[schemars(range(max = 1_048_576))]
    bytes: u32,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let manifests = [manifest()?, ModuleManifest::parse("shop.toml", SHOP)?];
    let tool = manifests[0].tool(&"size".parse()?).ok_or("no such tool")?;
    println!("{}: {}", tool.name, tool.description);
    println!("input schema: {}", tool.input.as_str());

    let node = "n1".parse()?;
    let mesh = InMemoryMesh::start(Mesh::on_one_node(&node, manifests.clone())?).await?;
    let thumbs = Broker::builder(mesh.module(&node, &manifests[0].name)?).build()?;
    let schemas = Schemas::from_tool(tool)?;
    thumbs.handle("size", move |call| ready(size(&schemas, &call))).await?;

    let shop = Broker::builder(mesh.module(&node, &manifests[1].name)?).build()?;
    for input in [
        json!({"width": 640, "height": 480}),
        json!({"width": 0, "height": 9000}),
        json!({"width": 640}),
        json!({"width": 4096, "height": 4096}), // the tool's output violates its schema
    ] {
        match shop.request::<_, _, Size>(("thumbs", "size"), &input).await {
            Ok(size) => println!("{input}: {} bytes", size.bytes),
            Err(RequestError::Tool(failure)) => println!("{input}: {failure}"),
            Err(other) => return Err(other.into()),
        }
    }
    Ok(())
}

const SHOP: &str = "
name = 'shop'
version = '1.0.0'
calls = ['thumbs.size']";

/// Generates the manifest. If yours is a file, add a test that compares it with the types.
fn manifest() -> Result<ModuleManifest, Box<dyn Error>> {
    let manifest = toml::to_string(&json!({
        "name": "thumbs",
        "version": "1.0.0",
        "tools": [{
            "name": "size",
            "description": "Estimates the size of a thumbnail.",
            "repeatable": true,
            "input": schema_for!(Picture),
            "output": schema_for!(Size),
        }],
    }))?;
    Ok(ModuleManifest::parse("thumbs.toml", &manifest)?)
}

/// The compiled input and output schemas of a tool.
struct Schemas {
    input: Validator,
    output: Validator,
}

impl Schemas {
    fn from_tool(tool: &Tool) -> Result<Self, Box<dyn Error>> {
        let output = tool.output.as_ref().ok_or("the tool has no output schema")?;
        Ok(Self {
            input: jsonschema::validator_for(&tool.input.decode()?)?,
            output: jsonschema::validator_for(&output.decode()?)?,
        })
    }

    /// Validates and deserializes the input of a call.
    fn decode_input<I: DeserializeOwned>(&self, call: &ToolCall) -> Result<I, ToolFailure> {
        let bad_request = |error| ToolFailure::new(codes::BAD_REQUEST, format!("input: {error}"));
        validate(&self.input, &call.decode()?).map_err(bad_request)?;
        call.decode()
    }

    /// Serializes and validates the output.
    fn encode_output<O: Serialize>(&self, output: &O) -> Result<Value, ToolFailure> {
        let failed = |error| ToolFailure::new(codes::FAILED, format!("output: {error}"));
        let output = serde_json::to_value(output).map_err(|error| failed(error.to_string()))?;
        validate(&self.output, &output).map_err(failed)?;
        Ok(output)
    }
}

fn size(schemas: &Schemas, call: &ToolCall) -> Result<Value, ToolFailure> {
    let picture: Picture = schemas.decode_input(call)?;
    schemas.encode_output(&Size { bytes: picture.width * picture.height })
}

/// Returns all schema violations in `value`, each with its JSON pointer.
fn validate(schema: &Validator, value: &Value) -> Result<(), String> {
    let describe = |error: jsonschema::ValidationError<'_>| match error.instance_path().as_str() {
        "" => error.to_string(),
        path => format!("{path}: {error}"),
    };
    let errors: Vec<_> = schema.iter_errors(value).map(describe).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
}
