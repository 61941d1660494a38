//! Which declaration counts (protocol §2), in whatever order a broker delivers them, and however often.

/// Where a declaration stands among those of its node: ordered by epoch, and within one by version.
///
/// Both are to be taken from a body whose signature holds, never from a header or the broker's sequence.
/// `mesh_control::signed` checks that; nothing here does.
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
    /// In Unix milliseconds; greater whenever the stream is made again or a controller is restored.
    pub epoch: u64,
    /// Greater with each declaration of an epoch.
    pub version: u64,
}

/// What a declaration is to a node. Exhaustive: an order has no fourth answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Standing {
    /// It is to be applied.
    Newer,
    /// It is the one that was applied last.
    AppliedAlready,
    /// A later one was applied.
    Stale,
}

impl Edition {
    /// What it is to a node that has applied `last`, or nothing yet.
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
