//! The ordering of node declarations (protocol §2), independent of delivery order and duplicates.

use serde::{Deserialize, Serialize};

/// The revision of a node's declaration, ordered by epoch and then by version.
///
/// Read both values from a message body that `mesh_control::signed` has verified. Never take them
/// from a header or a stream sequence number, which are not signed.
///
/// ```
/// use mesh_core::declaration::{DeclarationRevision, Freshness};
///
/// let applied = DeclarationRevision { epoch: 1_000, version: 7 };
/// let restored = DeclarationRevision { epoch: 2_000, version: 1 };
/// assert_eq!(restored.compare_to(Some(applied)), Freshness::Newer);
/// assert_eq!(applied.compare_to(Some(restored)), Freshness::Stale);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeclarationRevision {
    /// A time in Unix milliseconds. It increases when the `NODES` stream is recreated or a
    /// controller is restored.
    pub epoch: u64,
    /// Increases with each declaration in an epoch.
    pub version: u64,
}

/// The freshness of a declaration relative to the last applied one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Freshness {
    /// The declaration should be applied.
    Newer,
    /// The declaration is the last applied one.
    Same,
    /// A later declaration has already been applied.
    Stale,
}

impl DeclarationRevision {
    /// Compares this revision with the last applied one, if any.
    #[must_use]
    pub fn compare_to(self, last: Option<Self>) -> Freshness {
        match last {
            Some(last) if self < last => Freshness::Stale,
            Some(last) if self == last => Freshness::Same,
            _ => Freshness::Newer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: Option<DeclarationRevision> = Some(DeclarationRevision { epoch: 5, version: 5 });

    #[test]
    fn any_declaration_is_newer_than_none() {
        assert_eq!(DeclarationRevision { epoch: 0, version: 0 }.compare_to(None), Freshness::Newer);
    }

    #[test]
    fn version_orders_revisions_within_epoch() {
        let actual =
            [4, 5, 6].map(|version| DeclarationRevision { epoch: 5, version }.compare_to(LAST));
        assert_eq!(actual, [Freshness::Stale, Freshness::Same, Freshness::Newer]);
    }

    #[test]
    fn epoch_takes_precedence_over_version() {
        for version in [0, 5, u64::MAX] {
            assert_eq!(
                DeclarationRevision { epoch: 6, version }.compare_to(LAST),
                Freshness::Newer
            );
            assert_eq!(
                DeclarationRevision { epoch: 4, version }.compare_to(LAST),
                Freshness::Stale
            );
        }
    }
}
