//! The versions of nats-server that a mesh accepts, and their defects (decision 13).

use std::fmt;

/// The first version with expiring entries in key-value buckets.
const BUCKETS: NatsVersion = NatsVersion::release(2, 11, 0);
/// The oldest version on which durable consumers are tested.
const OLDEST: NatsVersion = NatsVersion::release(2, 12, 8);
/// The first version that needs no workarounds.
const RECOMMENDED: NatsVersion = NatsVersion::release(2, 15, 0);

/// A feature that only some versions of nats-server support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NatsFeature {
    /// Key-value buckets with expiring entries.
    Buckets,
    /// Durable consumers, and the administration of their streams.
    Consumers,
    /// The controller's declarations to hosts.
    Hosts,
}

impl NatsFeature {
    /// Checks that a server supports the feature, given its version in a form that
    /// [`NatsVersion::parse`] accepts.
    ///
    /// # Errors
    /// Returns a message with the version, its defect and the remedy.
    pub fn check(self, version: &str) -> Result<(), String> {
        let parsed = NatsVersion::parse(version);
        parsed.ok_or_else(|| format!("cannot parse server version {version:?}"))?.check(self)
    }
}

/// A nats-server version. A pre-release sorts before the corresponding release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NatsVersion {
    numbers: (u32, u32, u32),
    is_release: bool,
}

impl NatsVersion {
    /// Returns the version of a release.
    #[must_use]
    pub const fn release(major: u32, minor: u32, patch: u32) -> Self {
        Self { numbers: (major, minor, patch), is_release: true }
    }

    /// Parses `2.15.1`, `nats-server 2.15.1` or `nats-server: v2.15.1`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim().trim_start_matches("nats-server").trim_start_matches([':', ' ']);
        let text = text.strip_prefix('v').unwrap_or(text);
        let text = text.split_once('+').map_or(text, |(text, _build)| text);
        let numbers = text.split_once('-').map_or(text, |(numbers, _pre_release)| numbers);
        let is_release = numbers == text;
        let mut parts = numbers.split('.').map(|part| part.parse().ok());
        let numbers = (parts.next()??, parts.next()??, parts.next()??);
        parts.next().is_none().then_some(Self { numbers, is_release })
    }

    /// Returns whether this version is older than 2.15.0, and so needs the adapter's workarounds.
    #[must_use]
    pub fn needs_workarounds(self) -> bool {
        self < RECOMMENDED
    }

    /// Checks that this version supports `feature`.
    ///
    /// # Errors
    /// Returns a message with the version, its defect and the remedy.
    pub fn check(self, feature: NatsFeature) -> Result<(), String> {
        let defect = match feature {
            _ if self >= RECOMMENDED => return Ok(()),
            NatsFeature::Buckets if self >= BUCKETS => return Ok(()),
            NatsFeature::Buckets => format!("is too old: key-value buckets require {BUCKETS}"),
            _ if self < OLDEST => format!("is too old: consumers are untested before {OLDEST}"),
            NatsFeature::Consumers => return Ok(()),
            NatsFeature::Hosts => "cannot serve hosts".to_owned(),
        };
        Err(format!("nats-server {self} {defect}; upgrade to {RECOMMENDED} or later"))
    }
}

impl fmt::Display for NatsVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.numbers;
        write!(f, "{major}.{minor}.{patch}{}", if self.is_release { "" } else { " (pre-release)" })
    }
}

#[cfg(test)]
mod tests {
    use super::NatsFeature::{Buckets, Consumers, Hosts};

    #[test]
    fn supported_versions_are_accepted() {
        for version in ["2.15.0+ds1-1", "nats-server: v2.15.1\n", "2.15.1-RC.1", "3.0.0"] {
            assert_eq!(Hosts.check(version), Ok(()));
        }
        assert_eq!(Consumers.check("nats-server 2.12.8"), Ok(()));
        assert_eq!(Consumers.check("2.14.0"), Ok(()));
        assert_eq!(Buckets.check("2.11.0"), Ok(()));
    }

    #[test]
    fn refusal_names_the_version_and_the_defect() {
        for (feature, version, expected) in [
            (Buckets, "2.10.26", "2.10.26 is too old"),
            (Consumers, "2.12.7", "2.12.7 is too old"),
            (Hosts, "2.12.8", "2.12.8 cannot serve hosts"),
            (Hosts, "2.14.6", "2.14.6 cannot serve hosts"),
            (Hosts, "2.15.0-RC.1", "(pre-release) cannot serve hosts; upgrade to 2.15.0"),
            (Consumers, "2.15", "cannot parse"),
            (Consumers, "2.15.x", "cannot parse"),
            (Consumers, "2.15.1.1", "cannot parse"),
        ] {
            let refusal = feature.check(version).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
