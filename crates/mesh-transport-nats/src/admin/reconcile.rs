//! Creates missing streams and consumers, reports drift, and fixes drift without losing messages.
//!
//! Reconciling an unchanged topology only reads. Several controllers can reconcile at once: one
//! that loses the race to create a resource checks the existing resource for drift instead.

use async_nats::jetstream::ErrorCode;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::port::{Drift, ErrorKind, Operation, Setting, TransportError};
use mesh_core::topology::{
    ConsumerSpec, DeliverySubject, Retention, StreamName, StreamSpec, Topology,
};
use serde::de::IgnoredAny;

use super::api::{Api, Requester, ResourceRef, StreamInfo, already_exists, is_rejection};
use super::settings::{self, Config, Desired, key};
use crate::error::error;
use crate::jetstream::error_code;

const ASSERT: Operation = Operation::Assert;
/// Number of consumers that are reconciled concurrently.
const CONCURRENCY: usize = 32;

#[derive(Clone, Copy)]
pub(super) enum Mode<'a> {
    /// Creates missing resources and reports drift.
    Create,
    /// Creates nothing and fixes only the given drift.
    Fix(&'a [Drift]),
}

impl Mode<'_> {
    fn creates(self) -> bool {
        matches!(self, Self::Create)
    }

    /// Returns the drifted settings that this mode fixes.
    fn select<'s>(
        self,
        resource: ResourceRef<'_>,
        settings: &'s [Desired],
        config: &Config,
    ) -> Vec<&'s Desired> {
        let Self::Fix(selected) = self else { return Vec::new() };
        let is_selected = |desired: &&Desired| {
            let drift = desired.drift(resource.into(), config, config);
            selected.iter().any(|other| other.is_same(&drift))
        };
        settings.iter().filter(|desired| !desired.matches(config)).filter(is_selected).collect()
    }
}

pub(super) async fn reconcile<R: Requester>(
    api: &Api<R>,
    topology: &Topology,
    mode: Mode<'_>,
) -> Result<Vec<Drift>, TransportError> {
    // Validate everything before the first request.
    settings::validate(topology)?;
    let topology = &if api.requester.is_clustered() {
        topology.clone().for_cluster()
    } else {
        topology.clone().with_replicas(1)
    };
    let streams = topology.streams().iter().map(|spec| Ok((spec, settings::stream(spec)?)));
    let streams = streams.collect::<Result<Vec<_>, TransportError>>()?;
    let consumers = topology.consumers().iter().map(|c| Ok((c, settings::consumer(c)?)));
    let consumers = consumers.collect::<Result<Vec<_>, TransportError>>()?;

    require_other_streams(api, topology).await?;

    let mut drift = Vec::new();
    let mut missing = Vec::new();
    for (spec, settings) in &streams {
        match api.stream_info(ASSERT, spec.name).await? {
            Some(info) => drift.extend(update_stream(api, spec, settings, info, mode).await?),
            None if mode.creates() => missing.push((spec, settings)),
            None => {}
        }
    }
    let mut created = Vec::new();
    for (spec, settings) in missing {
        let result = create_stream(api, spec, settings, mode).await;
        // Each stream reserves its whole size, which the server's other users would then lack.
        if api.requester.is_standalone() && result.as_ref().is_err_and(is_rejection) {
            for stream in &created {
                // The rejection is the error that the caller needs.
                let _ = delete_if_unused(api, *stream).await;
            }
        }
        drift.extend(result?);
        created.push(spec.name);
    }

    let mut tasks = Vec::new();
    for (consumer, settings) in &consumers {
        tasks.push(reconcile_consumer(api, consumer, settings, mode));
    }
    drift.extend(stream::iter(tasks).buffered(CONCURRENCY).try_concat().await?);
    Ok(drift)
}

/// Checks that the streams exist which have consumers in `topology`, but are not part of it.
async fn require_other_streams<R: Requester>(
    api: &Api<R>,
    topology: &Topology,
) -> Result<(), TransportError> {
    let mut known: Vec<_> = topology.streams().iter().map(|spec| spec.name).collect();
    for consumer in topology.consumers().iter().map(|spec| &spec.reference) {
        if !known.contains(&consumer.stream) {
            known.push(consumer.stream);
            if api.stream_info(ASSERT, consumer.stream).await?.is_none() {
                let missing = error(ErrorKind::NotFound, ASSERT, &consumer.to_string());
                return Err(missing.with_detail("the consumer's stream does not exist"));
            }
        }
    }
    Ok(())
}

async fn create_stream<R: Requester>(
    api: &Api<R>,
    spec: &StreamSpec,
    settings: &[Desired],
    mode: Mode<'_>,
) -> Result<Vec<Drift>, TransportError> {
    let resource = ResourceRef::Stream(spec.name);
    let mut config = settings::config(spec.name.as_str(), settings);
    let result = loop {
        let result = api.create(resource, &config).await;
        let refused = result.as_ref().err().and_then(error_code).and_then(optional_setting);
        // Without a mesh file, nobody can adapt these settings to the server.
        match refused.filter(|_| api.requester.is_standalone()) {
            Some(setting) if config.remove(key(setting)).is_some() => {}
            _ => break result,
        }
    };
    match result {
        Ok(created) => Ok(report(resource, settings, &created, &created)),
        // Another controller has created it in the meantime.
        Err(error) if already_exists(&error) => {
            let info = api.stream_info(ASSERT, spec.name).await?.ok_or(error)?;
            update_stream(api, spec, settings, info, mode).await
        }
        Err(error) => Err(error),
    }
}

/// Returns the setting that the account's limits rule out, if a stream also works with its default.
/// A cluster that merely lacks members answers with another code.
fn optional_setting(code: ErrorCode) -> Option<Setting> {
    match code {
        // The account has limits only for other numbers of replicas.
        ErrorCode::NO_LIMITS => Some(Setting::Replicas),
        ErrorCode::MAXIMUM_CONSUMERS_LIMIT => Some(Setting::MaxConsumers),
        _ => None,
    }
}

/// Deletes a stream that has no consumer and has never stored a message.
async fn delete_if_unused<R: Requester>(
    api: &Api<R>,
    stream: StreamName,
) -> Result<(), TransportError> {
    let info = api.stream_info(ASSERT, stream).await?;
    if info.is_some_and(|info| info.state.last_seq == 0 && info.state.consumer_count == 0) {
        let endpoint = ResourceRef::Stream(stream).endpoint("DELETE");
        api.send::<IgnoredAny>(ASSERT, stream.as_str(), &endpoint, None).await?;
    }
    Ok(())
}

async fn update_stream<R: Requester>(
    api: &Api<R>,
    spec: &StreamSpec,
    settings: &[Desired],
    info: StreamInfo,
    mode: Mode<'_>,
) -> Result<Vec<Drift>, TransportError> {
    let resource = ResourceRef::Stream(spec.name);
    let mut changes = mode.select(resource, settings, &info.config);
    // Lowering the per-subject limit deletes the oldest messages regardless of the discard policy,
    // so the change is skipped while any subject exceeds the new limit. Messages published after
    // this check are not covered.
    let limit = changes.iter().find(|it| it.lowers(Setting::MaxMessagesPerSubject, &info.config));
    if let Some(limit) = limit.map(|setting| setting.desired_limit())
        && spec.retention != Retention::NewestPerSubject
        && info.state.messages > limit
        && api.subjects(ASSERT, spec.name).await?.values().any(|&count| count > limit)
    {
        remove(&mut changes, Setting::MaxMessagesPerSubject);
    }
    let after = apply(api, resource, info.config.clone(), changes).await?;
    Ok(report(resource, settings, &info.config, &after))
}

async fn reconcile_consumer<R: Requester>(
    api: &Api<R>,
    spec: &ConsumerSpec,
    settings: &[Desired],
    mode: Mode<'_>,
) -> Result<Vec<Drift>, TransportError> {
    let consumer = &spec.reference;
    let resource = ResourceRef::Consumer(consumer);
    let before = match api.consumer_info(ASSERT, consumer).await? {
        Some(info) => info.config,
        None if !mode.creates() => return Ok(Vec::new()),
        None => match api.create(resource, &settings::consumer_config(spec, settings)).await {
            Ok(created) => return Ok(report(resource, settings, &created, &created)),
            Err(error) if already_exists(&error) => {
                api.consumer_info(ASSERT, consumer).await?.ok_or(error)?.config
            }
            Err(error) => return Err(error),
        },
    };
    let mut changes = mode.select(resource, settings, &before);
    let desired = |setting| settings.iter().find(|desired| desired.setting == setting);

    // An ephemeral consumer cannot become durable. Without its inactive threshold, the server would
    // apply a default and delete it within seconds.
    if desired(Setting::DurableName).is_some_and(|durable| !durable.matches(&before)) {
        remove(&mut changes, Setting::InactiveThreshold);
    }
    // The server accepts a new deliver group, but finds its subscribers only after a later change of
    // the deliver subject. So the group changes together with a temporary subject, which is then
    // restored. The server rejects this while the consumer has a subscriber.
    let mut config = before.clone();
    if let Some(group) = remove(&mut changes, Setting::Shared)
        && let Some(subject) = desired(Setting::DeliverSubject)
    {
        let mut temporary = config.clone();
        group.apply(&mut temporary);
        let original = DeliverySubject::new(consumer.clone()).to_subject();
        temporary.insert(key(subject.setting).to_owned(), format!("{original}.temporary").into());
        if let Some(updated) = api.update(resource, &temporary).await? {
            config = updated;
            remove(&mut changes, Setting::DeliverSubject);
            changes.insert(0, subject);
        }
    }
    let after = apply(api, resource, config, changes).await?;
    Ok(report(resource, settings, &before, &after))
}

/// Applies as many changes as the server accepts and returns the resulting configuration.
///
/// If the combined update is rejected, each change is tried on its own. Some settings depend on
/// others, so the rejected changes are tried again until a whole pass makes no progress.
async fn apply<R: Requester>(
    api: &Api<R>,
    resource: ResourceRef<'_>,
    mut config: Config,
    mut changes: Vec<&Desired>,
) -> Result<Config, TransportError> {
    changes.retain(|setting| !setting.immutable);
    if changes.is_empty() {
        return Ok(config);
    }
    if let Some(updated) = try_update(api, resource, &config, &changes).await? {
        return Ok(updated);
    }
    // A single change has already been tried individually.
    let mut previous = 1;
    while changes.len() != previous {
        previous = changes.len();
        for setting in std::mem::take(&mut changes) {
            match try_update(api, resource, &config, &[setting]).await? {
                Some(updated) => config = updated,
                None => changes.push(setting),
            }
        }
    }
    Ok(config)
}

/// Returns `None` if the server rejects the update or if it would delete messages.
async fn try_update<R: Requester>(
    api: &Api<R>,
    resource: ResourceRef<'_>,
    config: &Config,
    changes: &[&Desired],
) -> Result<Option<Config>, TransportError> {
    let mut desired = config.clone();
    for setting in changes {
        setting.apply(&mut desired);
    }
    // A stream with message schedules cannot use `discard: new`, so shrinking it deletes messages.
    let shrinks = changes.iter().any(|it| it.lowers(Setting::MaxBytes, config));
    if shrinks && desired.get(key(Setting::Discard)) != Some(&"new".into()) {
        return Ok(None);
    }
    api.update(resource, &desired).await
}

fn remove<'a>(settings: &mut Vec<&'a Desired>, setting: Setting) -> Option<&'a Desired> {
    let index = settings.iter().position(|desired| desired.setting == setting)?;
    Some(settings.remove(index))
}

/// Returns the drift in `before`. Fixes are also logged, because a later error discards the report.
fn report(
    resource: ResourceRef<'_>,
    settings: &[Desired],
    before: &Config,
    after: &Config,
) -> Vec<Drift> {
    let drifted = settings.iter().filter(|setting| !setting.matches(before));
    let drift: Vec<_> =
        drifted.map(|setting| setting.drift(resource.into(), before, after)).collect();
    for Drift { resource, setting, expected, found, .. } in
        drift.iter().filter(|drift| drift.reconciled)
    {
        tracing::debug!(%resource, %setting, %expected, %found, "fixed a drifted setting");
    }
    drift
}
