/// Whether a cached value may be returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Use the cached value if it has not expired.
    Cached,
    /// Fetch the value again, unless it was fetched very recently.
    Refresh,
}
