//! The ordering of node declarations (protocol §2), independent of delivery order and duplicates.

/// The revision of a node's declaration, ordered by epoch and then by version.
///
/// Take both from a body verified with `mesh_control::signed`, never from a header or a sequence.
///
/// ```
/// use mesh_core::declaration::{Edition, Standing};
///
/// let applied = Edition { epoch: 1_000, version: 7 };
/// let restored = Edition { epoch: 2_000, version: 1 };
/// assert_eq!(restored.against(Some(applied)), Standing::Newer);
/// assert_eq!(applied.against(Some(restored)), Standing::Stale);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Edition {
    /// Unix milliseconds. Increases when the stream is recreated or a controller is restored.
    pub epoch: u64,
    /// Increases with each declaration in an epoch.
    pub version: u64,
}

/// The freshness of a declaration relative to the last applied one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Standing {
    /// The declaration should be applied.
    Newer,
    /// The declaration is the last applied one.
    AppliedAlready,
    /// A later one was applied.
    Stale,
}

impl Edition {
    /// Compares this revision with the last applied one, if any.
    #[must_use]
    pub fn against(self, last: Option<Self>) -> Standing {
        match last {
            Some(last) if self < last => Standing::Stale,
            Some(last) if self == last => Standing::AppliedAlready,
            _ => Standing::Newer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: Option<Edition> = Some(Edition { epoch: 5, version: 5 });

    #[test]
    fn any_declaration_is_newer_than_none() {
        assert_eq!(Edition { epoch: 0, version: 0 }.against(None), Standing::Newer);
    }

    #[test]
    fn within_an_epoch_the_version_decides() {
        let found = [4, 5, 6].map(|version| Edition { epoch: 5, version }.against(LAST));
        assert_eq!(found, [Standing::Stale, Standing::AppliedAlready, Standing::Newer]);
    }

    #[test]
    fn another_epoch_decides_whatever_the_version() {
        for version in [0, 5, u64::MAX] {
            assert_eq!(Edition { epoch: 6, version }.against(LAST), Standing::Newer);
            assert_eq!(Edition { epoch: 4, version }.against(LAST), Standing::Stale);
        }
    }
}
