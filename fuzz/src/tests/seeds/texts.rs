//! Seeds for names and subjects.

use mesh_core::identity::{Principal, Responder};
use mesh_core::name::ModuleName;
use mesh_core::topology::{
    AckAddress, Advisory, AdvisoryKind, AmqpQueue, BucketAddress, DeliverySubject, Inbox,
};
use mesh_testkit::strategies as any;
use proptest::prelude::*;

use super::sample;
use crate::targets::SEPARATOR;

/// Joins the texts into inputs of three parts each.
fn group_into_inputs(texts: impl IntoIterator<Item = String>) -> Vec<Vec<u8>> {
    let texts: Vec<Vec<u8>> = texts.into_iter().map(String::into_bytes).collect();
    texts.chunks(3).map(|texts| texts.join(&SEPARATOR)).collect()
}

fn sample_strings<T: ToString + std::fmt::Debug>(
    count: usize,
    strategy: impl Strategy<Value = T>,
) -> Vec<String> {
    sample(count, strategy).iter().map(ToString::to_string).collect()
}

pub(super) fn names() -> Vec<Vec<u8>> {
    let mut texts = [
        sample_strings(6, any::node_name()),
        sample_strings(6, any::tool_name()),
        sample_strings(6, any::event_name()),
        sample_strings(6, any::consumer_name()),
        sample_strings(6, any::realm_name()),
        sample_strings(6, any::event_pattern()),
        sample_strings(6, any::event_id()),
        sample_strings(6, any::publish_id()),
        sample_strings(9, any::timestamp()),
        sample_strings(6, any::queue_group()),
        sample_strings(6, any::text(0..=20)),
        sample(9, any::principal()).iter().map(Principal::amqp_user).collect(),
        sample(6, any::fingerprint_with_text()).into_iter().map(|(_, text)| text).collect(),
        sample(6, any::header_name()).iter().map(|name| name.as_str().to_owned()).collect(),
        sample(6, any::header_value()).iter().map(|value| value.as_str().to_owned()).collect(),
        sample(9, (any::principal(), any::filter()))
            .iter()
            .map(|(principal, filter)| {
                AmqpQueue::for_subscription(&principal.amqp_user(), filter).name
            })
            .collect(),
    ]
    .concat();
    let handwritten = [
        "substrate",
        "reply",
        "mail.send",
        "n1.mail.events",
        "reply.n1.mail",
        "SEAT_mesh-broker",
        "EVENTS",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo",
        "0af7651916cd43dd8448eb211c80319c",
        "acme%2Ecom",
        "%C3%A9",
    ];
    texts.extend(handwritten.map(str::to_owned));
    group_into_inputs(texts)
}

pub(super) fn subjects() -> Vec<Vec<u8>> {
    let few = (any::few_subjects(), any::few_filters(), any::few_bindings());
    let wide = (any::subject(), any::filter(), any::binding_pattern());
    let triples = sample(30, few).into_iter().chain(sample(12, wide));
    let texts = triples.flat_map(|(s, f, b)| [s.to_string(), f.to_string(), b.to_string()]);
    group_into_inputs(texts.chain(addresses()))
}

/// Returns examples of every kind of subject and address.
fn addresses() -> Vec<String> {
    let shapes = [
        "mesh.control.n1.report",
        "mesh.control.enrol",
        "mesh.control.built",
        "mesh.control.n1.alive",
        "mesh.node.n1.declare",
        "mesh.build.request",
        "mesh.events.mail.sent.late",
        "mesh.events.dead",
        "mesh.replay.n1_audit.mail.sent",
        "mesh.tools.mail.send",
        "mesh.tools.mail.provision_grant",
        "mesh.ask.n1.credential",
        "$JS.ACK._.hash.EVENTS.n1_mail.1.2.3.4.5.token",
        "mesh.events.*.>",
        "mesh.tools.mail.*",
        "mesh.>",
        "*.*.#",
        "serve.mail.#",
        "replay.n1_audit.*.*.#",
    ];
    let mut texts: Vec<String> = shapes.map(str::to_owned).to_vec();
    let kinds = AdvisoryKind::ALL;
    for (index, consumer) in sample(8, any::consumer_ref()).into_iter().enumerate() {
        texts.push(DeliverySubject::new(consumer.clone()).to_subject().to_string());
        let filters = AckAddress::filters(&consumer);
        texts.extend(filters.map(|filter| filter.to_string().replace('*', "7").replace('>', "x")));
        texts.push(Advisory { kind: kinds[index % 2], consumer }.to_subject().to_string());
    }
    let responder = ModuleName::new("vault").map_or(Responder::Controller, Responder::Module);
    for owner in sample(8, any::principal()) {
        let inbox = Inbox::for_principal(&owner);
        texts.push(inbox.reply(&responder, 7).to_string());
        texts.push(inbox.confirmation(8).to_string());
        texts.push(inbox.echo(9).to_string());
    }
    if let (Ok(bucket), Ok(key)) = ("mesh-leases".parse(), mesh_core::store::StoreKey::new("a.b")) {
        texts.push(BucketAddress::new(bucket).entry(&key).to_string());
    }
    texts
}
