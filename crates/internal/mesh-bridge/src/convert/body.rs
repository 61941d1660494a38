//! Converts between the body of a message and the data of an event.

use std::borrow::Cow;
use std::io::{self, Read};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use encoding_rs::{Encoding, UTF_8};
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use lapin::BasicProperties;
use lapin::types::ShortString;
use mesh_core::event::Event;
use mesh_core::json::JsonText;
use mime::Mime;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};

use super::text_header;

const MAX_BYTES: usize = Event::MAX_DATA_BYTES;

/// What the bodies of a route are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BodyFormat {
    /// The event's data.
    #[default]
    Json,
    /// Text, which the event has as a string.
    Text,
    /// Any bytes, which the event has as a string in Base64.
    Base64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body exceeds the limit of {MAX_BYTES} bytes")]
    TooLarge,
    #[error("the body is not compressed as the message declares: {0}")]
    Corrupt(io::Error),
    #[error("the body is not {0} text; `body = \"base64\"` carries any bytes")]
    NotText(&'static str),
    #[error("the body is not JSON ({0}); `body = \"text\"` carries any text")]
    NotJson(#[from] serde_json::Error),
    #[error("the bridge cannot decode {0:?}, which the message declares, and without that {1}")]
    UnknownEncoding(String, Box<Self>),
    #[error("the route's `body` needs an event whose data is a string")]
    NotString,
    #[error(
        "the route declares a compression or a character set, but the bridge sends plain UTF-8; \
         `body = \"base64\"` sends any bytes"
    )]
    Mislabelled,
    #[error("the event's data is not Base64: {0}")]
    NotBase64(#[from] base64::DecodeError),
}

#[derive(Clone, Copy)]
enum Compression {
    Gzip,
    Zlib,
}

/// How a message says that its body is encoded.
#[derive(Default)]
struct Declaration {
    /// In the order in which the sender applied them.
    compressions: Vec<Compression>,
    charset: Option<&'static Encoding>,
    /// Producers put all kinds of things into `content-encoding`, so this only explains a failure.
    unknown: Option<String>,
}

impl BodyFormat {
    pub(super) fn to_data<'a>(
        self,
        properties: &BasicProperties,
        body: &'a [u8],
    ) -> Result<Cow<'a, RawValue>, BodyError> {
        if body.len() > MAX_BYTES {
            return Err(BodyError::TooLarge);
        }
        if self == Self::Base64 {
            return Ok(Cow::Owned(to_raw_value(&BASE64_STANDARD.encode(body))?));
        }
        let declaration = Declaration::read(properties);
        let data = declaration.decode(body).and_then(|text| {
            Ok(match (self, text) {
                (Self::Json, Cow::Borrowed(text)) => Cow::Borrowed(serde_json::from_str(text)?),
                (Self::Json, Cow::Owned(text)) => Cow::Owned(RawValue::from_string(text)?),
                (_, text) => Cow::Owned(to_raw_value(&text)?),
            })
        });
        data.map_err(|error| match declaration.unknown {
            Some(name) => BodyError::UnknownEncoding(name, error.into()),
            None => error,
        })
    }

    /// Checks that the properties of an outgoing message are true of its body.
    pub(super) fn check_declaration(self, properties: &BasicProperties) -> Result<(), BodyError> {
        let Declaration { compressions, charset, .. } = Declaration::read(properties);
        let is_plain = compressions.is_empty() && charset.is_none_or(|it| it == UTF_8);
        if is_plain || self == Self::Base64 { Ok(()) } else { Err(BodyError::Mislabelled) }
    }

    /// Returns the body for an event's data, and its content type.
    pub(super) fn to_body(
        self,
        data: &JsonText,
    ) -> Result<(Cow<'_, [u8]>, &'static str), BodyError> {
        let string = || data.decode::<String>().or(Err(BodyError::NotString));
        Ok(match self {
            Self::Json => (data.as_str().as_bytes().into(), "application/json"),
            Self::Text => (string()?.into_bytes().into(), "text/plain"),
            Self::Base64 => (BASE64_STANDARD.decode(string()?)?.into(), "application/octet-stream"),
        })
    }
}

impl Declaration {
    fn read(properties: &BasicProperties) -> Self {
        let mut declaration = Self::default();
        // Celery and Spring put the character set here, and Spring's compression comes before it.
        let encodings = properties.content_encoding().as_ref().map_or("", ShortString::as_str);
        encodings.split([',', ':']).for_each(|name| declaration.add(name));
        let media_type = properties.content_type().as_ref().map(|it| it.as_str().parse::<Mime>());
        if let Some(Ok(media_type)) = media_type
            && let Some(charset) = media_type.get_param(mime::CHARSET)
        {
            declaration.add(charset.as_str());
        }
        // This is Celery's header, in which gzip means zlib.
        match text_header(properties, "compression") {
            Some("application/x-gzip") => declaration.compressions.push(Compression::Zlib),
            Some(other) if other.starts_with("application/") => {
                declaration.unknown = Some(format!("{other:.64}"));
            }
            _ => {}
        }
        declaration
    }

    fn add(&mut self, name: &str) {
        match &*name.trim().to_ascii_lowercase() {
            "" | "identity" | "binary" | "7bit" | "8bit" => {}
            // The library would read any other byte as Windows-1252.
            "ascii" | "us-ascii" => self.charset = Some(UTF_8),
            "gzip" | "x-gzip" => self.compressions.push(Compression::Gzip),
            "deflate" => self.compressions.push(Compression::Zlib),
            other => match Encoding::for_label_no_replacement(other.as_bytes()) {
                Some(charset) => self.charset = Some(charset),
                None => self.unknown = Some(other.to_owned()),
            },
        }
    }

    fn decode<'a>(&self, body: &'a [u8]) -> Result<Cow<'a, str>, BodyError> {
        let mut decompressed = None;
        for compression in self.compressions.iter().rev() {
            let mut input = decompressed.as_deref().unwrap_or(body);
            let output = match compression {
                Compression::Gzip => read_limited(MultiGzDecoder::new(&mut input))?,
                Compression::Zlib => read_limited(ZlibDecoder::new(&mut input))?,
            };
            if !input.is_empty() {
                return Err(BodyError::Corrupt(io::Error::other("it has bytes after the end")));
            }
            decompressed = Some(output);
        }
        match decompressed {
            Some(bytes) => Ok(self.text(&bytes)?.into_owned().into()),
            None => self.text(body),
        }
    }

    /// A byte order mark is removed, and overrides the character set.
    fn text<'a>(&self, bytes: &'a [u8]) -> Result<Cow<'a, str>, BodyError> {
        let (text, charset, is_malformed) = self.charset.unwrap_or(UTF_8).decode(bytes);
        if is_malformed { Err(BodyError::NotText(charset.name())) } else { Ok(text) }
    }
}

fn read_limited(decoder: impl Read) -> Result<Vec<u8>, BodyError> {
    let mut bytes = Vec::new();
    decoder.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(BodyError::Corrupt)?;
    if bytes.len() > MAX_BYTES { Err(BodyError::TooLarge) } else { Ok(bytes) }
}
