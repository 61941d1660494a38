//! The server's soft memory limit.
//!
//! Go's garbage collector does not know how much memory there is. Without a limit, a server that
//! trims behind a stopped consumer can grow until the kernel kills it.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use sysinfo::{Process, ProcessRefreshKind, ProcessesToUpdate, System};

const VARIABLE: &str = "GOMEMLIMIT";

/// Gives the server the user's limit, or else one that suits the available memory.
pub(super) fn set_limit(server: &mut Command) {
    if let Some(limit) = choose_limit(env::var_os(VARIABLE), available_bytes()) {
        server.env(VARIABLE, limit);
    }
}

fn choose_limit(configured: Option<OsString>, available: Option<u64>) -> Option<OsString> {
    // The other half is for the page cache, the controller and any local modules.
    let default = available.map(|bytes| OsString::from((bytes / 2).to_string()));
    configured.filter(|value| !value.is_empty()).or(default)
}

/// Returns the machine's memory, or the lowest limit of this process's cgroup and its ancestors.
fn available_bytes() -> Option<u64> {
    let pid = sysinfo::get_current_pid().ok()?;
    let mut system = System::new().ok()?;
    system.refresh_memory();
    let details = ProcessRefreshKind::nothing().without_tasks();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, details);
    // `System::cgroup_limits` reads only the root cgroup, and would miss a systemd unit's limit.
    let cgroup = system.process(pid).and_then(Process::cgroup_limits);
    let bytes = cgroup.map_or(system.total_memory(), |limits| limits.total_memory);
    (bytes > 0).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_half_of_the_memory_unless_the_user_sets_it() {
        assert_eq!(choose_limit(None, Some(1024)).unwrap(), "512");
        assert_eq!(choose_limit(Some("".into()), Some(1024)).unwrap(), "512");
        assert_eq!(choose_limit(Some("off".into()), Some(1024)).unwrap(), "off");
        assert_eq!(choose_limit(None, None), None);
    }
}
