//! Realm names and paths.

use std::borrow::Cow;

use crate::name::{NameError, NameErrorKind, RealmName, is_forbidden};
use crate::subject::MAX_SUBJECT_BYTES;
use crate::text::{impl_display, impl_text};

/// A possibly borrowed realm name with the grammar of [`RealmName`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MxRealm<'a>(Cow<'a, str>);

impl<'a> MxRealm<'a> {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`NameError`] with the byte offset of the error.
    pub fn new(text: impl Into<Cow<'a, str>>) -> Result<Self, NameError> {
        let text = text.into();
        crate::name::check_realm(&text)
            .map_err(|kind| NameError { context: "realm name", kind })?;
        Ok(Self(text))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Converts to a [`RealmName`].
    #[must_use]
    pub fn to_name(&self) -> RealmName {
        RealmName::from_checked(&self.0)
    }

    /// Returns a borrowed copy.
    #[must_use]
    pub fn borrowed(&self) -> MxRealm<'_> {
        MxRealm(Cow::Borrowed(&self.0))
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> MxRealm<'static> {
        MxRealm(Cow::Owned(self.0.into_owned()))
    }
}

impl<'a> From<&'a RealmName> for MxRealm<'a> {
    fn from(name: &'a RealmName) -> Self {
        Self(Cow::Borrowed(name.as_str()))
    }
}

impl PartialEq<RealmName> for MxRealm<'_> {
    fn eq(&self, name: &RealmName) -> bool {
        *self.0 == *name.as_str()
    }
}

impl_text!(MxRealm<'_>);

/// The path of a command or event in a realm: `<mount>/…/<component.path>.<plane>.<message>`.
///
/// The optional mounts are `/`-separated prefixes under which the component is nested. The plane is
/// `accepts` or `emits`. No part is empty or contains `* > # %`, whitespace, control characters or
/// `..`. A path has at most 248 bytes, so that the topic `mx/1/<realm>/<path>` fits in 255 bytes if
/// the realm name has one letter (protocol §8).
///
/// ```
/// use mesh_core::mx::{MxPath, Plane};
///
/// let path = MxPath::new("project/daemon.project.accepts.scan")?;
/// assert_eq!(path.mount_segments().collect::<Vec<_>>(), ["project"]);
/// assert_eq!((path.component_path(), path.plane(), path.message_name()), ("daemon.project", Plane::Accepts, "scan"));
///
/// let error = MxPath::new("project/>").unwrap_err();
/// assert_eq!(error.to_string(), "path: character '>' at offset 8 is not allowed");
/// # Ok::<(), mesh_core::mx::PathError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MxPath<'a>(Cow<'a, str>);

/// The direction of a path, relative to its component.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Plane {
    /// Commands that the component accepts.
    Accepts,
    /// Events that the component emits.
    Emits,
}

/// The error returned for an invalid [`MxPath`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PathError {
    /// An empty part, an invalid character or an excessive length.
    #[error("path: {0}")]
    Text(NameErrorKind),
    /// The plane is missing or is neither `accepts` nor `emits`.
    #[error("path: expected `accepts` or `emits` at offset {offset}")]
    Plane {
        /// Byte offset where the plane should begin.
        offset: usize,
    },
}

impl PathError {
    /// Returns the byte offset of the error.
    #[must_use]
    pub fn offset(&self) -> usize {
        match self {
            Self::Text(kind) => kind.offset(),
            Self::Plane { offset } => *offset,
        }
    }
}

/// The maximum length of a path, which leaves space for the shortest topic prefix.
const MAX_BYTES: usize = MAX_SUBJECT_BYTES - "mx/1/r/".len();

impl<'a> MxPath<'a> {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`PathError`] with the byte offset of the error.
    pub fn new(text: impl Into<Cow<'a, str>>) -> Result<Self, PathError> {
        let text = text.into();
        check_path(&text)?;
        Ok(Self(text))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the mounts (the `/`-separated segments before the component), outermost first.
    pub fn mount_segments(&self) -> impl DoubleEndedIterator<Item = &str> {
        let mounts = self.0.rsplit_once('/').map(|(mounts, _)| mounts);
        mounts.into_iter().flat_map(|mounts| mounts.split('/'))
    }

    /// Returns the component's dot-separated labels.
    #[must_use]
    pub fn component_path(&self) -> &str {
        self.atom().0
    }

    /// Returns the plane.
    #[must_use]
    pub fn plane(&self) -> Plane {
        self.atom().1
    }

    /// Returns the command or event name.
    #[must_use]
    pub fn message_name(&self) -> &str {
        self.atom().2
    }

    /// Returns a borrowed copy.
    #[must_use]
    pub fn borrowed(&self) -> MxPath<'_> {
        MxPath(Cow::Borrowed(&self.0))
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> MxPath<'static> {
        MxPath(Cow::Owned(self.0.into_owned()))
    }

    fn atom(&self) -> (&str, Plane, &str) {
        let atom = self.0.rsplit_once('/').map_or(&*self.0, |(_, atom)| atom);
        // The constructor guarantees two dots around a valid plane.
        let (prefix, message) = atom.rsplit_once('.').unwrap_or((atom, ""));
        let (component, plane) = prefix.rsplit_once('.').unwrap_or((prefix, ""));
        let plane = Plane::from_text(plane).unwrap_or(Plane::Accepts);
        (component, plane, message)
    }
}

impl Plane {
    /// `accepts` or `emits`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Accepts => "accepts",
            Self::Emits => "emits",
        }
    }

    pub(super) fn from_text(text: &str) -> Option<Self> {
        match text {
            "accepts" => Some(Self::Accepts),
            "emits" => Some(Self::Emits),
            _ => None,
        }
    }
}

fn check_path(text: &str) -> Result<(), PathError> {
    let empty = |offset| Err(PathError::Text(NameErrorKind::Empty { offset }));
    let mut previous = '/';
    for (offset, found) in text.char_indices() {
        if is_forbidden(found) {
            return Err(PathError::Text(NameErrorKind::Character { found, offset }));
        }
        if matches!((previous, found), ('/', '/') | ('.', '.')) {
            return empty(offset);
        }
        previous = found;
    }
    // A mount may start or end with a dot. The last segment may not.
    let start = text.rfind('/').map_or(0, |slash| slash + 1);
    let atom = &text[start..];
    if atom.is_empty() || atom.starts_with('.') {
        return empty(start);
    }
    if atom.ends_with('.') {
        return empty(text.len());
    }
    let (component, plane) = atom
        .rsplit_once('.')
        .and_then(|(prefix, _)| prefix.rsplit_once('.'))
        .ok_or(PathError::Plane { offset: start })?;
    if Plane::from_text(plane).is_none() {
        return Err(PathError::Plane { offset: start + component.len() + 1 });
    }
    if text.len() > MAX_BYTES {
        return Err(PathError::Text(NameErrorKind::TooLong { max: MAX_BYTES, found: text.len() }));
    }
    Ok(())
}

impl_display!(Plane);

impl std::str::FromStr for MxPath<'static> {
    type Err = PathError;
    fn from_str(text: &str) -> Result<Self, PathError> {
        Self::new(text.to_owned())
    }
}

impl_text!(MxPath<'_>);
