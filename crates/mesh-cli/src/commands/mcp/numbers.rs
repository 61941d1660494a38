//! Keeps long numbers exact. rmcp reads a number into 64 bits, which would round an amount or an ID.

use std::collections::BTreeMap;

use rmcp::model::JsonObject;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Number, json};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader, duplex};

/// The only argument of a call that has passed [`quote_arguments`].
const TEXT: &str = "text";
const BUFFER_BYTES: usize = 64 * 1024;

type Object<'a> = BTreeMap<String, &'a RawValue>;

/// Passes on the messages in `input`, with the arguments of each tool call as one string.
pub(super) fn quote_arguments(input: impl AsyncRead + Send + Unpin + 'static) -> impl AsyncRead {
    let (mut writer, reader) = duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        let mut lines = BufReader::new(input).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let mut line = quote(&line).unwrap_or(line);
            line.push(b'\n');
            if writer.write_all(&line).await.is_err() {
                break;
            }
        }
    });
    reader
}

/// Returns `None` unless `line` is a tool call with arguments.
fn quote(line: &[u8]) -> Option<Vec<u8>> {
    let mut message: Object<'_> = serde_json::from_str(mesh_core::text::decode(line).ok()?).ok()?;
    let method: String = serde_json::from_str(message.get("method")?.get()).ok()?;
    let mut params: Object<'_> = serde_json::from_str(message.get("params")?.get()).ok()?;
    let text = params.get("arguments")?.get();
    if method != "tools/call" || !text.starts_with('{') {
        return None;
    }
    let arguments = to_raw_value(&json!({ TEXT: text })).ok()?;
    params.insert("arguments".to_owned(), &arguments);
    let params = to_raw_value(&params).ok()?;
    message.insert("params".to_owned(), &params);
    serde_json::to_vec(&message).ok()
}

/// Returns the arguments as the client has written them.
pub(super) fn unquote(arguments: Option<&JsonObject>) -> serde_json::Result<Box<RawValue>> {
    let text = arguments.map_or(Some("{}"), |arguments| arguments.get(TEXT)?.as_str());
    RawValue::from_string(text.unwrap_or_default().to_owned())
}

/// Returns whether every number in `json` keeps its value in a [`serde_json::Value`].
pub(super) fn is_exact(json: &RawValue) -> bool {
    let text = json.get();
    match text.as_bytes().first() {
        Some(b'{') => {
            serde_json::from_str::<Object<'_>>(text).is_ok_and(|it| it.into_values().all(is_exact))
        }
        Some(b'[') => serde_json::from_str::<Vec<&RawValue>>(text)
            .is_ok_and(|it| it.into_iter().all(is_exact)),
        Some(b'-' | b'0'..=b'9') => {
            text.parse::<Number>().is_ok_and(|it| digits(&it.to_string()) == digits(text))
        }
        _ => true,
    }
}

/// Returns the significant digits of a number.
fn digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn arguments_arrive_as_they_were_written() {
        let arguments = r#"{"text": 1234567890.123456789012, "n": [1e400]}"#;
        let line =
            format!(r#"{{"id":1,"method":"tools/call","params":{{"arguments":{arguments}}}}}"#);
        let message: Value = serde_json::from_slice(&quote(line.as_bytes()).unwrap()).unwrap();
        assert_eq!(unquote(message["params"]["arguments"].as_object()).unwrap().get(), arguments);
        assert_eq!(unquote(None).unwrap().get(), "{}");
    }
}
