//! Deserializes the payload of an event or a call.

use mesh_core::json::JsonText;
use serde::de::{DeserializeOwned, IgnoredAny};

/// Deserializes `json`. The error names the field, as a path that starts with `root`.
pub(crate) fn decode<T: DeserializeOwned>(json: &JsonText, root: &str) -> Result<T, String> {
    let error = match json.decode() {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    // The CLI and MCP clients send `{}` if there is no payload, but a unit struct expects `null`.
    if size_of::<T>() == 0
        && json.as_str() == "{}"
        && let Ok(unit) = serde_json::from_str("null")
    {
        return Ok(unit);
    }
    Err(format!("{root}{}: {error}", failing_path::<T>(json).unwrap_or_default()))
}

/// Deserializes again while tracking the path, which is too slow to do for every message.
fn failing_path<T: DeserializeOwned>(json: &JsonText) -> Option<String> {
    // Text with a reserved key must never reach serde_json.
    json.decode::<IgnoredAny>().ok()?;
    let mut deserializer = serde_json::Deserializer::from_str(json.as_str());
    let error = serde_path_to_error::deserialize::<_, T>(&mut deserializer).err()?;
    error.path().iter().next().map(|_| format!(".{}", error.path()))
}
