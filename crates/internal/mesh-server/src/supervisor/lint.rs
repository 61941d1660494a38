//! Safety checks that `nats-server -t` does not perform.
//!
//! The server accepts configurations that disable authentication, drop every client, send passwords
//! in clear text, or change settings that a reload cannot apply.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;

use mesh_manifest::Bus;

use crate::conf::{Map, Node, Value, block};
use mesh_policy::compose::ROUTE_DENY;

/// The findings for one configuration.
#[derive(Debug, Default)]
pub(super) struct Lint {
    /// Reasons to reject the configuration.
    pub(super) errors: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The monitoring address, if it is valid.
    pub(super) monitor: Option<SocketAddr>,
}

impl Lint {
    pub(super) fn check(root: &Map) -> Self {
        let mut lint = Self::default();
        lint.check_listeners(root);
        lint.check_cluster(root);
        lint.check_accounts(root);
        lint.check_storage(root);
        let external =
            ["operator", "operators", "trusted", "trusted_keys", "resolver", "auth_callout"];
        lint.forbid(root, &external, "loads accounts from outside this file");
        lint.forbid(
            root,
            &["log_file", "logfile", "syslog", "remote_syslog"],
            "hides reload errors from the supervisor",
        );
        let unset =
            ["server_name", "system_account"].into_iter().filter(|key| root.get(key).is_none());
        lint.warnings.extend(unset.map(|key| format!("{key} is not set")));
        lint
    }

    fn error(&mut self, node: &Node, message: impl Display) {
        self.errors.push(format!("line {}: {message}", node.line));
    }

    fn forbid(&mut self, map: &Map, keys: &[&str], reason: &str) {
        for (key, node) in keys.iter().filter_map(|key| Some((key, map.get(key)?))) {
            self.error(node, format!("{key} {reason}; remove it"));
        }
    }

    fn require<'m>(&mut self, root: &'m Map, key: &str, reason: &str) -> Option<&'m Node> {
        let node = root.get(key);
        self.errors.extend(node.is_none().then(|| format!("{key} is not set: {reason}")));
        node
    }

    fn check_listeners(&mut self, root: &Map) {
        let address = |node: &Node| node.value.as_str()?.parse::<SocketAddr>().ok();
        let is_on = |node: &&Node| !matches!(node.value, Value::Bool(false));
        if let Some(listen) = self.require(root, "listen", "expected \"address:port\"") {
            if address(listen).is_none_or(|address| address.port() == 0) {
                self.error(listen, "listen must be \"address:port\" with a fixed port");
            }
            if block(root, "tls").is_none() {
                self.error(listen, "clients connect without TLS; add a tls block");
            }
        }
        if let Some(node) = root.get("allow_non_tls").filter(is_on) {
            self.error(node, "allow_non_tls lets clients connect without TLS; remove it");
        }
        if let Some(http) = self.require(root, "http", "reloads cannot be confirmed") {
            self.monitor = address(http).filter(|address| Bus::is_valid_monitor_address(*address));
            if self.monitor.is_none() {
                self.error(http, "http must be a loopback address with a port");
            }
        }
        let is_secure =
            |map: &Map| block(map, "tls").is_some() && map.get("no_tls").filter(is_on).is_none();
        for key in ["websocket", "mqtt", "leafnodes", "leafnode", "leaf", "gateway"] {
            if let Some(node) =
                root.get(key).filter(|node| !node.value.as_map().is_some_and(is_secure))
            {
                self.error(node, format!("{key} listens without TLS; add a tls block"));
            }
        }
        // Forbid the other ways to configure a listener, so that comparing `listen` and `http` is
        // enough to detect a change.
        let aliases = [
            "port",
            "host",
            "addr",
            "net",
            "http_port",
            "monitor_port",
            "https",
            "https_port",
            "prof_port",
        ];
        self.forbid(root, &aliases, "configures a listener besides `listen` and `http`");
    }

    /// Routes bypass user permissions, so the block must have exactly the form of a member's file.
    fn check_cluster(&mut self, root: &Map) {
        let Some(node) = root.get("cluster") else { return };
        if !node.value.as_map().is_some_and(is_private_cluster) {
            self.error(
                node,
                "cluster must set exactly name, listen, routes, `no_advertise: true`, ping_interval, \
                 ping_max, permissions and tls, and tls exactly cert_file, key_file, ca_file, \
                 `verify: true` and timeout",
            );
        }
        if let Some(node) = node.value.as_map().and_then(|cluster| cluster.get("permissions"))
            && !is_route_permissions(node)
        {
            let expected = format!("{{ import {{ deny: {ROUTE_DENY:?} }} }}");
            self.error(node, format!("the cluster's permissions must be exactly {expected}"));
        }
    }

    fn check_accounts(&mut self, root: &Map) {
        const GLOBAL: &str = "admits clients to the global account ($G)";
        self.forbid(
            root,
            &["no_auth_user", "user", "username", "pass", "password", "token", "users"],
            GLOBAL,
        );
        if let Some(node) = root.get("authorization") {
            let only_timeout =
                |map: &Map| map.iter().all(|(key, _)| key.eq_ignore_ascii_case("timeout"));
            if !node.value.as_map().is_some_and(only_timeout) {
                self.error(node, format!("authorization {GLOBAL}; set only its timeout"));
            }
        }
        self.forbid_aliases("the file", root, &[&["system_account", "system"]]);
        let system = root.get("system_account").and_then(|node| node.value.as_str());
        let Some(accounts) = self.require(root, "accounts", "clients are not authenticated") else {
            return;
        };
        let mut user_count = 0;
        for (name, node) in accounts.value.as_map().into_iter().flat_map(Map::iter) {
            if name.starts_with('$') {
                self.error(node, format!("account {name} is reserved by the server"));
            }
            let Some(account) = node.value.as_map() else { continue };
            self.forbid(account, &["default_permissions"], "grants implicit permissions");
            for list in ["users", "nkeys"].into_iter().filter_map(|key| account.get(key)) {
                let users = list.value.as_list().unwrap_or_default();
                if users.is_empty() {
                    self.error(list, format!("account {name} has an empty list of users"));
                }
                users.iter().for_each(|user| self.check_user(user, system == Some(name)));
                user_count += users.len();
            }
        }
        if user_count == 0 {
            self.error(
                accounts,
                "no account has a user, so a restarted server would not require authentication",
            );
        }
    }

    fn check_user(&mut self, node: &Node, is_system: bool) {
        let Some(user) = node.value.as_map() else {
            return self.error(node, "a user must be a map");
        };
        let text = |key| user.get(key).and_then(|node| node.value.as_str());
        let name = text("user").or(text("username")).or(text("nkey")).unwrap_or("(unnamed)");
        let is_bcrypt = |text: &str| {
            ["$2a$", "$2b$", "$2x$", "$2y$"].iter().any(|prefix| text.starts_with(prefix))
        };
        if text("password").or(text("pass")).is_some_and(|password| !is_bcrypt(password)) {
            self.warnings.push(format!("line {}: {name} has a plain-text password", node.line));
        }
        self.forbid_aliases(
            name,
            user,
            &[
                &["permissions", "permission", "authorization"],
                &["user", "username"],
                &["password", "pass"],
            ],
        );
        if is_system {
            return;
        }
        let permissions = block(user, "permissions").or(block(user, "permission"));
        if let Some(permissions) = permissions {
            self.forbid_aliases(
                name,
                permissions,
                &[
                    &["publish", "pub", "import"],
                    &["subscribe", "sub", "export"],
                    &["allow_responses", "publish_allow_responses"],
                ],
            );
        }
        for (direction, alias) in [("publish", "pub"), ("subscribe", "sub")] {
            let rules = permissions.and_then(|map| map.get(direction).or(map.get(alias)));
            if !rules.is_some_and(|node| restricts(&node.value)) {
                self.error(
                    node,
                    format!(
                        "{name} may {direction} to everything; use `deny: \">\"` to allow nothing"
                    ),
                );
            }
        }
    }

    /// Rejects a setting that is given under two names, of which the server picks one at random.
    fn forbid_aliases(&mut self, owner: &str, map: &Map, settings: &[&[&str]]) {
        for aliases in settings {
            let mut present = aliases.iter().filter_map(|alias| Some((alias, map.get(alias)?)));
            if let (Some((first, _)), Some((second, node))) = (present.next(), present.next()) {
                self.error(
                    node,
                    format!("{owner} sets both {first} and {second}; keep only {first}"),
                );
            }
        }
    }

    fn check_storage(&mut self, root: &Map) {
        let Some(node) = root.get("jetstream") else { return };
        if node.value.as_map().is_none_or(|map| map.get("store_dir").is_none()) {
            self.error(node, "jetstream has no store_dir, so streams go to a temporary directory");
        }
        if jetstream_accounts(root).is_empty() {
            self.error(node, "no account enables JetStream, so the server enables it for $G");
        }
    }
}

fn is_private_cluster(cluster: &Map) -> bool {
    let has_exactly = |map: &Map, keys: &[&str]| {
        map.len() == keys.len() && keys.iter().all(|key| map.get(key).is_some())
    };
    let is_true = |map: &Map, key| map.get(key).is_some_and(|it| it.value == Value::Bool(true));
    let is_mutual = |tls: &Map| {
        // With an empty `ca_file`, the server would trust the system's roots.
        let root = tls.get("ca_file").and_then(|node| node.value.as_str());
        has_exactly(tls, &["cert_file", "key_file", "ca_file", "verify", "timeout"])
            && is_true(tls, "verify")
            && root.is_some_and(|path| !path.is_empty())
    };
    let keys = [
        "name",
        "listen",
        "routes",
        "no_advertise",
        "ping_interval",
        "ping_max",
        "permissions",
        "tls",
    ];
    has_exactly(cluster, &keys)
        && is_true(cluster, "no_advertise")
        && block(cluster, "tls").is_some_and(is_mutual)
}

fn is_route_permissions(permissions: &Node) -> bool {
    let deny = ["import", "deny"].into_iter().try_fold(permissions, |node, key| {
        node.value.as_map().filter(|map| map.len() == 1)?.get(key)
    });
    let subjects = deny.and_then(|node| node.value.as_list()).unwrap_or_default();
    subjects.iter().map(|node| node.value.as_str()).eq(ROUTE_DENY.map(Some))
}

/// Returns whether the publish or subscribe rules restrict anything. Empty lists do not.
fn restricts(rules: &Value) -> bool {
    match rules {
        Value::String(text) => !text.is_empty(),
        Value::List(list) => !list.is_empty(),
        // A lone deny list allows everything else, but does so on purpose.
        Value::Map(map) => map
            .get("allow")
            .or(map.get("deny"))
            .is_some_and(|node| node.value.as_map().is_none() && restricts(&node.value)),
        _ => false,
    }
}

fn jetstream_accounts(root: &Map) -> BTreeSet<&str> {
    let is_enabled = |account: &Node| {
        let setting = account.value.as_map().and_then(|map| map.get("jetstream"));
        match setting.map(|node| &node.value) {
            None | Some(Value::Bool(false)) => false,
            Some(Value::String(text)) => !text.eq_ignore_ascii_case("disabled"),
            Some(_) => true,
        }
    };
    let accounts = block(root, "accounts").into_iter().flat_map(Map::iter);
    accounts.filter(|(_, account)| is_enabled(account)).map(|(name, _)| name).collect()
}

/// Describes the changes that a reload would reject, or that would stop streams.
pub(super) fn changes_needing_restart(old: &Map, new: &Map) -> Vec<String> {
    const FIXED: [&str; 11] = [
        "server_name",
        "name",
        "listen",
        "http",
        "system_account",
        "gateway",
        "leafnodes",
        "leafnode",
        "leaf",
        "websocket",
        "mqtt",
    ];
    const RELOADABLE_LIMITS: [&str; 8] = [
        "max_memory_store",
        "max_mem_store",
        "max_mem",
        "max_memory",
        "max_file_store",
        "max_file",
        "max_store",
        "max_disk",
    ];
    let change = |prefix: &str, key: &str, old: &Map, new: &Map| match (old.get(key), new.get(key))
    {
        (None, None) => None,
        (Some(old), Some(new)) if old.value.is_equivalent(&new.value) => None,
        (_, Some(new)) => Some(format!("{prefix}{key} (line {})", new.line)),
        (_, None) => Some(format!("{prefix}{key} (removed)")),
    };
    let mut changes: Vec<String> =
        FIXED.iter().filter_map(|key| change("", key, old, new)).collect();
    for (name, reloadable) in [("jetstream", &RELOADABLE_LIMITS[..]), ("cluster", &["routes"][..])]
    {
        if let Some((old, new)) = block(old, name).zip(block(new, name)) {
            let keys: BTreeSet<String> =
                old.iter().chain(new.iter()).map(|(key, _)| key.to_ascii_lowercase()).collect();
            let keys = keys.iter().filter(|key| !reloadable.contains(&key.as_str()));
            changes.extend(keys.filter_map(|key| change(&format!("{name}."), key, old, new)));
        } else {
            changes.extend(change("", name, old, new));
        }
    }
    let before = jetstream_accounts(old);
    let after = jetstream_accounts(new);
    changes.extend(
        before.difference(&after).map(|name| format!("JetStream of account {name} (removed)")),
    );
    changes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mesh_manifest::ONE_ACCOUNT_SENTENCE;
    use mesh_policy::compose::{ComposeOptions, Composition, ServerOverrides, Source, Verifier};

    use super::*;
    use crate::conf::Conf;

    const VALID: &str = r#"server_name: "bus"
listen: "0.0.0.0:4222"
http: "127.0.0.1:8222"
authorization { timeout: 10 }
tls { cert_file: "c.pem", key_file: "c.key" }
jetstream { store_dir: "js", max_mem: 1MB }
system_account: "SYS"
accounts {
  SYS {}
  BUS { jetstream: enabled, users: [
    { user: "c", password: "$2a$04$x", permissions: { publish: ["a"], subscribe: { allow: "b" } } }
  ] }
}
"#;

    fn edited(from: &str, to: &str) -> Conf {
        assert!(VALID.contains(from), "{from}");
        Conf::parse(&VALID.replacen(from, to, 1)).unwrap()
    }

    #[test]
    fn unsafe_settings_are_errors() {
        let prepend = |setting| ("server_name", format!("{setting}\nserver_name"));
        let replace = |from, to: &str| (from, to.to_owned());
        for ((from, to), expected) in [
            (replace("accounts {", "others {"), "accounts is not set"),
            (replace("\n    { user", "\n] } \n B { c: [ { user"), "no account has a user"),
            (replace("users: [\n", "users: [], nkeys: [\n"), "line 10: account BUS has an empty"),
            (replace("timeout: 10", "timeout: 10, users: []"), "line 4: authorization admits"),
            (replace("timeout: 10", "token: abc"), "authorization admits"),
            (prepend("no_auth_user: c"), "line 1: no_auth_user"),
            (replace("SYS {}", "\"$G\" {}"), "line 9: account $G"),
            (replace("tls {", "tls_ {"), "line 2: clients connect without TLS"),
            (prepend("allow_non_tls: true"), "allow_non_tls"),
            (prepend("websocket { port: 1, no_tls: true }"), "websocket listens without"),
            (prepend("leafnodes { port: 7422 }"), "leafnodes listens without"),
            (prepend("port: 4223"), "port configures a listener"),
            (replace("0.0.0.0:4222", "0.0.0.0:0"), "with a fixed port"),
            (replace("listen:", "listens:"), "listen is not set"),
            (replace("127.0.0.1:8222", "0.0.0.0:8222"), "line 3: http must be a loopback"),
            (replace("http: ", "http_: "), "http is not set"),
            (replace("jetstream: enabled, ", ""), "enables it for $G"),
            (replace("store_dir: \"js\", ", ""), "no store_dir"),
            (replace("publish: [\"a\"], ", ""), "c may publish to everything"),
            (replace("[\"a\"]", "[]"), "line 11: c may publish to everything"),
            (replace("allow: \"b\"", "allow: [], deny: c"), "c may subscribe to everything"),
            (replace("users: [\n", "default_permissions: {}, users: [\n"), "implicit"),
            (prepend("log_file: \"l\""), "hides reload errors"),
            (prepend("resolver: MEMORY"), "from outside this file"),
            (replace("permissions:", "authorization: {}, permissions:"), "c sets both"),
            (replace("publish:", "pub: \">\", publish:"), "both publish and pub"),
            (replace("subscribe:", "export: \">\", subscribe:"), "both subscribe and export"),
            (prepend("system: BUS"), "both system_account and system"),
        ] {
            let errors = Lint::check(edited(from, &to).root()).errors;
            assert!(errors.iter().any(|error| error.contains(expected)), "{expected}: {errors:?}");
        }
    }

    #[test]
    fn cluster_block_must_require_mutual_tls_and_protect_the_jetstream_api() {
        let cluster = "cluster { name: m, listen: a, routes: [b], no_advertise: true, \
                       ping_interval: '2s', ping_max: 2, permissions { import { deny: DENY } }, \
                       tls { cert_file: c, key_file: k, ca_file: r, verify: true, timeout: 5 } }";
        let cluster = &cluster.replace("DENY", &format!("{ROUTE_DENY:?}").replace('"', "'"));
        let errors = |cluster| Lint::check(edited("", &format!("{cluster}\n")).root()).errors;
        assert_eq!(errors(cluster.to_owned()), [""; 0]);
        for (from, to) in [
            ("ca_file: r", "ca_file: \"\""),
            ("verify: true", "verify: false"),
            ("timeout: 5", "timeout: 5, insecure: true"),
            ("no_advertise: true", "no_advertise: false"),
            ("routes", "advertise"),
            ("import", "export"),
            ("deny", "allow"),
            ("'$JS.API.STREAM.>', ", ""),
            ("import {", "publish: '>', import {"),
        ] {
            assert_eq!(errors(cluster.replace(from, to)).len(), 1, "{to}");
        }
    }

    #[test]
    fn plain_password_is_a_warning_and_system_users_need_no_permissions() {
        let lint =
            Lint::check(edited("SYS {}", "SYS { users: [{ user: s, password: hunter2 }] }").root());
        assert_eq!(lint.errors, [""; 0]);
        assert_eq!(lint.warnings, ["line 9: s has a plain-text password"]);
        assert_eq!(lint.monitor, Some(([127, 0, 0, 1], 8222).into()));
    }

    #[test]
    fn composed_files_pass_and_truncated_ones_fail() {
        let hash = Verifier::bcrypt("$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi")
            .unwrap();
        let one_account =
            format!("isolation = 'one-account'\naccept_one_account = '{ONE_ACCOUNT_SENTENCE}'");
        for bus in [
            "",
            &one_account,
            "reply_mode = 'allow_responses'\nresponses = { max = 1, expires = '1m' }",
        ] {
            let text = format!("nodes = [{{ name = 'n1' }}]\n[bus]\n{bus}");
            let mesh = Composition::new(
                Source { file: "mesh.toml", text: &text },
                &[],
                &ComposeOptions::default(),
            )
            .unwrap();
            let verifiers: BTreeMap<_, _> =
                mesh.users().iter().map(|user| (user.name().to_owned(), hash.clone())).collect();
            let text = mesh.render_nats(&verifiers, &ServerOverrides::default()).unwrap();
            let lint = Lint::check(Conf::parse(&text).unwrap().root());
            assert_eq!((lint.errors, lint.warnings), (vec![], vec![]));
            for (end, _) in text.trim_end().match_indices('\n') {
                let passes = Conf::parse(&text[..end])
                    .is_ok_and(|conf| Lint::check(conf.root()).errors.is_empty());
                assert!(!passes, "{}", &text[..end]);
            }
        }
    }

    #[test]
    fn only_fixed_settings_need_a_restart() {
        for (from, to, expected) in [
            ("user: \"c\"", "user: d", ""),
            ("1MB", "2MB", ""),
            ("server_name: \"bus\"", "\n# Comment\nserver_name: 'bus'", ""),
            ("\"bus\"", "other", "server_name (line 1)"),
            ("4222", "4223", "listen (line 2)"),
            ("8222", "8223", "http (line 3)"),
            ("\"js\"", "other", "jetstream.store_dir (line 6)"),
            ("max_mem: 1MB", "sync_interval: always", "jetstream.sync_interval (line 6)"),
            ("max_mem: 1MB", "strict: false", "jetstream.strict (line 6)"),
            ("system_account: \"SYS\"", "", "system_account (removed)"),
            ("accounts {", "cluster { name: c }\naccounts {", "cluster (line 8)"),
            ("jetstream {", "other {", "jetstream (removed)"),
            ("BUS {", "bus {", "JetStream of account BUS (removed)"),
        ] {
            let changes = changes_needing_restart(edited("", "").root(), edited(from, to).root());
            assert_eq!(changes.join(", "), expected);
        }
    }
}
