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

/// A Unix file mode that gives users other than the owner access to a secret. Callers reject such
/// private keys, as OpenSSH does, but only warn about credentials, because containers mount secrets
/// with mode 444 or 440.
///
/// ```
/// use mesh_core::credential::Exposure;
///
/// assert_eq!(Exposure::of_mode(0o100_600), None);
/// let open = Exposure::of_mode(0o100_644).unwrap();
/// assert_eq!(open.to_string(), "others may use it (mode 644, needed is 600)");
/// assert_eq!(Exposure::of_mode(0o440).unwrap().to_string(), "its group may use it (mode 440, needed is 400)");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exposure {
    mode: u32,
}

const GROUP: u32 = 0o070;
const EVERYBODY: u32 = 0o007;

impl Exposure {
    /// Returns `None` if only the owner has access. Only the lowest twelve bits are used.
    #[must_use]
    pub const fn of_mode(mode: u32) -> Option<Self> {
        let mode = mode & 0o7777;
        if mode & (GROUP | EVERYBODY) == 0 { None } else { Some(Self { mode }) }
    }

    /// Returns the lowest twelve bits of the mode.
    #[must_use]
    pub const fn mode(self) -> u32 {
        self.mode
    }

    /// Returns the mode without group and other permissions.
    #[must_use]
    pub const fn needed(self) -> u32 {
        self.mode & !(GROUP | EVERYBODY)
    }
}

impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = if self.mode & EVERYBODY == 0 { "its group" } else { "others" };
        write!(f, "{who} may use it (mode {:03o}, needed is {:03o})", self.mode, self.needed())
    }
}
