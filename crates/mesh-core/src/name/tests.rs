use super::*;

fn error_kind<T: std::fmt::Debug>(result: Result<T, NameError>) -> NameErrorKind {
    result.unwrap_err().kind
}

#[test]
fn labels_are_lower_case_and_start_alphanumeric() {
    for valid in ["a", "0", "n1", "edge-1", &"a".repeat(63)] {
        assert_eq!(NodeName::new(valid).unwrap().as_str(), valid);
    }
    assert_eq!(error_kind(NodeName::new("")), NameErrorKind::Empty { offset: 0 });
    assert_eq!(error_kind(NodeName::new("-a")), NameErrorKind::Character { found: '-', offset: 0 });
    assert_eq!(
        error_kind(NodeName::new("a_b")),
        NameErrorKind::Character { found: '_', offset: 1 }
    );
    assert_eq!(error_kind(NodeName::new("aé")), NameErrorKind::Character { found: 'é', offset: 1 });
    assert_eq!(error_kind(NodeName::new("A")), NameErrorKind::Character { found: 'A', offset: 0 });
    assert_eq!(
        error_kind(NodeName::new("a".repeat(64))),
        NameErrorKind::TooLong { max: 63, found: 64 }
    );
}

#[test]
fn reserved_names_are_rejected() {
    assert_eq!(error_kind(ModuleName::new("events")), NameErrorKind::Reserved);
    assert_eq!(error_kind(NodeName::new("enrol")), NameErrorKind::Reserved);
    assert_eq!(error_kind(ToolName::new("events")), NameErrorKind::Reserved);
    // With a module or node named `gateway`, an inbox or user would collide with that of a
    // federation gateway.
    assert_eq!(error_kind(ModuleName::new("gateway")), NameErrorKind::Reserved);
    assert_eq!(error_kind(NodeName::new("gateway")), NameErrorKind::Reserved);
    assert!(PersonName::new("events").is_ok());
    assert!(ModuleName::new("serve").is_ok());
}

#[test]
fn event_name_error_offsets_are_absolute() {
    assert!(EventName::new("letter.sent").is_ok());
    assert_eq!(error_kind(EventName::new("a..b")), NameErrorKind::Empty { offset: 2 });
    assert_eq!(error_kind(EventName::new("a.")), NameErrorKind::Empty { offset: 2 });
    assert_eq!(
        error_kind(EventName::new("a.*")),
        NameErrorKind::Character { found: '*', offset: 2 }
    );
    assert_eq!(
        error_kind(EventName::new("a b")),
        NameErrorKind::Character { found: ' ', offset: 1 }
    );
    let long = vec!["a".repeat(60); 4].join(".");
    assert_eq!(error_kind(EventName::new(long)), NameErrorKind::TooLong { max: 200, found: 243 });
}

#[test]
fn realm_names_preserve_their_text_and_fit_in_topics() {
    for valid in ["acme.com", "Acme", "flowpad-demo.tab-01", "日本", "a_b~c"] {
        assert_eq!(RealmName::new(valid).unwrap().as_str(), valid);
    }
    assert_eq!(error_kind(RealmName::new(".a")), NameErrorKind::Empty { offset: 0 });
    assert_eq!(error_kind(RealmName::new("a.")), NameErrorKind::Empty { offset: 2 });
    assert_eq!(
        error_kind(RealmName::new("a\u{a0}b")),
        NameErrorKind::Character { found: '\u{a0}', offset: 1 }
    );
    assert_eq!(
        error_kind(RealmName::new("a%b")),
        NameErrorKind::Character { found: '%', offset: 1 }
    );
    assert!(RealmName::new("a".repeat(210)).is_ok());
    assert_eq!(
        error_kind(RealmName::new("a".repeat(211))),
        NameErrorKind::TooLong { max: 210, found: 211 }
    );
    assert_eq!(
        error_kind(RealmName::new("é".repeat(41))),
        NameErrorKind::TooLongEscaped { max: 240, found: 246, offset: 80 }
    );
}

#[test]
fn consumer_names_identify_their_module() {
    let name =
        ConsumerName::for_module(&NodeName::new("n1").unwrap(), &ModuleName::new("mail").unwrap());
    assert_eq!(name.as_str(), "n1_mail");
    assert_eq!(ConsumerName::new("n1_mail").unwrap(), name);
    assert_eq!(name.module().unwrap().1.as_str(), "mail");
    assert_eq!(ConsumerName::new("controller").unwrap().module(), None);
    assert_eq!(
        error_kind(ConsumerName::new("n1_m.x")),
        NameErrorKind::Character { found: '.', offset: 4 }
    );
    assert_eq!(error_kind(ConsumerName::new("n1_")), NameErrorKind::Empty { offset: 3 });
}

#[test]
fn user_names_have_one_or_two_labels() {
    for valid in ["controller", "mail.n1", "person.ada", "enrol.t0k3n-1"] {
        assert_eq!(UserName::new(valid).unwrap().as_str(), valid);
    }
    assert_eq!(
        error_kind(UserName::new("a.b.c")),
        NameErrorKind::Character { found: '.', offset: 3 }
    );
    assert_eq!(error_kind(UserName::new("..")), NameErrorKind::Empty { offset: 0 });
    assert_eq!(error_kind(UserName::new("a.")), NameErrorKind::Empty { offset: 2 });
    assert_eq!(error_kind(UserName::new("../a")), NameErrorKind::Empty { offset: 0 });
    assert_eq!(
        error_kind(UserName::new("a.b/c")),
        NameErrorKind::Character { found: '/', offset: 3 }
    );
}

#[test]
fn deserialisation_validates_names() {
    assert!(serde_json::from_str::<ModuleName>("\"mail\"").is_ok());
    let error = serde_json::from_str::<ModuleName>("\"ma*il\"").unwrap_err();
    assert!(error.to_string().contains("'*' at offset 2"), "{error}");
}

#[test]
fn token_id_contains_node_and_128_random_bits() {
    let id = TokenId::from_random(&NodeName::new("edge-1").unwrap(), 7);
    assert_eq!(id.as_str(), "edge-1-00000000000000000000000000000007");
    let long = TokenId::from_random(&NodeName::new("n".repeat(63)).unwrap(), u128::MAX);
    assert_eq!(TokenId::new(long.as_str()), Ok(long.clone()));
    assert_eq!(long.as_str().len(), 63);

    let is_for = |id: &TokenId, node: &str| id.is_for_node(&NodeName::new(node).unwrap());
    assert!(is_for(&id, "edge-1") && is_for(&long, &"n".repeat(63)));
    assert!(!is_for(&id, "edge") && !is_for(&long, "n3"));
    assert!(!is_for(&TokenId::new("n3-0123").unwrap(), "n3"));
}
