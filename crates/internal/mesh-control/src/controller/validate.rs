//! The validation of incoming messages, which performs no I/O. An error is the reason for refusal.

use std::fmt::Display;

use mesh_core::message::Message;
use mesh_core::name::NodeName;
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;

use super::NewBuild;
use super::records::Write;
use super::state::State;
use crate::messages::{
    BuildOutcome, Digest, EnrolmentRequest, MAX_ERROR_BYTES, MAX_LOG_BYTES, Membership, NodeKeys,
    Report, SdkCheck, SdkUsage, Sealed, Signed,
};
use crate::signed::VerifyingKey;

const MAX_TUNNEL_BYTES: usize = 4096;
const MAX_BUILD_TEXT_BYTES: usize = 2048;
const MAX_OUTSTANDING_BUILDS: usize = 100;
const MAX_FINISHED_BUILDS: usize = 100;

/// Returns `reason` as the error unless `condition` holds.
fn ensure(condition: bool, reason: impl Display) -> Result<(), String> {
    if condition { Ok(()) } else { Err(reason.to_string()) }
}

/// Validates a report on the subject of node `name`.
pub(super) fn report(
    state: &State,
    name: &NodeName,
    message: &Message,
    broker: &str,
) -> Result<Write, String> {
    let mut host = state.host(name).ok_or("the node is not enrolled")?.clone();
    let report = Report::verify(message, |_| Some(host.keys.signing)).map_err(|e| e.to_string())?;
    ensure(report.node == *name, format_args!("the report is about node {}", report.node))?;
    if let Some(last) = host.report.as_ref().filter(|last| report.counter <= last.counter) {
        return Err(format!("replayed: counter {} is not above {}", report.counter, last.counter));
    }
    let errors =
        report.modules.iter().map(|module| &module.error).chain([&report.error, &report.version]);
    let size = errors.flatten().map(String::len).max().unwrap_or(0);
    let too_large = format_args!("an error has {size} bytes; the limit is {MAX_ERROR_BYTES}");
    ensure(size <= MAX_ERROR_BYTES, too_large)?;
    // Only a controller that was restored from a backup can be behind the node.
    if report.applied > host.revision() {
        host.inputs = None;
    }
    if let Some(declared) = &mut host.declared {
        declared.is_reported = true;
        if report.applied == Some(declared.revision) {
            let modules = declared.spec.modules.iter();
            host.versions = modules.map(|it| (it.name.clone(), it.version.clone())).collect();
            // A request that has not been declared yet needs newer output.
            if host.inputs.is_some() {
                host.logs.clear();
            }
        }
    }
    (host.report, host.broker) = (Some(report), Some(broker.to_owned()));
    Ok(state.edit(name, |node| node.host = Some(host)))
}

/// Checks that the sender holds a token, and returns the token's inbox. Nobody else gets a reply.
pub(super) fn token_holder(
    state: &State,
    message: &Message,
) -> Result<(EnrolmentRequest, Subject), String> {
    let request = EnrolmentRequest::verify(message, |request| Some(request.keys.signing));
    let request = request.map_err(|error| error.to_string())?;
    let token = state.nodes.get(&request.node).and_then(|node| node.tokens.get(&request.token));
    let token = token.ok_or_else(|| format!("unknown token for node {}", request.node))?;
    ensure(token.issued.proof == Digest::compute(&request.proof), "invalid proof of the token")?;
    let inbox = format!("_INBOX.enrol.{}.reply", request.token);
    ensure(request.reply == inbox, "the reply subject is not the token's inbox")?;
    Ok((request, Subject::new(inbox).map_err(|error| error.to_string())?))
}

/// Spends the token of a request that has passed [`token_holder`], or repeats the original reply.
pub(super) fn enrolment(
    state: &State,
    request: &EnrolmentRequest,
    controller_key: VerifyingKey,
    now: Timestamp,
) -> Result<(Vec<Write>, Membership), String> {
    let EnrolmentRequest { node: name, keys, tunnel, .. } = request;
    let token = state.nodes.get(name).and_then(|node| node.tokens.get(&request.token));
    let mut token = token.ok_or("the token has expired")?.clone();
    if let Some(reply) = token.reply {
        let is_repeat = state.host(name).is_some_and(|host| host.keys == *keys);
        return ensure(is_repeat, "the token has already been used").map(|()| (Vec::new(), reply));
    }
    ensure(now < token.issued.expires, "the token has expired or was replaced")?;
    let size = tunnel.as_ref().map_or(0, String::len);
    let too_large = format_args!("the tunnel has {size} bytes; the limit is {MAX_TUNNEL_BYTES}");
    ensure(size <= MAX_TUNNEL_BYTES, too_large)?;
    can_enrol(state, name)?;
    let reply = membership(state, name, keys, controller_key)?;
    token.reply = Some(reply.clone());
    let write = state.edit(name, |node| {
        node.enrol(keys.clone(), tunnel.clone());
        node.tokens.insert(request.token.clone(), token);
    });
    Ok((vec![write], reply))
}

pub(super) fn can_enrol(state: &State, name: &NodeName) -> Result<(), String> {
    ensure(state.plans.contains_key(name), format_args!("node {name} is not in the applied mesh"))?;
    ensure(state.host(name).is_none(), format_args!("node {name} is already enrolled"))
}

pub(super) fn membership(
    state: &State,
    name: &NodeName,
    keys: &NodeKeys,
    controller_key: VerifyingKey,
) -> Result<Membership, String> {
    let user = state.plans.get(name).and_then(|plan| plan.host.as_ref());
    let user = user.ok_or_else(|| format!("the host of node {name} has no credential"))?;
    let seal = |document| Sealed::new(document, keys).map_err(|error| error.to_string());
    let staged = user.staged.as_ref().map(seal).transpose()?;
    Ok(Membership {
        node: name.clone(),
        credential: seal(&user.credential)?,
        staged,
        controller_key,
    })
}

pub(super) fn new_build(state: &State, build: &NewBuild) -> Result<(), String> {
    // The build command would take a leading `-` for an option.
    let is_argument = |text: &str| !text.is_empty() && !text.starts_with('-');
    let are_arguments = is_argument(&build.source) && is_argument(&build.revision);
    ensure(are_arguments, "the source and the revision must not be empty or start with `-`")?;
    for text in [&build.source, &build.revision, &build.reason] {
        let is_valid = text.len() <= MAX_BUILD_TEXT_BYTES && !text.contains(char::is_control);
        ensure(
            is_valid,
            format_args!("expected one line of at most {MAX_BUILD_TEXT_BYTES} bytes"),
        )?;
    }
    let has_builder = !state.desired.mesh.file().builders.is_empty();
    ensure(has_builder, "the mesh has no builder; set `builder = true` on a node")?;
    ensure(!state.desired.frozen, "builds cannot be submitted during a cutover")?;
    let count = state.builds.values().filter(|record| record.build.outcome.is_none()).count();
    ensure(count < MAX_OUTSTANDING_BUILDS, format_args!("{count} builds are already outstanding"))
}

/// Adds the capabilities that the module's SDK has passed, for the builder to compare.
pub(super) fn sdk_check(state: &State, usage: SdkUsage) -> Result<SdkCheck, String> {
    let sdk = &usage.sdk;
    let passed = state.desired.mesh.file().passed_capabilities(sdk).ok_or_else(|| {
        format!("unknown SDK {sdk}; add it to `sdks` in the mesh file, and run `mesh apply`")
    })?;
    Ok(SdkCheck { passed: passed.iter().copied().collect(), usage })
}

/// Validates a build's outcome, and deletes the oldest finished builds.
pub(super) fn outcome(state: &State, message: &Message) -> Result<Vec<Write>, String> {
    let outcome = BuildOutcome::verify(message, |it| Some(state.host(&it.node)?.keys.signing));
    let outcome = outcome.map_err(|error| error.to_string())?;
    let node = &outcome.node;
    let size = outcome.log.len();
    let builders = &state.desired.mesh.file().builders;
    ensure(builders.contains(node), format_args!("node {node} is not a builder"))?;
    let too_large = format_args!("the log has {size} bytes; the limit is {MAX_LOG_BYTES}");
    ensure(size <= MAX_LOG_BYTES, too_large)?;
    ensure(!outcome.ok || outcome.artefact.is_some(), "a successful build needs an artefact")?;
    let found = state.builds.iter().find(|(_, record)| record.build.request.id == outcome.id);
    let (number, mut record) = found.map(|(n, it)| (*n, it.clone())).ok_or("unknown build")?;
    ensure(record.build.outcome.replace(outcome).is_none(), "the build already has an outcome")?;
    let finished = state.builds.iter().rev().filter(|(_, record)| record.build.outcome.is_some());
    let old = finished.skip(MAX_FINISHED_BUILDS - 1).map(|(old, _)| Write::Build(*old, None));
    Ok(old.chain([Write::Build(number, Some(Box::new(record)))]).collect())
}
