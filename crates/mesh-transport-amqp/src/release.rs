//! The rules that differ between releases of RabbitMQ. docs/reference/brokers.md lists them for users.

use std::fmt;

/// A release of RabbitMQ. One that is newer than those named here has the rules of the newest.
#[cfg_attr(not(feature = "management"), expect(unreachable_pub))]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release([u32; 3]);

impl Release {
    /// Parses a product name and version, such as `RabbitMQ 4.2.5`. Returns `None` for other brokers.
    pub(crate) fn of_broker(broker: &str) -> Option<Self> {
        Self::parse(broker.strip_prefix("RabbitMQ ")?)
    }

    /// Parses a version such as `4.2.5` or `4.3.0-rc.1`.
    #[cfg_attr(not(feature = "management"), expect(unreachable_pub))]
    #[must_use]
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse().ok());
        Some(Self([numbers.next()??, numbers.next()??, numbers.next()??]))
    }

    /// Returns whether a quorum queue can lose many consumers at once and keep its messages. The fix
    /// was also intended for 4.1, on which it has not been tested.
    pub(crate) fn allows_many_consumers(self) -> bool {
        self.0 >= [4, 2, 0]
    }
}

#[cfg(feature = "management")]
impl Release {
    /// The length of the longest pattern that the newest release accepts, in bytes.
    pub const MAX_PATTERN_BYTES: usize = 4096;

    /// Returns whether a passive declare needs the `configure` permission, which no module has.
    #[must_use]
    pub fn lookup_needs_configure(self) -> bool {
        matches!(self.0, [4, 2, 6] | [4, 3, 0])
    }

    /// Returns the limit for the pattern of a permission or a policy, if there is one.
    #[must_use]
    pub fn max_pattern_bytes(self) -> Option<usize> {
        match self.0 {
            [4, 2, 8..=9] | [4, 3, 2..=7] | [4, 4, 0] => Some(1024),
            [..=3, ..] | [4, ..=1, _] | [4, 2, ..=7] | [4, 3, ..=1] => None,
            _ => Some(Self::MAX_PATTERN_BYTES),
        }
    }

    /// Returns whether the broker closes a user's connections when the user's permissions change.
    #[must_use]
    pub fn disconnects_on_permission_change(self) -> bool {
        matches!(self.0, [4, 3, (9..)]) || self.0 >= [4, 4, 2]
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "RabbitMQ {major}.{minor}.{patch}")
    }
}

#[cfg(all(test, feature = "management"))]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_its_rules() {
        // The version; many consumers; lookups need `configure`; the pattern limit; disconnects.
        for (version, expected) in [
            ("3.13.7", (false, false, None, false)),
            ("4.1.8", (false, false, None, false)),
            ("4.2.5", (true, false, None, false)),
            ("4.2.6", (true, true, None, false)),
            ("4.2.9", (true, false, Some(1024), false)),
            ("4.3.0-rc.1", (true, true, None, false)),
            ("4.3.7", (true, false, Some(1024), false)),
            ("4.3.8", (true, false, Some(4096), false)),
            ("4.3.9", (true, false, Some(4096), true)),
            ("4.4.0", (true, false, Some(1024), false)),
            ("4.4.1", (true, false, Some(4096), false)),
            ("4.4.2+1.gabc", (true, false, Some(4096), true)),
            ("4.10.0", (true, false, Some(4096), true)),
        ] {
            let release = Release::of_broker(&format!("RabbitMQ {version}")).unwrap();
            let rules = (
                release.allows_many_consumers(),
                release.lookup_needs_configure(),
                release.max_pattern_bytes(),
                release.disconnects_on_permission_change(),
            );
            assert_eq!(rules, expected, "{version}");
        }
        for other in ["RabbitMQ x", "RabbitMQ", "LavinMQ 9.0.0"] {
            assert_eq!(Release::of_broker(other), None, "{other}");
        }
    }
}
