//! The traits that tie the name of an event or a tool to its types.

use std::time::Duration;

use mesh_manifest::DEFAULT_TIMEOUT;

/// The payload of an event. It needs `Serialize` to be published, and `Deserialize` to be handled.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct OrderPlaced {
///     id: u64,
/// }
///
/// impl mesh_service::Event for OrderPlaced {
///     const NAME: &str = "shop.order.placed";
/// }
/// ```
pub trait Event: Send + Sync + 'static {
    /// The name, as `<module>.<event>`, where the module is the service that emits it.
    ///
    /// A type that is only handled may give a pattern instead, such as `shop.order.*` or `shop.>`.
    const NAME: &str;
}

/// The input of a tool, which is a request/reply endpoint.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Count {
///     article: String,
/// }
///
/// impl mesh_service::Tool for Count {
///     const NAME: &str = "stock.count";
///     type Output = u32;
/// }
/// ```
pub trait Tool: Send + Sync + 'static {
    /// The name, as `<module>.<tool>`, where the module is the service that serves it.
    const NAME: &str;
    /// The description in the manifest, which people and AI agents see. Default: the name.
    const DESCRIPTION: &str = Self::NAME;
    /// How long a caller waits for the reply, from 1 ms to 1 hour. Default: 30 s.
    const TIMEOUT: Duration = DEFAULT_TIMEOUT;
    /// Whether the manifest describes the tool as idempotent. Default: `false`.
    const REPEATABLE: bool = false;

    /// The reply.
    type Output: Send + 'static;
}
