//! Fetches a module's recent output. The request travels in the declarations and the answer in the
//! reports, so it needs no permissions of its own and works on every broker.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::{ModuleName, NodeName};

use super::records::Write;
use super::state::{Now, State};
use super::{Controller, ControllerError, Logs};
use crate::messages::ModuleState;

const MAX_NODES: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes that have been asked, each with the revision that it had before.
type Asked = BTreeMap<NodeName, Option<DeclarationRevision>>;

impl Controller {
    /// Asks for a module's recent output on `node`, or else on up to 10 nodes, starting with those
    /// where it has failed. Waits up to 15 s for their answers.
    ///
    /// # Errors
    /// Refuses a module that hosts do not run, and a node that does not run it.
    pub async fn logs(
        &self,
        module: &ModuleName,
        node: Option<&NodeName>,
    ) -> Result<Logs, ControllerError> {
        self.refresh().await?;
        let request = self.transact(|state| request(state, module, node, self.now()));
        let (mut asked, mut logs) = request.await?;
        let deadline = self.now().monotonic + TIMEOUT;
        while !asked.is_empty() && self.now().monotonic < deadline {
            self.clock().sleep(POLL_INTERVAL).await;
            let state = self.state.lock();
            asked.retain(|node, before| {
                let report = state.host(node).and_then(|host| host.report.as_ref());
                let output =
                    report.filter(|it| it.applied > *before).and_then(|it| it.logs.get(module));
                logs.nodes.extend(output.map(|output| (node.clone(), output.clone())));
                output.is_none()
            });
        }
        logs.unreachable.extend(asked.into_keys());
        Ok(logs)
    }
}

fn request(
    state: &State,
    module: &ModuleName,
    only: Option<&NodeName>,
    now: Now,
) -> Result<(Vec<Write>, (Asked, Logs)), String> {
    let assigned = state.desired.mesh.module(module);
    let assigned = assigned.ok_or_else(|| format!("the applied mesh has no module {module}"))?;
    if assigned.manifest.run.is_none() {
        return Err(format!("hosts do not run {module}, because its manifest has no `[run]`"));
    }
    if let Some(node) = only.filter(|node| !assigned.nodes.contains(node)) {
        return Err(format!("{module} is not assigned to node {node}"));
    }
    let nodes = assigned.nodes.iter().filter(|node| only.is_none_or(|only| only == *node));
    let (mut online, offline): (Vec<_>, Vec<_>) =
        nodes.partition(|node| state.host(node).is_some() && !state.is_offline(node, now));
    online.sort_by_key(|node| {
        let report = state.host(node).and_then(|host| host.module_report(module));
        report.is_none_or(|report| report.state != ModuleState::Failed)
    });
    let logs = Logs {
        nodes: BTreeMap::new(),
        unreachable: offline.into_iter().cloned().collect(),
        omitted: online.len().saturating_sub(MAX_NODES),
    };

    let mut asked = Asked::new();
    let writes = online.into_iter().take(MAX_NODES).map(|name| {
        state.edit(name, |node| {
            let Some(host) = &mut node.host else { return };
            asked.insert(name.clone(), host.revision());
            host.logs.insert(module.clone());
            host.inputs = None;
        })
    });
    let writes = writes.collect();
    Ok((writes, (asked, logs)))
}
