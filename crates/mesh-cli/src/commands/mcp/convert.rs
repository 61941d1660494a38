//! Converts names, catalogue entries and replies to their MCP forms.

use mesh_core::catalog::CatalogEntry;
use mesh_core::tool::ToolRef;
use rmcp::model::{CallToolResult, ContentBlock, Tool, ToolAnnotations};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{numbers, schema};
use crate::client::CallError;

/// The longest tool name that all common clients accept.
const MAX_NAME_LENGTH: usize = 64;

/// Returns `<module>_<tool>`, which is unambiguous because a module name has no underscore.
///
/// A longer name is shortened to `<module prefix>__<tool prefix>-<hash>`. No other name has this
/// form, because a tool name does not start with an underscore.
pub(super) fn mcp_name(name: &ToolRef) -> String {
    let module = name.module.as_str();
    let tool = name.tool.as_str();
    if module.len() + 1 + tool.len() <= MAX_NAME_LENGTH {
        return format!("{module}_{tool}");
    }
    let hash = hex::encode(Sha256::digest(name.to_string()));
    format!("{module:.16}__{tool:.29}-{hash:.16}")
}

/// Reverses [`mcp_name`], unless the name was shortened.
pub(super) fn parse_mcp_name(name: &str) -> Option<ToolRef> {
    let (module, tool) = name.split_once('_')?;
    Some(ToolRef { module: module.parse().ok()?, tool: tool.parse().ok()? })
}

/// Describes a tool.
///
/// The output schema goes into the description. The mesh does not enforce it, but clients enforce
/// `outputSchema`, so they would discard the reply of a tool that has already had its effect.
pub(super) fn tool(entry: &CatalogEntry) -> Tool {
    let mut description = entry.description.clone();
    // The flattened schema does not show which fields belong together.
    if schema::has_top_level_combinator(&entry.input) {
        description += &format!("\n\nExact input schema: {}", json!(entry.input));
    }
    if let Some(output) = &entry.output {
        description += &format!("\n\nOutput schema: {}", json!(output));
    }
    Tool::new(mcp_name(&entry.name()), description, schema::for_clients(entry.input.clone()))
        .with_title(entry.name().to_string())
        .with_annotations(ToolAnnotations::new().idempotent(entry.repeatable))
}

/// Returns the tool's JSON as text. An object is also returned as structured content, which
/// protocol versions before 2026-07-28 allow for no other value, unless that would round a number.
pub(super) fn call_result(reply: Result<Box<RawValue>, CallError>) -> CallToolResult {
    match reply {
        Ok(output) => {
            let mut result = CallToolResult::success(vec![ContentBlock::text(output.get())]);
            let object = serde_json::from_str(output.get()).ok().map(Value::Object);
            result.structured_content = object.filter(|_| numbers::is_exact(&output));
            result
        }
        Err(error) => CallToolResult::error(vec![ContentBlock::text(error_text(&error))]),
    }
}

pub(super) fn error_text(error: &CallError) -> String {
    format!("{}\nhint: {}", error.message, error.hint)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn names_are_valid_and_map_back_exactly(name in "x[a-z-]{0,62}\\.x[a-zA-Z_-]{0,61}") {
            let tool = name.parse().unwrap();
            let longer = format!("{name}x").parse().unwrap();
            let mapped = mcp_name(&tool);
            prop_assert!(mapped.len() <= 64 && !mapped.contains('.'));
            prop_assert_ne!(&mapped, &mcp_name(&longer));
            prop_assert_eq!(parse_mcp_name(&mapped), (name.len() <= 64).then_some(tool));
        }
    }

    #[test]
    fn only_an_exact_object_is_structured_content() {
        for (output, is_object) in [
            (r#"{"n": [1.50, -0.30000000000000004, 18446744073709551615, 1E3]}"#, true),
            (r#"{"n": [1234567890.123456789012]}"#, false),
            (r#"{"n": 18446744073709551617}"#, false),
            ("[1]", false),
            ("null", false),
        ] {
            let result = call_result(Ok(RawValue::from_string(output.to_owned()).unwrap()));
            assert_eq!(result.content, [ContentBlock::text(output)]);
            assert_eq!(result.structured_content.is_some(), is_object);
        }
    }
}
