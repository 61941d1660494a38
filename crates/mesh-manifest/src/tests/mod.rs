mod bus;
mod delivery;
mod realms;
mod resolve;
mod run;
mod schema;
mod sdk;

use proptest::prelude::*;

use super::*;

fn module(text: &str) -> ModuleManifest {
    match ModuleManifest::parse("m.toml", text) {
        Ok(manifest) => manifest,
        Err(diagnostics) => panic!("{diagnostics:#?}"),
    }
}

fn mesh_file(text: &str) -> MeshFile {
    match MeshFile::parse("mesh.toml", text) {
        Ok(file) => file,
        Err(diagnostics) => panic!("{diagnostics:#?}"),
    }
}

fn messages(diagnostics: &[Diagnostic]) -> Vec<String> {
    diagnostics.iter().map(ToString::to_string).collect()
}

fn manifest_errors(text: &str) -> Vec<String> {
    messages(&ModuleManifest::parse("m.toml", text).unwrap_err())
}

fn mesh_file_errors(text: &str) -> Vec<String> {
    messages(&MeshFile::parse("mesh.toml", text).unwrap_err())
}

#[test]
fn unknown_keys_report_line_and_column() {
    let text = "name = \"mail\"\nversion = \"1\"\nemit = []\n\n[[tools]]\nname = \"a\"\ndescription = \"b\"\n  repeat = true\n";
    let diagnostics = manifest_errors(text);

    assert_eq!(
        diagnostics,
        [
            "m.toml:3:1: error: emit: unknown key \"emit\" (did you mean `emits`?)",
            "m.toml:8:3: error: tools[0].repeat: unknown key \"repeat\" (did you mean `repeatable`?)"
        ]
    );
    let manifest = manifest_errors("name = 'a'\nversion = '1'\n[delivery]\nsdk = 'b'\nname = 'c'");
    let mesh = mesh_file_errors("nodes = [{ name = 'n1' }]\n[bus]\npeople = []");
    let is_moved = |error: &String| error.ends_with("move it above the first table)");
    assert_eq!([&manifest[0], &manifest[1], &mesh[0]].map(is_moved), [true, false, true]);
}

#[test]
fn type_errors_have_locations() {
    assert_eq!(
        manifest_errors("name = 5\nversion = \"1\""),
        [
            "m.toml:1:8: error: name: invalid type: integer `5`, expected a string (put it in quotes)"
        ]
    );
    assert_eq!(
        manifest_errors("version = \"1\""),
        ["m.toml:1:1: error: name: missing key \"name\" (add `name = …`)"]
    );
    let text = "name = \"a\"\nversion = \"1\"\n[[tools]]\nname = \"é\"\ndescription = \"d\"\n[[tools]]\ndescription = \"x\"";
    let diagnostics = manifest_errors(text);
    assert!(
        diagnostics[1].contains("6:1: error: tools[1].name: missing key \"name\""),
        "{diagnostics:?}"
    );
    let diagnostics = manifest_errors("name = mail\nversion = \"1\"\nemits = [a, b]\n= 5");
    let locations: Vec<&str> = diagnostics.iter().map(|message| &message[..11]).collect();
    assert_eq!(locations, ["m.toml:1:8:", "m.toml:3:10", "m.toml:3:13", "m.toml:4:1:"]);
    assert!(diagnostics[0].contains("1:8: error: invalid TOML: "), "{diagnostics:?}");
    let large = " ".repeat(MAX_FILE_BYTES + 1);
    assert_eq!(
        manifest_errors(&large),
        [
            "m.toml:1:1: error: 1048577 bytes long, at most 1048576 are allowed (check the path, or split the file into several modules)"
        ]
    );
}

#[test]
fn all_errors_are_reported_together() {
    let text = r#"
name = "Mail"
version = " "
emits = ["a b", "ok", "ok", "a.*"]
consumes = ["ledger", "a.#.b", "x.>.y", "Led.x", "ledger.a b"]
calls = ["ledger", "ledger.provision_grant", "le dger.x", "ledger.x."]
requires = [{ provision = "db", from = "dead" }, { provision = "db", contributes = { x = inf } }]

[[tools]]
name = "provision_withdraw"
description = ""
timeout = "0s"
input = { type = "string" }

[[tools]]
name = "x"
description = "x"
timeout = "2h"
output = { since = 2026-01-01, top = nan }

[[provides]]
name = "d.b"
credential = ["user", "user", ""]
"#;
    let expected = [
        "2:8: error: name: module name \"Mail\": character 'M' at offset 0 is not allowed (use lowercase letters, digits and `-`, not starting with `-`)",
        "3:11: error: version: must not be empty (set a value, or remove the key if it is optional)",
        "4:10: error: emits[0]: event name \"a b\": character ' ' at offset 1 is not allowed (use tokens of letters, digits, `-` and `_`, joined by `.`)",
        "4:23: error: emits[2]: \"ok\" duplicates emits[1] (remove or rename one of them)",
        "4:29: error: emits[3]: event name \"a.*\": character '*' at offset 2 is not allowed (use tokens of letters, digits, `-` and `_`, joined by `.`)",
        "5:13: error: consumes[0]: \"ledger\": matches no event (a pattern is <module>.<event>; for all events of a module write `mail.>`)",
        "5:23: error: consumes[1]: \"a.#.b\": `#` at offset 2 is not last (use `*` for one token or a final `>` for the rest)",
        "5:32: error: consumes[2]: \"x.>.y\": filter: `>` at offset 2 is not last (join tokens with `.`; `*` matches one token and a final `>` the rest)",
        "5:41: error: consumes[3]: \"Led.x\": module name: character 'L' at offset 0 is not allowed, in the token at offset 0 (use lowercase letters, digits and `-`, not starting with `-`)",
        "5:50: error: consumes[4]: \"ledger.a b\": filter: character ' ' at offset 8 is not allowed (join tokens with `.`; `*` matches one token and a final `>` the rest)",
        "6:10: error: calls[0]: \"ledger\": expected <module>.<tool> (prefix the tool with its module, such as `mail.send`)",
        "6:20: error: calls[1]: only the controller may call the reserved tool provision_grant (use `provides` and `requires` instead)",
        "6:46: error: calls[2]: \"le dger.x\": module name: character ' ' at offset 2 is not allowed (use lowercase letters, digits and `-`, not starting with `-`)",
        "6:59: error: calls[3]: \"ledger.x.\": tool name: character '.' at offset 1 is not allowed (use letters, digits, `-` and `_`, starting with a letter or digit)",
        "7:40: error: requires[0].from: module name \"dead\": reserved by the mesh (choose another name)",
        "7:64: error: requires[1].provision: \"db\" duplicates requires[0].provision (remove or rename one of them)",
        "7:84: error: requires[1].contributes: the number cannot be represented in JSON (use a finite number or a string)",
        "10:8: error: tools[0].name: only the controller may call the reserved tool provision_withdraw (use `provides` and `requires` instead)",
        "11:15: error: tools[0].description: must not be empty (set a value, or remove the key if it is optional)",
        "12:11: error: tools[0].timeout: \"0s\" is not a duration from 1 ms to 1 h (write it as `30s` or `1m 30s`)",
        "13:9: error: tools[0].input: an input schema must have `type = \"object\"` (set that type, or remove `type`)",
        "18:11: error: tools[1].timeout: \"2h\" is not a duration from 1 ms to 1 h (write it as `30s` or `1m 30s`)",
        "19:10: error: tools[1].output: dates and times cannot be represented in JSON (put it in quotes)",
        "22:8: error: provides[0].name: provision name \"d.b\": character '.' at offset 1 is not allowed (use letters, digits, `-` and `_`, starting with a letter or digit)",
        "23:23: error: provides[0].credential[1]: \"user\" duplicates provides[0].credential[0] (remove or rename one of them)",
        "23:31: error: provides[0].credential[2]: must not be empty (set a value, or remove the key if it is optional)",
    ];
    let actual = manifest_errors(text);
    let actual: Vec<&str> =
        actual.iter().map(|message| message.strip_prefix("m.toml:").unwrap()).collect();
    assert_eq!(actual, expected);
}

#[test]
fn calling_own_tool_is_rejected() {
    let text = "name = \"a\"\nversion = \"1\"\ncalls = [\"b.t\", \"a.t\", \"ab.t\"]\ntools = [{ name = \"t\", description = \"T\" }]";
    assert_eq!(
        manifest_errors(text),
        [
            "m.toml:3:17: error: calls[1]: a.t is the module's own tool (remove the entry and call the code directly)"
        ]
    );
}

#[test]
fn quoted_source_is_truncated_and_escaped() {
    let long = format!("name = \"\\u001b{}\"\nversion = \"1\"", "x".repeat(1000));
    let message = manifest_errors(&long).remove(0);
    assert!(message.contains("\"\\u{1b}xxx") && message.contains("x\"…: "), "{message}");
    assert!(message.len() < 250, "{message}");
}

#[test]
fn manifest_parses_with_defaults() {
    let manifest = module(
        r#"
        name = "mail"
        version = "1.0"
        tools = [
            { name = "a", description = "A" },
            { name = "b", description = "B", timeout = "1m 30s", repeatable = true, output = { type = "array", maxItems = 1.5 } },
        ]
        "#,
    );
    let tool = |name: &str| manifest.tool(&name.parse().unwrap()).unwrap();
    assert_eq!(tool("a").timeout, DEFAULT_TIMEOUT);
    assert_eq!(tool("a").input.as_str(), r#"{"properties":{},"type":"object"}"#);
    assert_eq!((tool("a").repeatable, &tool("a").output), (false, &None));
    assert_eq!(tool("b").timeout.as_secs(), 90);
    assert_eq!(tool("b").output.as_ref().unwrap().as_str(), r#"{"maxItems":1.5,"type":"array"}"#);
    let long =
        format!("name=\"{}\"\nversion=\"1\"\nemits=[\"{}\"]", "m".repeat(63), ["e"; 100].join("."));
    assert!(manifest_errors(&long)[0].contains("its subject would be 275 bytes long"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    #[test]
    fn parsing_never_panics_and_diagnostics_have_locations(
        text in "((name|version|emits|calls|tools|nodes|people|x|[é\\[\\]a.]{1,5}) ?= ?[\\[\\]{}\"a-c=,0-9é.-]{0,12}\n|\\[\\[?(tools|people|x)\\]\\]?\n){0,6}",
    ) {
        for diagnostics in [
            ModuleManifest::parse("m", &text).err(),
            MeshFile::parse("m", &text).err(),
        ] {
            drop((FileKind::detect(&text), MeshFile::manifest_paths(&text)));
            for diagnostic in diagnostics.into_iter().flatten() {
                prop_assert!(diagnostic.line >= 1 && diagnostic.line <= text.lines().count() + 1);
                prop_assert!(diagnostic.column >= 1);
                prop_assert!(text.get(diagnostic.span.clone()).is_some(), "{diagnostic:?}");
                prop_assert!(!diagnostic.kind.hint().is_empty());
            }
        }
    }
}

/// Regression: computing each location from the start of the file took over a minute.
#[test]
fn large_single_line_file_parses_in_linear_time() {
    let events: Vec<String> = (0..60_000).map(|event| format!("'e{event}'")).collect();
    let text = format!("name = 'm'\nversion = '1'\nemits = [{}]", events.join(","));
    // Not timed, but quadratic behaviour would stall the test.
    assert_eq!(ModuleManifest::parse("m.toml", &text).unwrap().emits.len(), events.len());
}

/// Regression: copying the key for each nested field would take 20 GB.
#[test]
fn long_parent_key_uses_bounded_memory() {
    let inside: String = (0..40_000).map(|key| format!("k{key} = 1\n")).collect();
    let text = format!("name = 'm'\nversion = '1'\n[{}]\n{inside}", "a".repeat(500_000));
    let diagnostics = manifest_errors(&text);
    assert_eq!(diagnostics.len(), 1);
    assert!(diagnostics[0].starts_with("m.toml:3:2: error: aaa"), "{}", &diagnostics[0][..40]);
}

#[test]
fn diagnostics_are_single_lines_without_control_characters() {
    let diagnostics = manifest_errors(
        "name = 'm'\nversion = '1'\n\"\\u001b[2J\\nx.toml:1:1: error: \\u0085\" = 1",
    );
    assert_eq!(diagnostics.len(), 1);
    assert!(
        diagnostics[0]
            .starts_with(r"m.toml:3:1: error: \u{1b}[2J\nx.toml:1:1: error: \u{85}: unknown"),
        "{diagnostics:?}"
    );
}

/// Returns the line, field and code of each error.
fn summarise(diagnostics: &[Diagnostic]) -> Vec<(usize, &str, &'static str)> {
    let actual = diagnostics.iter();
    actual
        .map(|diagnostic| (diagnostic.line, diagnostic.field.as_str(), diagnostic.kind.code()))
        .collect()
}

#[test]
fn type_errors_do_not_hide_other_errors() {
    let text = "version = 1
emits = 'sent'
consumes = ['ledger', 5]
emit = ['x']
calls = ['mail']
[[tools]]
description = ['x']
timeout = 5
repeatable = 'yes'
input = 1
[[tools]]
name = 'B C'
descripton = ''
[[provides]]
name = 'd b'
[[requires]]
from = 'Mail'
";
    let diagnostics = ModuleManifest::parse("m.toml", text).unwrap_err();
    assert_eq!(
        summarise(&diagnostics),
        [
            (1, "name", "missing-key"),
            (1, "version", "wrong-type"),
            (2, "emits", "wrong-type"),
            (3, "consumes[0]", "bad-pattern"),
            (3, "consumes[1]", "wrong-type"),
            (4, "emit", "unknown-key"),
            (5, "calls[0]", "bad-tool"),
            (6, "tools[0].name", "missing-key"),
            (7, "tools[0].description", "wrong-type"),
            (8, "tools[0].timeout", "wrong-type"),
            (9, "tools[0].repeatable", "wrong-type"),
            (10, "tools[0].input", "wrong-type"),
            (11, "tools[1].description", "missing-key"),
            (12, "tools[1].name", "bad-name"),
            (13, "tools[1].descripton", "unknown-key"),
            (14, "provides[0].credential", "missing-key"),
            (15, "provides[0].name", "bad-name"),
            (16, "requires[0].provision", "missing-key"),
            (17, "requires[0].from", "bad-name"),
        ]
    );
    let text = "assignments = [{}, { module = 'a', manifest = '', nodes = 'n' }]
people = [{ administrator = 1 }, { name = 'B' }]
";
    let diagnostics = MeshFile::parse("mesh.toml", text).unwrap_err();
    assert_eq!(
        summarise(&diagnostics),
        [
            (1, "nodes", "missing-key"),
            (1, "assignments[0].module", "missing-key"),
            (1, "assignments[0].manifest", "missing-key"),
            (1, "assignments[0].nodes", "missing-key"),
            (1, "assignments[1].manifest", "empty"),
            (1, "assignments[1].nodes", "wrong-type"),
            (2, "people[0].name", "missing-key"),
            (2, "people[0]", "access"),
            (2, "people[0].administrator", "wrong-type"),
            (2, "people[1]", "access"),
            (2, "people[1].name", "bad-name"),
        ]
    );
}

#[test]
fn diagnostics_report_byte_span() {
    let text = "name = 'a'\r\nversion = '1'\r\nemits = ['é é', 'ok',\r\n  'ok']\r\ntool = 1\r\n";
    let diagnostics = ModuleManifest::parse("m.toml", text).unwrap_err();
    let spans: Vec<&str> =
        diagnostics.iter().map(|diagnostic| &text[diagnostic.span.clone()]).collect();
    assert_eq!(spans, ["'é é'", "'ok'", "tool"]);
    assert_eq!((diagnostics[1].line, diagnostics[1].column), (4, 3));
}

#[test]
fn byte_order_mark_is_ignored() {
    assert!(ModuleManifest::parse("m.toml", "\u{feff}name = 'a'\nversion = '1'").is_ok());
    let diagnostics =
        ModuleManifest::parse("m.toml", "\u{feff}nam = 'a'\nversion = '1'").unwrap_err();
    let unknown = diagnostics.iter().find(|diagnostic| diagnostic.field == "nam").unwrap();
    assert_eq!((unknown.line, unknown.column), (1, 1));
}

#[test]
fn invalid_utf8_has_location() {
    let diagnostic = Diagnostic::check_bytes("m.toml", b"a = 1\n\xc3\xa9 \xff", 10).unwrap();
    assert_eq!(
        diagnostic.to_string(),
        "m.toml:2:3: error: not UTF-8 at byte offset 9 (save it as UTF-8)"
    );
    assert!(Diagnostic::check_bytes("m.toml", b"a", MAX_FILE_BYTES).is_none());
    let diagnostic = Diagnostic::check_bytes("m.toml", b"\xff", MAX_FILE_BYTES + 1).unwrap();
    assert_eq!((diagnostic.line, diagnostic.column, diagnostic.kind.code()), (1, 1, "too-large"));
}

#[test]
fn invalid_mesh_file_still_lists_its_manifests() {
    let text = "nodes = 5\nassignments = [{ manifest = 'a.toml' }, 5, { manifest = 6 }, { manifest = 'b' }]\n= x";
    assert!(MeshFile::parse("mesh.toml", text).is_err());
    assert_eq!(MeshFile::manifest_paths(text), ["a.toml", "b"]);
    assert!(MeshFile::manifest_paths("assignments = 5").is_empty());
    assert_eq!(FileKind::detect(""), None);
    assert_eq!(FileKind::detect(&"é".repeat(MAX_FILE_BYTES)), None);
}

#[test]
fn duplicate_manifest_names_on_one_node_are_rejected() {
    let [a, b] = ["a.toml", "b.toml"]
        .map(|file| ModuleManifest::parse(file, "name = 'a'\nversion = '1'").unwrap());
    let diagnostics = Mesh::on_one_node(&"n1".parse().unwrap(), [a, b]).unwrap_err();
    assert_eq!(
        messages(&diagnostics),
        ["b.toml:1:8: error: name: module a is already defined in a.toml (rename one of them)"]
    );
}

#[test]
fn arrays_are_not_accepted_as_tables() {
    for (text, field) in [
        ("assignments = [['a', 'a.toml', []]]\nnodes = []", "assignments[0]"),
        ("nodes = [['n1', 'n2']]", "nodes[0]"),
        ("bus = 1979-05-27\nnodes = []", "bus"),
        ("bus = { tls = ['cert', 'key'] }\nnodes = []", "bus.tls"),
    ] {
        let diagnostics = MeshFile::parse("mesh.toml", text).unwrap_err();
        assert_eq!(summarise(&diagnostics)[0], (1, field, "wrong-type"));
    }
}

/// Returns a manifest with `contributes = value` on line 5.
fn manifest_with_contribution(value: &str) -> String {
    format!("name = 'a'\nversion = '1'\n[[requires]]\nprovision = 'p'\ncontributes = {value}")
}

#[test]
fn dotted_keys_within_braces_do_not_overflow_stack() {
    let deep = |braces: usize| {
        let open = format!("{{ {} = ", ["a"; 60].join("."));
        manifest_with_contribution(&format!("{}1{}", open.repeat(braces), "}".repeat(braces)))
    };
    assert!(ModuleManifest::parse("m.toml", &deep(2)).is_ok());
    let diagnostics = ModuleManifest::parse("m.toml", &deep(79)).unwrap_err();
    assert_eq!(summarise(&diagnostics), [(5, "", "not-toml")]);
    assert!(from_toml::<toml::Table>(&deep(79)).is_err());
    assert_eq!(ModuleManifest::peek_name(&deep(79)).as_deref(), Some("a"));
}
