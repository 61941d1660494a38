//! The result of a run.

use std::fmt;

use mesh_core::name::SdkName;
use mesh_manifest::{BrokerKind, Sdk, SdkCapability};
use serde::Serialize;

/// The result of a run. `Display` shows each failure, a summary and the entry for the mesh file.
#[derive(Debug, Serialize)]
pub struct Report {
    pub(crate) sdk: SdkName,
    pub(crate) broker: BrokerKind,
    pub(crate) capabilities: Vec<CapabilityReport>,
}

#[derive(Debug, Serialize)]
pub(crate) struct CapabilityReport {
    pub(crate) capability: SdkCapability,
    pub(crate) status: Status,
    /// The cases that ran. None run after the driver has failed to claim or make a connection.
    pub(crate) cases: Vec<CaseReport>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Status {
    Passed,
    Failed,
    NotClaimed,
    /// No case failed, but the run was limited to selected cases.
    Incomplete,
}

#[derive(Debug, Serialize)]
pub(crate) struct CaseReport {
    pub(crate) name: String,
    pub(crate) rule: String,
    /// The failed step and the differences, with control characters escaped.
    pub(crate) failure: Option<String>,
    /// The number of steps that were skipped, because the broker cannot deny a routing key.
    pub(crate) unsupported_steps: usize,
}

impl Report {
    /// Returns the capabilities that modules may use. There are none unless `connection` passed.
    #[must_use]
    pub fn passed(&self) -> Vec<SdkCapability> {
        let passed = self.capabilities.iter().filter(|report| report.status == Status::Passed);
        let passed: Vec<_> = passed.map(|report| report.capability).collect();
        if passed.contains(&SdkCapability::Connection) { passed } else { Vec::new() }
    }

    /// Returns `true` if `connection` and every other claimed capability passed, or if every selected
    /// case did.
    #[must_use]
    pub fn is_success(&self) -> bool {
        let has_failure = self.capabilities.iter().any(|report| report.status == Status::Failed);
        !has_failure && (self.is_incomplete() || !self.passed().is_empty())
    }

    fn is_incomplete(&self) -> bool {
        self.capabilities.iter().any(|report| report.status == Status::Incomplete)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for CapabilityReport { capability, cases, .. } in &self.capabilities {
            for CaseReport { name, rule, failure, unsupported_steps } in cases {
                if *unsupported_steps > 0 {
                    writeln!(f, "UNSUPPORTED {capability}/{name}")?;
                    writeln!(f, "  {unsupported_steps} steps need topic permissions\n")?;
                }
                let Some(failure) = failure else { continue };
                writeln!(f, "FAILED {capability}/{name}\n  rule: {rule}")?;
                writeln!(f, "  {}\n", failure.replace('\n', "\n  "))?;
            }
        }
        let broker = self.broker.as_str();
        writeln!(f, "{:<14}{broker}", "broker")?;
        for CapabilityReport { capability, status, cases } in &self.capabilities {
            let failed = cases.iter().filter(|case| case.failure.is_some()).count();
            write!(f, "{capability:<14}")?;
            match (status, cases.len()) {
                (Status::NotClaimed, _) => writeln!(f, "not claimed")?,
                (Status::Passed, total) => writeln!(f, "passed ({total} cases)")?,
                (Status::Incomplete, total) => writeln!(f, "incomplete ({total} cases selected)")?,
                (Status::Failed, 0) => writeln!(f, "failed (not run without a connection)")?,
                (Status::Failed, total) => writeln!(f, "failed ({failed} of {total} cases)")?,
            }
        }
        let passed: Vec<_> = self.passed().into_iter().map(SdkCapability::as_str).collect();
        if self.is_incomplete() {
            writeln!(f, "\nNo capability counts in a run of selected cases.")?;
        } else if passed.is_empty() {
            writeln!(f, "\nNo capability counts until `connection` passes.")?;
        } else if Sdk::built_in_capabilities(&self.sdk).is_none() {
            let sdk = &self.sdk;
            let entry = format!("name = \"{sdk}\", passed = {passed:?}, brokers = [{broker:?}]");
            writeln!(f, "\nFor the top of mesh.toml:\nsdks = [{{ {entry} }}]")?;
            writeln!(
                f,
                "\nIf the SDK has also passed on the other broker, keep one entry, with\n\
                 brokers = [\"nats\", \"amqp\"] and the capabilities that passed in both runs."
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_names_the_broker_and_is_omitted_for_a_built_in_sdk() {
        let print = |sdk: &str| {
            let capability = SdkCapability::Connection;
            let passed = CapabilityReport { capability, status: Status::Passed, cases: Vec::new() };
            let sdk = sdk.parse().unwrap();
            Report { sdk, broker: BrokerKind::Amqp, capabilities: vec![passed] }.to_string()
        };
        let entry = r#"sdks = [{ name = "own", passed = ["connection"], brokers = ["amqp"] }]"#;
        assert!(print("own").contains(entry));
        assert_eq!(print("mesh-python"), "broker        amqp\nconnection    passed (0 cases)\n");
    }
}
