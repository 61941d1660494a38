use super::*;
use crate::compose::{ComposeOptions, Composition, Source};

const MAIL: &str =
    "name = 'mail'\nversion = '1'\nemits = ['sent', 'lost']\ncalls = ['stock.count']";
const STOCK: &str = "name = 'stock'\nversion = '1'\nconsumes = ['mail.>']
tools = [{ name = 'count', description = 'Counts.' }, { name = 'price', description = 'Prices.' }]";

fn compose(mesh: &str, manifests: &[(&str, &str)]) -> Composition {
    let manifests: Vec<Source<'_>> =
        manifests.iter().map(|(file, text)| Source { file, text }).collect();
    let mesh = Source { file: "mesh.toml", text: mesh };
    Composition::new(mesh, &manifests, &ComposeOptions::default()).unwrap()
}

fn hash(user: &str) -> Option<PasswordHash> {
    let mut digest = [0; 32];
    for (index, byte) in user.bytes().take(32).enumerate() {
        digest[index] = byte;
    }
    Some(PasswordHash::from_parts(*b"salt", digest))
}

#[test]
fn definitions_are_independent_of_input_order() {
    let first = compose(
        "nodes = [{ name = 'n1', builder = true }, { name = 'n2' }]
         assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1', 'n2'] },
           { module = 'stock', manifest = 'stock.toml', nodes = ['n1'] }]
         people = [{ name = 'ada', administrator = true }, { name = 'ben', tools = ['stock.count', 'stock.price'] }]",
        &[("mail.toml", MAIL), ("stock.toml", STOCK)],
    );
    let stock = "name = 'stock'\nversion = '1'\nconsumes = ['mail.>']
tools = [{ name = 'price', description = 'Prices.' }, { name = 'count', description = 'Counts.' }]";
    let mail = "name = 'mail'\nversion = '1'\nemits = ['lost', 'sent']\ncalls = ['stock.count']";
    let second = compose(
        "nodes = [{ name = 'n2' }, { name = 'n1', builder = true }]
         assignments = [{ module = 'stock', manifest = 'stock.toml', nodes = ['n1'] },
           { module = 'mail', manifest = 'mail.toml', nodes = ['n2', 'n1'] }]
         people = [{ name = 'ben', tools = ['stock.price', 'stock.count'] }, { name = 'ada', administrator = true }]",
        &[("stock.toml", stock), ("mail.toml", mail)],
    );
    let [first, second] =
        [first, second].map(|composition| composition.rabbit_definitions("mesh", &hash).unwrap());
    assert_eq!(first.render(), second.render());
    let names: Vec<_> =
        first.rows("users").iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(
        names,
        [
            "builder.n1",
            "host.n1",
            "host.n2",
            "n1.mail",
            "n1.stock",
            "n2.mail",
            "person.ada",
            "person.ben",
            "substrate"
        ]
    );
    // Every user has permissions for each of the five topic exchanges.
    assert_eq!(first.rows("topic_permissions").len(), names.len() * 5);
    for row in first.rows("permissions").iter().filter(|row| row["user"] != "substrate") {
        assert_eq!(row["configure"], "", "{row}");
    }
    let rules = first.rows("permissions").iter().chain(first.rows("topic_permissions"));
    for row in rules.filter(|row| row["user"] != "substrate") {
        for pattern in ["write", "read"].map(|field| row[field].as_str().unwrap()) {
            // `$` would also match before a trailing newline.
            let is_anchored = pattern.starts_with("^(?") && pattern.ends_with(r")\z");
            assert!(pattern.is_empty() || is_anchored, "{row}");
        }
    }
    assert!(first.rows("users").iter().all(|row| row["tags"] == ""));
    assert!(first.rows("exchanges").iter().all(|row| row["type"] == "topic"));
}

#[test]
fn event_queues_and_their_policy_allow_100_deliveries_and_keep_dead_letters() {
    let mesh = "nodes = [{ name = 'n1' }]
assignments = [{ module = 'stock', manifest = 'stock.toml', nodes = ['n1'] }]";
    let definitions =
        compose(mesh, &[("stock.toml", STOCK)]).rabbit_definitions("mesh", &hash).unwrap();
    let row = |section, name| definitions.rows(section).iter().find(|row| row["name"] == name);
    let arguments = &row("queues", "n1.stock.events").unwrap()["arguments"];
    let policy = &row("policies", "mesh-events").unwrap()["definition"];
    for (settings, prefix) in [(arguments, "x-"), (policy, "")] {
        assert_eq!(settings[format!("{prefix}delivery-limit")], 99);
        assert_eq!(settings[format!("{prefix}dead-letter-strategy")], "at-least-once");
        assert_eq!(settings[format!("{prefix}overflow")], "reject-publish");
    }
    let dead_letters = &row("queues", "mesh.events.dead").unwrap()["arguments"];
    assert_eq!(dead_letters["x-delivery-limit"], i32::MAX);
}

#[test]
fn legacy_module_may_declare_only_its_own_queues() {
    let definitions = |mail: bool, stock: bool| {
        let mesh = format!(
            "nodes = [{{ name = 'n1' }}]
assignments = [{{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'], legacy = {mail} }},
  {{ module = 'stock', manifest = 'stock.toml', nodes = ['n1'], legacy = {stock} }}]"
        );
        let composed = compose(&mesh, &[("mail.toml", MAIL), ("stock.toml", STOCK)]);
        composed.rabbit_definitions("mesh", &hash).unwrap()
    };
    // Returns a field from all rows of a user.
    let patterns = |definitions: &Definitions, section, user, field| -> String {
        let rows = definitions.rows(section).iter().filter(|row| row["user"] == user);
        rows.filter_map(|row| row[field].as_str()).collect()
    };
    let caller = definitions(true, false);
    let server = definitions(false, true);
    let server_named = r"^(?:amq\.gen\-[A-Za-z0-9_-]+)\z";
    let queues = r"^(?:n1\.stock\.events|serve\.stock\.count|serve\.stock\.price)\z";
    let keys = r"^(?:mail\.[^\x00-\x20\x7f]+)\z^(?:serve\.stock\.count|serve\.stock\.price)\z";
    for (definitions, user, configure, bind) in [
        (&caller, "n1.mail", server_named, server_named),
        (&caller, "n1.stock", "", ""),
        (&server, "n1.mail", "", ""),
        (&server, "n1.stock", queues, keys),
    ] {
        assert_eq!(patterns(definitions, "permissions", user, "configure"), configure);
        assert_eq!(patterns(definitions, "topic_permissions", user, "read"), bind);
    }
    let replies = |definitions| patterns(definitions, "topic_permissions", "n1.stock", "write");
    assert!(replies(&caller).contains("amq") && !replies(&server).contains("amq"));
    let is_quorum = |definitions: &Definitions| {
        let queue = definitions.rows("queues").iter().find(|row| row["name"] == "n1.stock.events");
        queue.unwrap()["arguments"]["x-queue-type"] == "quorum"
    };
    assert!(is_quorum(&caller) && !is_quorum(&server));
}

#[test]
fn missing_hash_error_names_users() {
    let mesh = "nodes = [{ name = 'n1' }]\nassignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]";
    let mail = "name = 'mail'\nversion = '1'";
    let composed = compose(mesh, &[("mail.toml", mail)]);
    let partial_hashes =
        |user: &str| hash(user).filter(|_| !user.starts_with("mail") && user != "controller");
    let message = composed.rabbit_definitions("mesh", &partial_hashes).unwrap_err().to_string();
    assert_eq!(message, "no password hash for controller, mail.n1");
    assert!(composed.rabbit_definitions("a\nb", &hash).is_err());
}

/// RabbitMQ can disconnect each user whose permissions change.
#[test]
fn naming_a_target_for_a_cutover_changes_no_permission() {
    let mesh = "nodes = [{ name = 'n1', builder = true }]
        assignments = [{ module = 'stock', manifest = 'stock.toml', nodes = ['n1'] }]
        bus.amqp = { url = 'amqps://bus.example/mesh', ca = 'system' }";
    let [without, with] = ["", "bus.listen = '127.0.0.1:4222'"].map(|target| {
        let composition = compose(&format!("{mesh}\n{target}"), &[("stock.toml", STOCK)]);
        composition.rabbit_definitions("mesh", &hash).unwrap().render()
    });
    assert_eq!(without, with);
}
