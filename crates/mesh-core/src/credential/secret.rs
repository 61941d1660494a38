//! Secrets and the permissions of files that hold them.

use std::fmt;

use serde::{Deserialize, Deserializer};

/// A password or other secret. `Debug` prints `[redacted]`, and there is no `Display` or
/// `Serialize`.
///
/// The memory is not zeroed on drop: a process keeps its password for reconnecting, and the client
/// library holds its own copies.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Box<str>);

impl Secret {
    /// Wraps a secret.
    #[must_use]
    pub fn new(text: impl Into<Box<str>>) -> Self {
        Self(text.into())
    }

    /// Returns the secret text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::<str>::deserialize(deserializer).map(Self)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// A Unix file mode that gives users other than the owner access to a secret. Callers reject a
/// private key file with such a mode, as OpenSSH does. For a credential file they only warn,
/// because containers mount secrets with mode 444 or 440.
///
/// ```
/// use mesh_core::credential::InsecureFileMode;
///
/// assert_eq!(InsecureFileMode::from_mode(0o100_600), None);
/// let world = InsecureFileMode::from_mode(0o100_644).unwrap();
/// assert_eq!(world.to_string(), "accessible by other users (mode 644, expected 600)");
/// let group = InsecureFileMode::from_mode(0o440).unwrap();
/// assert_eq!(group.to_string(), "accessible by its group (mode 440, expected 400)");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InsecureFileMode {
    mode: u32,
}

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;

impl InsecureFileMode {
    /// Returns `None` if only the owner has access. Only the lowest twelve bits are used.
    #[must_use]
    pub const fn from_mode(mode: u32) -> Option<Self> {
        let mode = mode & 0o7777;
        if mode & (GROUP | OTHERS) == 0 { None } else { Some(Self { mode }) }
    }

    /// Returns the lowest twelve bits of the mode.
    #[must_use]
    pub const fn mode(self) -> u32 {
        self.mode
    }

    /// Returns the mode without group and other permissions.
    #[must_use]
    pub const fn required_mode(self) -> u32 {
        self.mode & !(GROUP | OTHERS)
    }
}

impl fmt::Display for InsecureFileMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users = if self.mode & OTHERS == 0 { "its group" } else { "other users" };
        write!(
            f,
            "accessible by {users} (mode {:03o}, expected {:03o})",
            self.mode,
            self.required_mode()
        )
    }
}
