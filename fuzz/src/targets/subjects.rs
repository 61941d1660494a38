//! Subjects, filters and bindings: what each matches, and what each kind of subject means.

use mesh_core::binding::BindingPattern;
use mesh_core::identity::Responder;
use mesh_core::index::FilterIndex;
use mesh_core::subject::{Filter, MAX_SUBJECT_BYTES, Subject, normalise, overlaps};
use mesh_core::topology::{
    AckAddress, AckPrefix, Advisory, AmqpExchange, AmqpRoute, DeliverySubject, Inbox, InboxAddress,
    InboxPurpose, MeshSubject, ReplyAddress,
};

use super::check::{located, texts};

/// Texts as subjects, filters and bindings, all against all.
pub(super) fn subjects(input: &[u8]) {
    let texts: Vec<&str> = texts(input).take(12).collect();
    let mut subjects = Vec::new();
    let mut filters = Vec::new();
    let mut bindings = Vec::new();
    for text in texts {
        read(text, &mut subjects, &mut filters, &mut bindings);
    }
    for subject in &subjects {
        means(subject);
        for other in &subjects {
            replies(subject, other);
        }
        for binding in &bindings {
            bound(binding, subject);
        }
    }
    for filter in &filters {
        travels(filter, &subjects);
        compared(filter, &filters, &subjects);
    }
    for binding in &bindings {
        translated(binding);
    }
    indexed(&filters, &subjects);
    left(&filters, &subjects);
}

/// Tokens of at least one character each, none of them white space or a control character.
fn is_address(text: &str) -> bool {
    let odd = |c: char| c.is_whitespace() || c.is_control();
    (1..=MAX_SUBJECT_BYTES).contains(&text.len())
        && text.split('.').all(|token| !token.is_empty() && !token.contains(odd))
}

fn read(
    text: &str,
    subjects: &mut Vec<Subject>,
    filters: &mut Vec<Filter>,
    bindings: &mut Vec<BindingPattern>,
) {
    let tokens = || text.split('.');
    let inner = |token: &str| tokens().rev().skip(1).any(|other| other == token);
    macro_rules! read {
        ($kind:ident, $rule:expr, $into:ident) => {
            let read = $kind::new(text);
            assert_eq!(read.is_ok(), $rule, "{text:?} is read as {read:?}");
            match read {
                Ok(read) => {
                    assert_eq!(read.as_str(), text);
                    $into.push(read);
                }
                Err(error) => located(&error, error.problem.offset(), text.as_bytes()),
            }
        };
    }
    let address = is_address(text);
    let plain = address && !tokens().any(|token| matches!(token, "*" | ">"));
    read!(Subject, plain, subjects);
    read!(Filter, address && !inner(">"), filters);
    read!(BindingPattern, address, bindings);
}

/// NATS' rule, said the slow way.
fn matches(filter: &Filter, subject: &Subject) -> bool {
    let (mut words, mut tokens) = (filter.tokens(), subject.tokens());
    loop {
        match (words.next(), tokens.next()) {
            (Some(">"), Some(_)) | (None, None) => return true,
            (Some(word), Some(token)) if word == "*" || word == token => {}
            _ => return false,
        }
    }
}

/// AMQP's rule: after each token, the places in the pattern at which one may be.
fn binds(binding: &BindingPattern, subject: &Subject) -> bool {
    let words: Vec<&str> = binding.words().collect();
    let mut at = vec![false; words.len() + 1];
    at[0] = true;
    let skip = |at: &mut Vec<bool>| {
        for (index, word) in words.iter().enumerate() {
            at[index + 1] |= at[index] && *word == "#";
        }
    };
    skip(&mut at);
    for token in subject.tokens() {
        let mut next = vec![false; words.len() + 1];
        for (index, word) in words.iter().enumerate() {
            next[index] |= at[index] && *word == "#";
            next[index + 1] |= at[index] && (*word == "*" || *word == token);
        }
        at = next;
        skip(&mut at);
    }
    at[words.len()]
}

/// Whatever a subject is read as, it is written as that.
fn means(subject: &Subject) {
    match MeshSubject::parse(subject) {
        Ok(read) => {
            assert_eq!(read.to_subject().as_ref(), Ok(subject));
            assert_eq!(MeshSubject::stream_of(subject), read.stream());
            assert_eq!(AmqpRoute::of(subject), read.to_amqp());
        }
        Err(error) => located(&error, error.offset().unwrap_or(0), subject.as_str().as_bytes()),
    }
    let route = AmqpRoute::of(subject);
    let key = Subject::new(route.key).expect("a key");
    if route.exchange != AmqpExchange::Default {
        let back = AmqpRoute::subject(route.exchange, &key, None);
        assert_eq!(back.as_ref(), Some(subject));
    }
    for exchange in AmqpExchange::NAMED {
        if let Some(read) = AmqpRoute::subject(exchange, subject, None) {
            let route = AmqpRoute::of(&read);
            assert_eq!(route.exchange, exchange, "{subject} is read as {read}");
            let dead = exchange == AmqpExchange::EventsDead;
            assert!(dead || route.key == subject.as_str(), "{subject} is read as {read}");
        }
    }
    if let Ok(read) = AckAddress::parse(subject) {
        let numbers = AckPrefix::of(&read.consumer).read(subject.as_str()).expect("numbers");
        let again = read.to_subject(numbers.time);
        assert_eq!(AckAddress::parse(&again).as_ref(), Ok(&read));
        for filter in AckAddress::filters(&read.consumer) {
            assert_eq!(filter.matches(subject), matches(&filter, subject));
        }
        let allowed = AckAddress::filters(&read.consumer);
        let open = subject.tokens().count() == 11;
        assert!(open || allowed.iter().any(|filter| filter.matches(subject)), "{subject}");
        assert!(Inbox::is_brokers(subject));
    }
    if let Ok(read) = Advisory::parse(subject) {
        assert_eq!(&read.to_subject(), subject);
    }
    if let Ok(read) = DeliverySubject::parse(subject) {
        assert_eq!(&read.to_subject(), subject);
    }
    if let Ok(InboxAddress { owner, purpose, .. }) = InboxAddress::parse(subject) {
        let inbox = Inbox::of(&owner);
        assert!(inbox.filter().matches(subject));
        let own = match purpose {
            InboxPurpose::Answer { responder, random } => Some(inbox.reply(&responder, random)),
            InboxPurpose::Confirmation { random } => {
                random.map(|random| inbox.confirmation(random))
            }
            InboxPurpose::Echo { random } => Some(inbox.echo(random)),
            _ => None,
        };
        assert!(own.is_none_or(|own| own == *subject), "{subject}");
    }
}

/// A reply address that a responder takes names it, and nobody else's is taken.
fn replies(asked: &Subject, reply: &Subject) {
    let Some(Ok(module)) = reply.tokens().nth(3).map(mesh_core::name::ModuleName::new) else {
        return;
    };
    let responder = Responder::Module(module);
    if let Ok(address) = ReplyAddress::check(asked, reply, &responder) {
        assert_eq!(address.subject(), reply);
        assert!(ReplyAddress::filter(&responder).matches(reply), "{reply}");
        assert!(!Inbox::is_transports(reply) && !Inbox::is_brokers(reply));
        let other = Responder::Controller;
        assert!(ReplyAddress::check(asked, reply, &other).is_err(), "{reply}");
    }
}

fn bound(binding: &BindingPattern, subject: &Subject) {
    let expected = binds(binding, subject);
    assert_eq!(binding.matches(subject), expected, "{binding} and {subject}");
    if let Ok(filters) = binding.to_filters() {
        let found = filters.iter().any(|filter| filter.matches(subject));
        assert_eq!(found, expected, "{binding} as {filters:?} and {subject}");
    }
}

fn translated(binding: &BindingPattern) {
    match binding.to_filters() {
        Ok(filters) => assert!((1..=2).contains(&filters.len())),
        Err(refused) => {
            located(&refused, refused.offset, binding.as_str().as_bytes());
            let nearest = Filter::new(refused.nearest).expect("a filter");
            assert!(matches(&nearest, &refused.counter_example), "{binding}");
            assert!(!binds(binding, &refused.counter_example), "{binding}");
        }
    }
}

/// A filter on AMQP: whatever it matches comes through its bindings.
fn travels(filter: &Filter, subjects: &[Subject]) {
    let back = BindingPattern::from_filter(filter);
    if let Err(refused) = &back {
        located(refused, refused.offset, filter.as_str().as_bytes());
        let nearest = BindingPattern::new(&*refused.nearest).expect("a binding");
        assert!(binds(&nearest, &refused.counter_example), "{filter}");
        assert!(!matches(filter, &refused.counter_example), "{filter}");
    }
    let bindings = AmqpExchange::bindings(filter);
    for subject in subjects {
        let expected = matches(filter, subject);
        assert_eq!(filter.matches(subject), expected, "{filter} and {subject}");
        if let Ok(binding) = &back {
            assert_eq!(binding.matches(subject), expected, "{filter} as {binding}, {subject}");
        }
        let route = AmqpRoute::of(subject);
        if !expected || route.exchange == AmqpExchange::Default {
            continue;
        }
        // Of the mesh's shape with a name in it that is none: who asks for the mesh's own alone does not hear it.
        let live = bindings.iter().any(|(exchange, _)| *exchange == AmqpExchange::Live);
        let own_alone = filter.has_wildcard() && !live;
        if own_alone
            && route.exchange == AmqpExchange::Live
            && subject.as_str().starts_with("mesh.")
        {
            continue;
        }
        let key = Subject::new(route.key).expect("a key");
        let heard = bindings
            .iter()
            .any(|(exchange, pattern)| *exchange == route.exchange && pattern.matches(&key));
        assert!(heard, "{filter} of {subject}: {bindings:?}");
    }
}

fn compared(filter: &Filter, others: &[Filter], subjects: &[Subject]) {
    assert!(filter.contains(filter) && filter.overlaps(filter));
    assert_eq!(filter.as_subject().is_none(), filter.has_wildcard());
    for other in others {
        assert_eq!(filter.overlaps(other), other.overlaps(filter), "{filter} and {other}");
        let (contains, meets) = (filter.contains(other), filter.overlaps(other));
        assert!(meets || !contains, "{filter} and {other}");
        for subject in subjects.iter().filter(|subject| other.matches(subject)) {
            assert!(!contains || filter.matches(subject), "{filter}, {other} and {subject}");
            assert!(meets || !filter.matches(subject), "{filter}, {other} and {subject}");
        }
    }
}

/// The index finds what a search through all finds, also after some have gone.
fn indexed(filters: &[Filter], subjects: &[Subject]) {
    let mut index = FilterIndex::new();
    let mut there = Vec::new();
    for (number, filter) in filters.iter().enumerate() {
        let id = index.add(filter, number).expect("room");
        there.push((number, filter, id));
        found(&index, &there, subjects);
    }
    while !there.is_empty() {
        let (number, _, id) = there.swap_remove(there.len() / 2);
        assert_eq!(index.remove(id), Some(number));
        found(&index, &there, subjects);
    }
    assert!(index.is_empty());
}

fn found<I>(index: &FilterIndex<usize>, there: &[(usize, &Filter, I)], subjects: &[Subject]) {
    assert_eq!(index.len(), there.len());
    for subject in subjects {
        let mut found: Vec<usize> = index.matches(subject).into_iter().copied().collect();
        let all = there.iter().filter(|(_, filter, _)| matches(filter, subject));
        let mut expected: Vec<usize> = all.map(|(number, ..)| *number).collect();
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected, "{subject}");
    }
}

/// What is left of a set of filters matches the same.
fn left(filters: &[Filter], subjects: &[Subject]) {
    let left = normalise(filters.iter().cloned());
    assert!(left.len() <= filters.len());
    for subject in subjects {
        let count = left.iter().filter(|filter| filter.matches(subject)).count();
        let any = filters.iter().any(|filter| filter.matches(subject));
        assert_eq!(count > 0, any, "{subject}");
        assert!(count < 2 || overlaps(&left).next().is_some(), "{subject}");
    }
}
