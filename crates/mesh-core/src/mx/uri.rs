//! MXURI/1, the URI of a command or event in a realm (protocol §8).

use std::borrow::Cow;
use std::fmt;

use super::{MxPath, MxRealm, PathError};
use crate::name::NameErrorKind;
use crate::percent::{self, PercentError};

/// An MXURI: the address of a command or event in a realm (protocol §8).
///
/// Equality compares the decoded parts. `Display` prints the compact form.
///
/// ```text
/// matrix://acme.com/project/daemon.project.accepts.scan      compact
/// matrix://acme.com/project/-/daemon/project/accepts/scan    segmented
/// ──┬───   ───┬──── ───┬─── ──────┬─────── ───┬─── ──┬─
///  scheme    realm   mounts   component     plane  message
/// ```
///
/// A bare `-` segment selects the segmented form, so a mount named `-` is written `%2D`. Escapes
/// are decoded after splitting. Both forms parse to the same value.
///
/// ```
/// use mesh_core::mx::MxUri;
///
/// let compact = MxUri::parse("matrix://acme.com/project/daemon.project.accepts.scan")?;
/// let segmented = MxUri::parse("MATRIX://acme.com/project/-/daemon/project/accepts/scan")?;
/// assert_eq!(compact, segmented);
/// assert_eq!(segmented.to_string(), "matrix://acme.com/project/daemon.project.accepts.scan");
///
/// let error = MxUri::parse("matrix://acme.com:80/a.accepts.b").unwrap_err();
/// assert_eq!(error.to_string(), "invalid federation URI: unexpected port at offset 17");
/// # Ok::<(), mesh_core::mx::UriError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MxUri<'a> {
    realm: MxRealm<'a>,
    path: MxPath<'a>,
}

impl<'a> MxUri<'a> {
    /// Creates a URI.
    #[must_use]
    pub fn new(realm: impl Into<MxRealm<'a>>, path: MxPath<'a>) -> Self {
        let realm = realm.into();
        Self { realm, path }
    }

    /// Parses the compact or the segmented form.
    ///
    /// # Errors
    /// Returns [`UriError`] with the byte offset in `text`.
    pub fn parse(text: &'a str) -> Result<Self, UriError> {
        if !text.get(..SCHEME.len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case(SCHEME)) {
            return Err(UriError::new(UriErrorKind::Scheme, 0));
        }
        let (realm, path_start) = parse_realm(text)?;
        Ok(Self { realm, path: parse_path(text, path_start)? })
    }

    /// Returns the realm.
    #[must_use]
    pub fn realm(&self) -> &MxRealm<'a> {
        &self.realm
    }

    /// Returns the path.
    #[must_use]
    pub fn path(&self) -> &MxPath<'a> {
        &self.path
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> MxUri<'static> {
        MxUri { realm: self.realm.into_owned(), path: self.path.into_owned() }
    }
}

impl std::str::FromStr for MxUri<'static> {
    type Err = UriError;
    fn from_str(text: &str) -> Result<Self, UriError> {
        MxUri::parse(text).map(MxUri::into_owned)
    }
}

const SCHEME: &str = "matrix://";

/// Parses the authority. Returns the realm and the offset of the path.
fn parse_realm(uri: &str) -> Result<(MxRealm<'_>, usize), UriError> {
    let start = SCHEME.len();
    let end = uri[start..].find(['/', '?', '#']).map_or(uri.len(), |length| start + length);
    let raw = &uri[start..end];
    if let Some(offset) = raw.find(['@', ':']) {
        let kind = if raw.contains('@') { UriErrorKind::UserInfo } else { UriErrorKind::Port };
        return Err(UriError::new(kind, start + offset));
    }
    reject_query(uri, end)?;
    let realm = MxRealm::new(decode_part(raw, start)?).map_err(|error| {
        UriError::from_name_error(error.kind, |offset| start + percent::raw_offset(raw, offset))
    })?;
    if end == uri.len() {
        return Err(UriError::new(UriErrorKind::Empty, end));
    }
    Ok((realm, end + 1))
}

/// Parses the compact or segmented path that begins at offset `start`.
fn parse_path(uri: &str, start: usize) -> Result<MxPath<'static>, UriError> {
    if let Some(offset) = uri[start..].find(['?', '#']) {
        reject_query(uri, start + offset)?;
    }
    let (mounts, labels_start, separator) = split_mounts(uri, start);
    let labels = uri.get(labels_start..).ok_or(UriError::new(UriErrorKind::Empty, uri.len()))?;

    let mut path = String::with_capacity(uri.len());
    // The offset of each part in `path` and in `uri`, for error reporting.
    let mut offsets = Vec::new();
    for (mut part_offset, parts, joiner) in [
        (start, mounts.split_terminator('/').collect::<Vec<_>>(), '/'),
        (labels_start, labels.split(separator).collect(), '.'),
    ] {
        for raw in parts {
            let part = decode_part(raw, part_offset)?;
            if part.is_empty() {
                return Err(UriError::new(UriErrorKind::Empty, part_offset));
            }
            // An escape must not introduce a separator.
            if let Some((offset, found)) =
                part.char_indices().find(|&(_, c)| c == '/' || c == joiner)
            {
                let offset = part_offset + percent::raw_offset(raw, offset);
                return Err(UriError::new(UriErrorKind::Character(found), offset));
            }
            offsets.push((path.len(), part_offset));
            path.push_str(&part);
            path.push(joiner);
            part_offset += raw.len() + 1;
        }
    }
    path.pop();
    MxPath::new(path).map_err(|error| {
        UriError::from_path_error(error, |offset| {
            let part = offsets.iter().rfind(|(in_path, _)| *in_path <= offset);
            let (in_path, in_uri) = part.copied().unwrap_or((0, start));
            in_uri + percent::raw_offset(&uri[in_uri..], offset - in_path)
        })
    })
}

/// Finds the end of the mounts in the path at `start`. Returns the mounts with their final `/`, the
/// offset of the labels, and the separator between labels.
fn split_mounts(uri: &str, start: usize) -> (&str, usize, char) {
    let path = &uri[start..];
    match path.split('/').position(|segment| segment == "-") {
        // The segmented form: `mount/-/label/label`.
        Some(count) => {
            let length: usize = path.split('/').take(count).map(|mount| mount.len() + 1).sum();
            (&path[..length], start + length + "-/".len(), '/')
        }
        // The compact form: `mount/label.label`.
        None => {
            let length = path.rfind('/').map_or(0, |slash| slash + 1);
            (&path[..length], start + length, '.')
        }
    }
}

/// Fails if a query or a fragment begins at `offset`.
fn reject_query(uri: &str, offset: usize) -> Result<(), UriError> {
    match uri.as_bytes().get(offset) {
        Some(b'?') => Err(UriError::new(UriErrorKind::Query, offset)),
        Some(b'#') => Err(UriError::new(UriErrorKind::Fragment, offset)),
        _ => Ok(()),
    }
}

/// Percent-decodes a part of a URI that begins at offset `start`.
fn decode_part(raw: &str, start: usize) -> Result<Cow<'_, str>, UriError> {
    percent::decode(raw).map_err(|error| match error {
        PercentError::BadEscape { offset } => {
            UriError::new(UriErrorKind::BadEscape, start + offset)
        }
        PercentError::NotUtf8 { offset } => UriError::new(UriErrorKind::NotUtf8, start + offset),
    })
}

impl fmt::Display for MxUri<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_prefix(f)?;
        let atom = self.path.as_str().rsplit('/').next().unwrap_or_default();
        f.write_str(&percent::encode(atom, is_path_literal))
    }
}

impl MxUri<'_> {
    /// Formats as `matrix://<realm>/<mount…>/-/<component/…>/<plane>/<message>`.
    #[must_use]
    pub fn segmented(&self) -> impl fmt::Display {
        fmt::from_fn(|f| {
            self.write_prefix(f)?;
            f.write_str("-")?;
            let path = &self.path;
            for label in
                path.component_path().split('.').chain([path.plane().as_str(), path.message_name()])
            {
                write!(f, "/{}", percent::encode(label, is_path_literal))?;
            }
            Ok(())
        })
    }

    fn write_prefix(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "matrix://{}/", percent::encode(self.realm.as_str(), is_realm_literal))?;
        for mount in self.path.mount_segments() {
            match mount {
                "-" => f.write_str("%2D/")?,
                mount => write!(f, "{}/", percent::encode(mount, is_path_literal))?,
            }
        }
        Ok(())
    }
}

/// RFC 3986 `unreserved` and `sub-delims`.
fn is_realm_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()+,;=".contains(&byte)
}

/// RFC 3986 `pchar`, except `*`, which no path contains.
fn is_path_literal(byte: u8) -> bool {
    is_realm_literal(byte) || matches!(byte, b':' | b'@')
}

/// The error returned for an invalid [`MxUri`]. Never contains the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid federation URI: {kind} at offset {offset}")]
#[non_exhaustive]
pub struct UriError {
    /// The kind of error.
    pub kind: UriErrorKind,
    /// The byte offset of the error in the URI.
    pub offset: usize,
}

/// The kinds of [`UriError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UriErrorKind {
    /// The scheme is not `matrix://`.
    #[error("expected `matrix://`")]
    Scheme,
    /// The authority contains `@`.
    #[error("unexpected user information")]
    UserInfo,
    /// The authority contains `:`.
    #[error("unexpected port")]
    Port,
    /// The URI has a query.
    #[error("unexpected query")]
    Query,
    /// The URI has a fragment.
    #[error("unexpected fragment")]
    Fragment,
    /// A segment, label, plane or message is empty or missing.
    #[error("empty or missing segment")]
    Empty,
    /// A `%` is not followed by two hexadecimal digits.
    #[error("invalid percent-encoding")]
    BadEscape,
    /// The decoded bytes are not UTF-8.
    #[error("invalid UTF-8 after percent-decoding")]
    NotUtf8,
    /// A forbidden character, escaped or not.
    #[error("character {0:?} not allowed")]
    Character(char),
    /// The plane is neither `accepts` nor `emits`.
    #[error("expected `accepts` or `emits`")]
    Plane,
    /// The realm or the path is too long.
    #[error("too long ({found} bytes, at most {max})")]
    TooLong {
        /// The limit in bytes.
        max: usize,
        /// The actual length in bytes.
        found: usize,
    },
}

impl UriError {
    pub(super) fn new(kind: UriErrorKind, offset: usize) -> Self {
        Self { kind, offset }
    }

    /// Converts a name error. `to_uri_offset` maps its offset to an offset in the URI.
    fn from_name_error(kind: NameErrorKind, to_uri_offset: impl Fn(usize) -> usize) -> Self {
        match kind {
            NameErrorKind::Character { found, offset } => {
                Self::new(UriErrorKind::Character(found), to_uri_offset(offset))
            }
            NameErrorKind::TooLong { max, found }
            | NameErrorKind::TooLongEscaped { max, found, .. } => {
                Self::new(UriErrorKind::TooLong { max, found }, to_uri_offset(0))
            }
            NameErrorKind::Empty { offset } => {
                Self::new(UriErrorKind::Empty, to_uri_offset(offset))
            }
            // No realm or path is reserved.
            NameErrorKind::Reserved => Self::new(UriErrorKind::Empty, to_uri_offset(0)),
        }
    }

    /// Converts a path error. `to_uri_offset` maps its offset to an offset in the URI.
    fn from_path_error(error: PathError, to_uri_offset: impl Fn(usize) -> usize) -> Self {
        match error {
            PathError::Text(kind) => Self::from_name_error(kind, to_uri_offset),
            PathError::Plane { offset } => Self::new(UriErrorKind::Plane, to_uri_offset(offset)),
        }
    }
}
