//! Logging, which is off unless `MESH_LOG` is set or the command is long-running.

use std::io;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::shell::Failure;

/// Client libraries that log every server message at INFO level, including replies to probes.
const VERBOSE_CRATES: [&str; 2] = ["async_nats", "lapin"];

/// Sets up plain-text logging to stderr with the filter in `MESH_LOG`.
///
/// # Errors
/// Fails if the variable is not a valid filter.
pub(crate) fn init() -> Result<(), Failure> {
    let Some(directives) = std::env::var_os("MESH_LOG").filter(|directives| !directives.is_empty())
    else {
        return Ok(());
    };
    let filter = match directives.to_str() {
        None => Err("not UTF-8".to_owned()),
        Some(directives) => parse_filter(directives),
    };
    let filter = filter.map_err(|error| {
        let hint =
            "use a level such as `debug`, or levels per target such as `mesh_sdk=trace,warn`";
        Failure::new(format!("MESH_LOG={directives:?}: {error}"), hint)
    })?;
    install(filter);
    Ok(())
}

/// Logs at `info` unless `MESH_LOG` has set a filter.
pub(crate) fn enable_by_default() {
    install(EnvFilter::new(with_crate_defaults("info")));
}

/// Logs at `warn` unless `MESH_LOG` has set a filter.
pub(crate) fn enable_warnings_by_default() {
    install(EnvFilter::new("warn"));
}

/// Installs the global subscriber unless there is one.
fn install(filter: EnvFilter) {
    let subscriber = tracing_subscriber::fmt()
        // Reporting a failed write would panic if stderr is a closed pipe.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(false);
    drop(subscriber.try_init());
}

/// Parses a filter. A bare word must be a level: `EnvFilter` would treat a misspelt level as a
/// target and log nothing.
fn parse_filter(directives: &str) -> Result<EnvFilter, String> {
    let is_level = |part: &&str| part.parse::<LevelFilter>().is_ok();
    let is_directive = |part: &&str| part.is_empty() || part.contains(['=', '[', ']']);
    let mut parts = directives.split(',').map(str::trim);
    if let Some(word) = parts.find(|part| !is_level(part) && !is_directive(part)) {
        let levels = "off, error, warn, info, debug or trace";
        return Err(format!("invalid log level {word:?}: expected {levels}"));
    }
    EnvFilter::builder().parse(with_crate_defaults(directives)).map_err(|error| error.to_string())
}

/// Limits [`VERBOSE_CRATES`] to `warn` if the default level is more verbose, unless the filter
/// names them.
fn with_crate_defaults(directives: &str) -> String {
    let is_verbose =
        |part: &str| part.parse::<LevelFilter>().is_ok_and(|level| level > LevelFilter::WARN);
    let parts = || directives.split(',').map(str::trim);
    let mut result = directives.to_owned();
    if parts().any(is_verbose) {
        for name in
            VERBOSE_CRATES.iter().filter(|name| !parts().any(|part| part.starts_with(**name)))
        {
            result.push_str(&format!(",{name}=warn"));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_level_is_rejected() {
        for typo in ["debgu", "mesh_sdk", "mesh_sdk=trace,wran"] {
            assert!(
                parse_filter(typo).is_err_and(|error| error.contains("invalid log level")),
                "{typo}"
            );
        }
        for valid in ["debug", "WARN", "3", "mesh_sdk=trace, info", "[handle]=debug", "info,"] {
            assert!(parse_filter(valid).is_ok(), "{valid}");
        }
        assert!(parse_filter("mesh_sdk=bogus").is_err());
    }

    #[test]
    fn verbose_crates_default_to_warn() {
        for (directives, filter) in [
            ("debug", "debug,async_nats=warn,lapin=warn"),
            ("mesh_sdk=trace, INFO", "mesh_sdk=trace, INFO,async_nats=warn,lapin=warn"),
            ("error", "error"),
            ("off", "off"),
            ("mesh_sdk=trace", "mesh_sdk=trace"),
            ("debug,async_nats=trace", "debug,async_nats=trace,lapin=warn"),
            (
                "async_nats::connector=info,lapin=info,debug",
                "async_nats::connector=info,lapin=info,debug",
            ),
        ] {
            assert_eq!(with_crate_defaults(directives), filter);
            assert!(EnvFilter::builder().parse(filter).is_ok(), "{filter}");
        }
    }
}
