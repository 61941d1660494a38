use super::*;

fn parse(text: &str) -> Conf {
    Conf::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn parse_error(text: &str) -> String {
    Conf::parse(text).expect_err(text).to_string()
}

#[test]
fn digest_matches_nats_server() {
    // The expected digest is the output of `nats-server -t` (2.15.1) for this file.
    let text = r#"server_name: "bus"
listen: "127.0.0.1:14222"
http: "127.0.0.1:18222"
max_payload: 1MB
authorization { timeout: 10 }
jetstream { store_dir: "js", max_memory_store: 64MB, max_file_store: 4GB }
system_account: SYS
accounts { SYS {}
 BUS { jetstream: enabled, users: [ { user: "a<b>&", password: "x" } ] }
 }
"#;
    let expected = "sha256:e15d3716abeec90d082f5a6f2743e1c8ea9758904063eeca8c6e77bddd47c430";
    assert_eq!(parse(text).digest().to_string(), expected);
}

#[test]
fn parses_value_types_and_line_numbers() {
    let conf = parse(
        "a: 'x\"y' # comment\n// more\nb = \"1\\t\\x41\\\\\"; c on, d { e\n\n : -2k\n f = [\n1\n 2.50, {} ] }\n\
         g 127.0.0.1:4222\n",
    );
    let field = |key| conf.root().get(key).unwrap();
    assert_eq!((field("a").line, field("a").value.as_str()), (1, Some("x\"y")));
    assert_eq!((field("b").line, field("B").value.as_str()), (3, Some("1\tA\\")));
    assert!(matches!(field("c").value, Value::Bool(true)));
    assert_eq!(field("g").value.as_str(), Some("127.0.0.1:4222"));
    let inner = field("d").value.as_map().unwrap();
    assert!(matches!(inner.get("e").unwrap().value, Value::Integer(-2000)));
    let list = inner.get("f").unwrap().value.as_list().unwrap();
    assert_eq!(list.iter().map(|node| node.line).collect::<Vec<_>>(), [7, 8, 8]);
    assert!(matches!(list[1].value, Value::Float(float) if float == 2.5));
}

#[test]
fn rejects_ambiguous_and_unsupported_syntax() {
    for (text, expected) in [
        ("include other.conf\n", "line 1, column 8: `include`"),
        ("a { include 'b' }", "`include`"),
        ("a: $HOME", "variables"),
        ("a: 1\nA: 2\n", "line 2, column 1: duplicate key \"A\""),
        ("a { b: 1, 'b': 2 }", "duplicate key"),
        ("a: >\n", "must be quoted"),
        ("a: 4e2x\n", "must be quoted"),
        ("a: 2026-06-25T00:00:00Z\n", "the end of the line"),
        ("a: 1 2\n", "the end of the line"),
        ("a: \"b\\q\"", "one of"),
        ("a: \"\\x00\"", "printable"),
        ("a: \"\\xff\"", "printable"),
        ("a: \"b", "end of file"),
        ("a: 'b", "end of file"),
        ("a {", "end of file"),
        ("a: [1", "end of file"),
        ("a: [1\n,2]", "a value"),
        ("a { b: 1\n, c: 2 }", "a key"),
        ("a{}", "a space or a colon"),
        ("{ a: 1 }", "a key"),
        ("a: 1 }", "the end of the line"),
        ("a:\n1", "a value"),
        ("a (\n)\n", "a value"),
        ("a: 9223372036854775807k", "out of range"),
        ("a: .5", "a value"),
        ("a: 1.", "a digit"),
        ("a\u{0}: 1", "a space or a colon"),
    ] {
        let found = parse_error(text);
        assert!(found.contains(expected), "{text:?}: {found}");
    }
    assert!(parse_error(&"a { ".repeat(40)).contains("32 levels deep"));
}

#[test]
fn debug_and_errors_never_print_values() {
    let conf = parse("users: [ { user: ada, password: \"hunter2\" } ]");
    let debug = format!("{conf:?} {:?}", conf.root().get("users"));
    assert!(!debug.contains("hunter2") && !debug.contains("ada"), "{debug}");
    assert!(!parse_error("password: \"hunter2\" x").contains("hunter2"));
}

#[test]
fn hex_escape_rejects_sign() {
    assert!(parse_error(r#"a: "\x+9""#).contains("two hex digits"));
}
