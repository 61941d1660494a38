//! Subjects, subject filters and AMQP bindings: parsing, matching and conversion.

use mesh_core::binding::BindingPattern;
use mesh_core::identity::Responder;
use mesh_core::index::FilterIndex;
use mesh_core::subject::{Filter, MAX_SUBJECT_BYTES, Subject, normalise, overlaps};
use mesh_core::topology::{
    AckAddress, AckPrefix, Advisory, AmqpExchange, AmqpRoute, DeliverySubject, Inbox, InboxAddress,
    InboxPurpose, MeshSubject, ReplyAddress,
};

use super::check::{assert_offset_in_input, texts};

/// Parses each part of the input as a subject, a filter and a binding, and checks all combinations.
pub(super) fn subjects(input: &[u8]) {
    let texts: Vec<&str> = texts(input).take(12).collect();
    let mut subjects = Vec::new();
    let mut filters = Vec::new();
    let mut bindings = Vec::new();
    for text in texts {
        parse_all(text, &mut subjects, &mut filters, &mut bindings);
    }
    for subject in &subjects {
        check_subject_kinds(subject);
        for other in &subjects {
            check_reply_address(subject, other);
        }
        for binding in &bindings {
            check_binding(binding, subject);
        }
    }
    for filter in &filters {
        check_filter_on_amqp(filter, &subjects);
        check_containment(filter, &filters, &subjects);
    }
    for binding in &bindings {
        check_binding_to_filters(binding);
    }
    check_index(&filters, &subjects);
    check_normalise(&filters, &subjects);
}

/// Returns whether the text consists of non-empty tokens without whitespace or control characters.
fn is_address(text: &str) -> bool {
    let is_invalid = |c: char| c.is_whitespace() || c.is_control();
    (1..=MAX_SUBJECT_BYTES).contains(&text.len())
        && text.split('.').all(|token| !token.is_empty() && !token.contains(is_invalid))
}

fn parse_all(
    text: &str,
    subjects: &mut Vec<Subject>,
    filters: &mut Vec<Filter>,
    bindings: &mut Vec<BindingPattern>,
) {
    let tokens = || text.split('.');
    let inner = |token: &str| tokens().rev().skip(1).any(|other| other == token);
    macro_rules! parse {
        ($kind:ident, $rule:expr, $into:ident) => {
            let result = $kind::new(text);
            assert_eq!(result.is_ok(), $rule, "{text:?} was parsed as {result:?}");
            match result {
                Ok(value) => {
                    assert_eq!(value.as_str(), text);
                    $into.push(value);
                }
                Err(error) => assert_offset_in_input(&error, error.kind.offset(), text.as_bytes()),
            }
        };
    }
    let address = is_address(text);
    let plain = address && !tokens().any(|token| matches!(token, "*" | ">"));
    parse!(Subject, plain, subjects);
    parse!(Filter, address && !inner(">"), filters);
    parse!(BindingPattern, address, bindings);
}

/// A naive implementation of NATS matching.
fn matches(filter: &Filter, subject: &Subject) -> bool {
    let mut words = filter.tokens();
    let mut tokens = subject.tokens();
    loop {
        match (words.next(), tokens.next()) {
            (Some(">"), Some(_)) | (None, None) => return true,
            (Some(word), Some(token)) if word == "*" || word == token => {}
            _ => return false,
        }
    }
}

/// AMQP matching as a nondeterministic automaton, whose states are positions in the pattern.
fn binding_matches(binding: &BindingPattern, subject: &Subject) -> bool {
    let words: Vec<&str> = binding.words().collect();
    let mut states = vec![false; words.len() + 1];
    states[0] = true;
    let skip = |states: &mut Vec<bool>| {
        for (index, word) in words.iter().enumerate() {
            states[index + 1] |= states[index] && *word == "#";
        }
    };
    skip(&mut states);
    for token in subject.tokens() {
        let mut next = vec![false; words.len() + 1];
        for (index, word) in words.iter().enumerate() {
            next[index] |= states[index] && *word == "#";
            next[index + 1] |= states[index] && (*word == "*" || *word == token);
        }
        states = next;
        skip(&mut states);
    }
    states[words.len()]
}

/// A subject round-trips through every structured form that accepts it.
fn check_subject_kinds(subject: &Subject) {
    match MeshSubject::parse(subject) {
        Ok(parsed) => {
            assert_eq!(parsed.to_subject().as_ref(), Ok(subject));
            assert_eq!(MeshSubject::stream_for(subject), parsed.stream());
            assert_eq!(AmqpRoute::for_subject(subject), parsed.to_amqp());
        }
        Err(error) => {
            assert_offset_in_input(
                &error,
                error.offset().unwrap_or(0),
                subject.as_str().as_bytes(),
            );
        }
    }
    let route = AmqpRoute::for_subject(subject);
    let key = Subject::new(route.key).expect("a key");
    if route.exchange != AmqpExchange::Default {
        let converted = AmqpRoute::subject(route.exchange, &key, None);
        assert_eq!(converted.as_ref(), Some(subject));
    }
    for exchange in AmqpExchange::NAMED {
        if let Some(parsed) = AmqpRoute::subject(exchange, subject, None) {
            let route = AmqpRoute::for_subject(&parsed);
            assert_eq!(route.exchange, exchange, "{subject} was parsed as {parsed}");
            let dead = exchange == AmqpExchange::EventsDead;
            assert!(dead || route.key == subject.as_str(), "{subject} was parsed as {parsed}");
        }
    }
    if let Ok(parsed) = AckAddress::parse(subject) {
        let numbers = AckPrefix::new(&parsed.consumer).parse(subject.as_str()).expect("numbers");
        let again = parsed.to_subject(numbers.time);
        assert_eq!(AckAddress::parse(&again).as_ref(), Ok(&parsed));
        for filter in AckAddress::filters(&parsed.consumer) {
            assert_eq!(filter.matches(subject), matches(&filter, subject));
        }
        let allowed = AckAddress::filters(&parsed.consumer);
        let open = subject.tokens().count() == 11;
        assert!(open || allowed.iter().any(|filter| filter.matches(subject)), "{subject}");
        assert!(Inbox::is_reserved_reply(subject));
    }
    if let Ok(parsed) = Advisory::parse(subject) {
        assert_eq!(&parsed.to_subject(), subject);
    }
    if let Ok(parsed) = DeliverySubject::parse(subject) {
        assert!(&parsed.to_subject() == subject || parsed.rule(true).filter.matches(subject));
    }
    if let Ok(InboxAddress { owner, purpose, .. }) = InboxAddress::parse(subject) {
        let inbox = Inbox::for_principal(&owner);
        assert!(inbox.filter().matches(subject));
        let own = match purpose {
            InboxPurpose::Reply { responder, random } => Some(inbox.reply(&responder, random)),
            InboxPurpose::Confirmation { random } => {
                random.map(|random| inbox.confirmation(random))
            }
            InboxPurpose::Echo { random } => Some(inbox.echo(random)),
            _ => None,
        };
        assert!(own.is_none_or(|own| own == *subject), "{subject}");
    }
}

/// A reply address that one responder accepts names that responder, and other responders reject it.
fn check_reply_address(request: &Subject, reply: &Subject) {
    let Some(Ok(module)) = reply.tokens().nth(3).map(mesh_core::name::ModuleName::new) else {
        return;
    };
    let responder = Responder::Module(module);
    if let Ok(address) = ReplyAddress::check(request, reply, &responder) {
        assert_eq!(address.subject(), reply);
        assert!(ReplyAddress::filter(&responder).matches(reply), "{reply}");
        assert!(!Inbox::is_transport_address(reply) && !Inbox::is_reserved_reply(reply));
        let other = Responder::Controller;
        assert!(ReplyAddress::check(request, reply, &other).is_err(), "{reply}");
    }
}

fn check_binding(binding: &BindingPattern, subject: &Subject) {
    let expected = binding_matches(binding, subject);
    assert_eq!(binding.matches(subject), expected, "{binding} and {subject}");
    if let Ok(filters) = binding.to_filters() {
        let found = filters.iter().any(|filter| filter.matches(subject));
        assert_eq!(found, expected, "{binding} as {filters:?} and {subject}");
    }
}

fn check_binding_to_filters(binding: &BindingPattern) {
    match binding.to_filters() {
        Ok(filters) => assert!((1..=2).contains(&filters.len())),
        Err(error) => {
            assert_offset_in_input(&error, error.offset, binding.as_str().as_bytes());
            let nearest = Filter::new(error.nearest).expect("a filter");
            assert!(matches(&nearest, &error.counter_example), "{binding}");
            assert!(!binding_matches(binding, &error.counter_example), "{binding}");
        }
    }
}

/// Every subject that matches a filter is also routed by the filter's AMQP bindings.
fn check_filter_on_amqp(filter: &Filter, subjects: &[Subject]) {
    let converted = BindingPattern::from_filter(filter);
    if let Err(error) = &converted {
        assert_offset_in_input(error, error.offset, filter.as_str().as_bytes());
        let nearest = BindingPattern::new(&*error.nearest).expect("a binding");
        assert!(binding_matches(&nearest, &error.counter_example), "{filter}");
        assert!(!matches(filter, &error.counter_example), "{filter}");
    }
    let bindings = AmqpExchange::bindings(filter);
    for subject in subjects {
        let expected = matches(filter, subject);
        assert_eq!(filter.matches(subject), expected, "{filter} and {subject}");
        if let Ok(binding) = &converted {
            assert_eq!(binding.matches(subject), expected, "{filter} as {binding}, {subject}");
        }
        let route = AmqpRoute::for_subject(subject);
        if !expected || route.exchange == AmqpExchange::Default {
            continue;
        }
        // A `mesh.` subject with an invalid name in it is routed to the exchange for other
        // subjects. A wildcard filter that binds only the mesh's own exchanges does not receive it.
        let live = bindings.iter().any(|(exchange, _)| *exchange == AmqpExchange::Live);
        let mesh_exchanges_only = filter.has_wildcard() && !live;
        if mesh_exchanges_only
            && route.exchange == AmqpExchange::Live
            && subject.as_str().starts_with("mesh.")
        {
            continue;
        }
        let key = Subject::new(route.key).expect("a key");
        let is_routed = bindings
            .iter()
            .any(|(exchange, pattern)| *exchange == route.exchange && pattern.matches(&key));
        assert!(is_routed, "{filter} does not route {subject}: {bindings:?}");
    }
}

fn check_containment(filter: &Filter, others: &[Filter], subjects: &[Subject]) {
    assert!(filter.contains(filter) && filter.overlaps(filter));
    assert_eq!(filter.as_subject().is_none(), filter.has_wildcard());
    for other in others {
        assert_eq!(filter.overlaps(other), other.overlaps(filter), "{filter} and {other}");
        let contains = filter.contains(other);
        let overlap = filter.overlaps(other);
        assert!(overlap || !contains, "{filter} and {other}");
        for subject in subjects.iter().filter(|subject| other.matches(subject)) {
            assert!(!contains || filter.matches(subject), "{filter}, {other} and {subject}");
            assert!(overlap || !filter.matches(subject), "{filter}, {other} and {subject}");
        }
    }
}

/// The index agrees with a linear search, also after removals.
fn check_index(filters: &[Filter], subjects: &[Subject]) {
    let mut index = FilterIndex::new();
    let mut entries = Vec::new();
    for (number, filter) in filters.iter().enumerate() {
        let id = index.add(filter, number).expect("index has capacity");
        entries.push((number, filter, id));
        check_lookups(&index, &entries, subjects);
    }
    while !entries.is_empty() {
        let (number, _, id) = entries.swap_remove(entries.len() / 2);
        assert_eq!(index.remove(id), Some(number));
        check_lookups(&index, &entries, subjects);
    }
    assert!(index.is_empty());
}

fn check_lookups<I>(
    index: &FilterIndex<usize>,
    entries: &[(usize, &Filter, I)],
    subjects: &[Subject],
) {
    assert_eq!(index.len(), entries.len());
    for subject in subjects {
        let mut found: Vec<usize> = index.matches(subject).into_iter().copied().collect();
        let all = entries.iter().filter(|(_, filter, _)| matches(filter, subject));
        let mut expected: Vec<usize> = all.map(|(number, ..)| *number).collect();
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected, "{subject}");
    }
}

/// A normalised set of filters matches the same subjects as the original.
fn check_normalise(filters: &[Filter], subjects: &[Subject]) {
    let normalised = normalise(filters.iter().cloned());
    assert!(normalised.len() <= filters.len());
    for subject in subjects {
        let count = normalised.iter().filter(|filter| filter.matches(subject)).count();
        let any = filters.iter().any(|filter| filter.matches(subject));
        assert_eq!(count > 0, any, "{subject}");
        assert!(count < 2 || overlaps(&normalised).next().is_some(), "{subject}");
    }
}
