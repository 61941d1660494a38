use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use mesh_core::credential::{Credential, Fingerprint, MAX_DOCUMENT_BYTES, Secret};
use mesh_core::identity::Principal;
use mesh_core::name::{NodeName, UserName};
use mesh_core::time::Timestamp;
use mesh_manifest::MeshFile;
use proptest::prelude::*;
use sha2::Digest as _;
use tempfile::TempDir;

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_790_000_000_000);
const BCRYPT: Method = Method::Bcrypt { cost: 4 };
const MESH: &str = "
nodes = [{ name = 'n1' }, { name = 'n2', builder = true }]
people = [{ name = 'ada', tools = [] }]
assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1', 'n2'] }]
";

fn user(name: &str) -> UserName {
    name.parse().unwrap()
}

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn mesh(text: &str) -> MeshFile {
    MeshFile::parse("mesh.toml", text).unwrap()
}

fn endpoint() -> Endpoint {
    let pin: Fingerprint = "ab".repeat(32).parse().unwrap();
    Endpoint {
        url: "tls://bus.example".parse().unwrap(),
        servers: vec!["bus.example:4222".parse().unwrap(), "b.example:4222".parse().unwrap()],
        trust: pin.into(),
        legacy: mesh_core::credential::LegacyModules::default(),
        consumers: [].into(),
        successors: [].into(),
        creds_files: [].into(),
    }
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().permissions().mode() & 0o7777
}

/// Creates a store in which these users have delivered secrets.
fn store_with(names: &[&str], method: Method) -> (TempDir, SecretStore) {
    let dir = tempfile::tempdir().unwrap();
    let mut store = SecretStore::create(dir.path().join("store"), "test").unwrap();
    for name in names {
        store.mint(&user(name), method, NOW).unwrap();
        store.mark_delivered(&user(name), &[]).unwrap();
    }
    (dir, store)
}

fn reopen(store: SecretStore) -> SecretStore {
    let path = store.path().to_owned();
    drop(store);
    SecretStore::open_with_timeout(path, "test", Duration::from_secs(60), |_| {}).unwrap()
}

fn options(endpoint: &Endpoint) -> RotationOptions<'_> {
    RotationOptions { method: BCRYPT, endpoint, recipients: &[], replace_secret: true }
}

/// Stages a rotation of `host.n1`, whose credential file is `host.json` next to the store.
fn stage<'a>(store: &mut SecretStore, options: RotationOptions<'a>) -> Rotation<'a> {
    let principal = Principal::Host { node: node("n1") };
    let file = store.path().with_file_name("host.json");
    let target = RotationTarget { user: user("host.n1"), principal, file };
    Rotation::stage(store, vec![target], options, NOW).unwrap()
}

/// Returns whether the store accepts the password in a credential file of `host.n1`.
fn accepts(store: &SecretStore, file: &Path) -> bool {
    let credential = Credential::parse(fs::read(file).unwrap()).unwrap();
    let password = credential.url().server().unwrap().login().unwrap().password().expose();
    store.active("host.n1").is_some_and(|hash| bcrypt::verify(password, hash.as_str()).unwrap())
}

#[test]
fn store_holds_verifiers_but_no_secrets() {
    let (_dir, mut store) = store_with(&[], BCRYPT);
    for (name, method) in [("a.n1", BCRYPT), ("n1.c", Method::Rabbit)] {
        let minted = store.mint(&user(name), method, NOW).unwrap();
        let file = store.path().join(format!("{name}.json"));
        let login = minted.login().user();
        let secret = minted.login().password().expose();
        assert_eq!(mode(&file), 0o600);
        assert!(!fs::read_to_string(&file).unwrap().contains(secret));
        assert!((32..=72).contains(&secret.len()));
        assert!(secret.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        match store.active(name).unwrap() {
            StoredVerifier::Bcrypt(hash) => {
                assert!(bcrypt::verify(secret, hash).unwrap() && login == name);
            }
            other => {
                let stored = base64::prelude::BASE64_STANDARD.decode(other.as_str()).unwrap();
                let hash = sha2::Sha256::new().chain_update(&stored[..4]).chain_update(secret);
                assert_eq!(stored[4..], hash.finalize()[..]);
            }
        }
    }
    assert_eq!((mode(store.path()), mode(&store.path().join(".lock"))), (0o700, 0o600));
}

#[test]
fn mint_replaces_only_undelivered_secrets() {
    let (_dir, mut store) = store_with(&["a.n1"], BCRYPT);
    let first = store.mint(&user("b.n1"), BCRYPT, NOW).unwrap();
    let mut store = reopen(store);
    assert!(matches!(store.mint(&user("a.n1"), BCRYPT, NOW), Err(StoreError::AlreadyIssued(_))));
    assert_ne!(store.mint(&user("b.n1"), BCRYPT, NOW).unwrap(), first);
    let outdated = [BCRYPT, Method::Bcrypt { cost: 5 }, Method::Rabbit]
        .map(|method| store.outdated(method).count());
    assert_eq!(outdated, [0, 2, 2]);
}

#[test]
fn module_credentials_carry_the_id_of_their_store() {
    let endpoint = endpoint();
    let principal = Principal::Module { node: node("n1"), module: "mail".parse().unwrap() };
    let mesh_id = |document: &str| Credential::parse(document).unwrap().mesh().cloned().unwrap();
    let mint = |store: &mut SecretStore| {
        let minted = store.mint(&user("mail.n1"), BCRYPT, NOW)?;
        minted.document(&principal, &endpoint, &[]).map(|document| mesh_id(document.expose()))
    };
    let (dir, mut store) = store_with(&[], BCRYPT);
    let (_other_dir, mut other) = store_with(&[], BCRYPT);
    let id = mint(&mut store).unwrap();
    assert_ne!(mint(&mut other).unwrap(), id);

    store.mark_delivered(&user("mail.n1"), &[]).unwrap();
    let mut store = reopen(store);
    assert_eq!(store.corrupt_files(), []);
    let file = dir.path().join("mail.json");
    let target =
        RotationTarget { user: user("mail.n1"), principal: principal.clone(), file: file.clone() };
    let mut rotation = Rotation::stage(&mut store, vec![target], options(&endpoint), NOW).unwrap();
    rotation.commit(&mut store, NOW).unwrap();
    assert_eq!(mesh_id(&fs::read_to_string(file).unwrap()), id);

    fs::write(other.path().join(".mesh-id"), "{").unwrap();
    assert!(matches!(mint(&mut other), Err(StoreError::Corrupt(..))));
}

#[test]
fn invalid_bcrypt_costs_are_rejected() {
    let (_dir, mut store) = store_with(&[], BCRYPT);
    for cost in [0, 3, 32, u32::MAX] {
        let error = store.mint(&user("a.n1"), Method::Bcrypt { cost }, NOW).unwrap_err();
        assert!(matches!(error, StoreError::Crypto(CryptoError::InvalidCost(_))), "{error}");
    }
    assert_eq!(store.records().len(), 0);
    let rest = "EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi";
    let parses = |prefix| StoredVerifier::parse("bcrypt", &format!("{prefix}{rest}")).is_some();
    assert_eq!(
        ["$2b$04$", "$2b$01$", "$2b$32$", "$2x$04$"].map(parses),
        [true, false, false, false]
    );
}

#[test]
fn user_names_cannot_escape_the_directory() {
    for name in ["", ".", "..", "../x", "a/b", "a.b.c", ".lock", "a.", "A", "a\0", "é", "a_b"] {
        assert!(UserName::new(name).is_err(), "{name:?}");
    }
    store_with(&[&format!("{0}.{0}", "a".repeat(63))], BCRYPT);
}

#[test]
fn locked_store_names_its_holder_and_can_be_awaited() {
    let (_dir, store) = store_with(&[], BCRYPT);
    let path = store.path().to_owned();
    let holder = format!("process {} (test)", std::process::id());
    assert!(
        matches!(SecretStore::open(&path, "other"), Err(StoreError::Locked(_, actual_holder)) if actual_holder == holder)
    );
    let release = |actual_holder: &str| {
        assert_eq!(actual_holder, holder);
        drop(store);
    };
    SecretStore::open_with_timeout(&path, "other", Duration::from_secs(60), release).unwrap();
}

#[test]
fn insecure_missing_and_linked_directories_are_rejected() {
    let (dir, store) = store_with(&[], BCRYPT);
    let is_insecure = |path: &Path| {
        matches!(SecretStore::open(path, "test"), Err(StoreError::InsecureDirectory(..)))
    };
    assert!(matches!(
        SecretStore::open(dir.path().join("x"), "test"),
        Err(StoreError::NoDirectory(_))
    ));
    assert!(SecretStore::create(store.path(), "test").is_err());
    symlink(store.path(), dir.path().join("link")).unwrap();
    assert!(is_insecure(&dir.path().join("link")) && is_insecure(&store.path().join(".lock")));
    for mode in [0o750, 0o701, 0o777] {
        fs::set_permissions(store.path(), Permissions::from_mode(mode)).unwrap();
        assert!(is_insecure(store.path()), "{mode:o}");
    }
}

#[test]
fn corrupt_records_block_minting_but_not_forced_revocation() {
    let corrupt = ["cut.n1", "empty.n1", "linked.n1", "odd.n1", "open.n1", "other.n1"];
    let (dir, mut store) = store_with(&[&corrupt[..], &["good.n1"]].concat(), BCRYPT);
    store.force_revoke(&user("empty.n1"), NOW).unwrap();
    let root = store.path().to_owned();
    let target = dir.path().join("target");
    let file = |name: &str| root.join(format!("{name}.json"));
    let edit = |name: &str, from: &str, to: &str| {
        fs::write(file(name), fs::read_to_string(file(name)).unwrap().replace(from, to)).unwrap();
    };
    edit("cut.n1", "\n", "");
    edit("empty.n1", "\"revoked\"", "\"live\"");
    edit("odd.n1", "$2b$04$", "planted-s3cr3t");
    fs::copy(file("good.n1"), file("other.n1")).unwrap();
    fs::set_permissions(file("open.n1"), Permissions::from_mode(0o640)).unwrap();
    fs::rename(file("linked.n1"), &target).unwrap();
    symlink(&target, file("linked.n1")).unwrap();
    fs::write(root.join("notes.txt"), "planted-s3cr3t").unwrap();
    fs::write(root.join(".mesh"), "{").unwrap();
    // A temporary file of a running process is neither corrupt nor stale.
    let temporary = root.join(".cut.n1.json.abcdef.tmp");
    fs::File::create(&temporary)
        .unwrap()
        .set_modified(SystemTime::now() + Duration::from_secs(3600))
        .unwrap();
    let linked = fs::read(&target).unwrap();

    let mut store = reopen(store);
    assert_eq!((store.corrupt_files().len(), store.records().len()), (corrupt.len() + 2, 1));
    assert!(!format!("{store:?}").contains("planted") && temporary.exists());
    for name in corrupt {
        assert!(
            matches!(store.mint(&user(name), BCRYPT, NOW), Err(StoreError::Corrupt(..))),
            "{name}"
        );
        assert!(matches!(store.revoke(&user(name), None), Err(StoreError::Corrupt(..))), "{name}");
        store.force_revoke(&user(name), NOW).unwrap();
    }
    let mut store = reopen(store);
    for name in corrupt {
        assert_eq!((store.state(name), mode(&file(name))), (Some(State::Revoked), 0o600));
        assert!(matches!(store.restore(&user(name)), Err(StoreError::NoVerifier(_))));
    }
    assert_eq!(fs::read(&target).unwrap(), linked);
    assert!(store.revoke(&user("good.n1"), None).unwrap());
}

#[test]
fn revoked_secret_is_inactive_until_restored() {
    let (_dir, mut store) = store_with(&["mail.n1"], BCRYPT);
    let mail = user("mail.n1");
    let undelivered = user("db.n1");
    let verifier = store.active("mail.n1").cloned();
    assert!(matches!(store.revoke(&undelivered, None), Err(StoreError::UnknownUser(_))));
    store.mint(&undelivered, BCRYPT, NOW).unwrap();
    assert!(!store.restore(&mail).unwrap());
    assert!(store.revoke(&mail, None).unwrap() && store.revoke(&undelivered, None).unwrap());
    assert!(!store.revoke(&mail, None).unwrap());

    let mut store = reopen(store);
    assert_eq!(
        (store.active("mail.n1"), store.outdated(Method::Bcrypt { cost: 5 }).count()),
        (None, 0)
    );
    assert!(matches!(store.mint(&mail, BCRYPT, NOW), Err(StoreError::Revoked(_))));
    assert!(matches!(store.mark_delivered(&mail, &[]), Err(StoreError::Revoked(_))));
    assert!(matches!(store.restore(&undelivered), Err(StoreError::NoVerifier(_))));
    assert!(store.restore(&mail).unwrap());
    assert_eq!(store.active("mail.n1").cloned(), verifier);
}

#[test]
fn user_revoked_by_name_is_not_restored_with_the_node() {
    let names = ["mail.n1", "host.n1", "builder.n1"];
    let (_dir, mut store) = store_with(&names, BCRYPT);
    store.revoke(&user("mail.n1"), None).unwrap();
    for name in names {
        store.revoke(&user(name), Some(&node("n1"))).unwrap();
    }
    store.revoke(&user("builder.n1"), None).unwrap();
    let store = reopen(store);
    assert_eq!(
        names.map(|name| store.is_restorable_with(&user(name), &node("n1"))),
        [false, true, false]
    );
    assert!(!store.is_restorable_with(&user("host.n1"), &node("n2")));
}

#[test]
fn users_removed_from_the_mesh_file_stay_inactive_when_they_return() {
    let removed = ["builder.n2", "host.n2", "mail.n2", "person.ada"];
    let kept = ["mail.n1", "host.n1", "controller", "controller-edge"];
    let (_dir, mut store) = store_with(&[removed, kept].concat(), BCRYPT);
    assert_eq!(store.deactivate_absent(&mesh(MESH)).unwrap(), []);
    let smaller =
        MESH.replace(", { name = 'n2', builder = true }", "").replace("['n1', 'n2']", "['n1']");
    let smaller = mesh(&smaller.replace("{ name = 'ada', tools = [] }", ""));
    assert_eq!(store.deactivate_absent(&smaller).unwrap(), removed.map(user));

    let mut store = reopen(store);
    assert_eq!(store.deactivate_absent(&mesh(MESH)).unwrap(), []);
    assert_eq!(removed.map(|name| store.state(name)), [Some(State::Deactivated); 4]);
    assert_eq!(kept.map(|name| store.state(name)), [Some(State::Live); 4]);
    assert_eq!(store.compose_options(&mesh(MESH)).revoked, ["person.ada".to_owned()].into());
    assert!(!store.revoke(&user("builder.n2"), None).unwrap());
    assert!(store.restore(&user("mail.n2")).unwrap());
    store.mint(&user("host.n2"), BCRYPT, NOW).unwrap();
}

#[test]
fn builder_is_absent_unless_its_node_is_marked() {
    let (_dir, mut store) = store_with(&["builder.n1", "builder.n2"], BCRYPT);
    assert_eq!(store.deactivate_absent(&mesh(MESH)).unwrap(), [user("builder.n1")]);
}

#[test]
fn token_is_composed_until_it_is_revoked_or_removed() {
    let (_dir, mut store) = store_with(&["enrol.a", "enrol.b", "enrol.c"], BCRYPT);
    assert_eq!(store.deactivate_absent(&mesh(MESH)).unwrap(), []);
    store.revoke(&user("enrol.a"), None).unwrap();
    assert!(store.remove(&user("enrol.b")).unwrap() && !store.remove(&user("enrol.b")).unwrap());
    let tokens = reopen(store).compose_options(&mesh(MESH)).enrolments;
    assert_eq!(tokens, ["c".parse().unwrap()].into());
}

#[test]
fn realm_users_are_active_while_listed() {
    let names = ["gateway-local.g1", "gateway.g1", "person-local.ann", "stock-local.n1"];
    let (_dir, mut store) = store_with(&names, BCRYPT);
    let listed = "nodes = []\n[[realms]]\nname = 'shop'\ngateways = ['g1']\noperators = ['ann']
        [[realms.components]]\nmodule = 'stock'\nnodes = ['n1']";
    assert_eq!(store.deactivate_absent(&mesh(listed)).unwrap(), []);
    assert_eq!(store.deactivate_absent(&mesh("nodes = []")).unwrap(), names.map(user));
}

#[test]
fn module_named_like_a_realm_user_belongs_to_its_node() {
    let names = ["gateway-local.n1", "stock-local.n1", "host.n1"];
    let (_dir, mut store) = store_with(&names, BCRYPT);
    let nodes = |store: &SecretStore| names.map(|name| store.node(&user(name)).is_some());
    assert_eq!(nodes(&store), [false, false, true]);
    let file = "nodes = [{ name = 'n1' }]
        assignments = [{ module = 'gateway-local', manifest = 'm.toml', nodes = ['n1'] }]
        [[realms]]\nname = 'shop'\ngateways = ['g1']
        [[realms.components]]\nmodule = 'stock'\nnodes = ['n1']";
    assert_eq!(store.deactivate_absent(&mesh(file)).unwrap(), []);
    assert_eq!(nodes(&reopen(store)), [true, false, true]);
}

#[test]
fn rabbitmq_store_uses_amqp_user_names() {
    let names = ["n1.mail", "n2.mail", "substrate", "host.n2", "person.ada"];
    let (_dir, mut store) = store_with(&names, Method::Rabbit);
    let smaller = mesh(&MESH.replace("['n1', 'n2']", "['n1']"));
    assert_eq!(store.deactivate_absent(&smaller).unwrap(), [user("n2.mail")]);
    assert_eq!(reopen(store).node(&user("n1.mail")), Some(node("n1")));
}

#[test]
fn rotation_resumes_after_a_crash_at_each_step() {
    let (dir, mut store) = store_with(&[], BCRYPT);
    let file = dir.path().join("host.json");
    let next = dir.path().join("host.json.next");
    let endpoint = endpoint();
    let complete = |store: &mut SecretStore, now| {
        let mut rotation = stage(store, options(&endpoint));
        rotation.commit(store, now).unwrap();
        rotation.finish(store).unwrap();
    };
    complete(&mut store, NOW);
    for crash_after in ["stage", "commit", "install"] {
        let old = fs::read(&file).unwrap();
        let mut rotation = stage(&mut store, options(&endpoint));
        let staged = fs::read(&next).unwrap();
        assert!(accepts(&store, &file) && staged != old);
        if crash_after != "stage" {
            rotation.commit(&mut store, NOW).unwrap();
        }
        if crash_after == "commit" {
            fs::rename(&file, &next).unwrap();
            write_private(&file, &Secret::new(String::from_utf8(old).unwrap()), Overwrite::Never)
                .unwrap();
        }
        store = reopen(store);
        assert!(
            accepts(&store, if crash_after == "commit" { &next } else { &file }),
            "{crash_after}"
        );
        // The newest secret wins even if the wall clock has gone back.
        complete(&mut store, Timestamp::UNIX_EPOCH);
        assert_eq!(fs::read(&file).unwrap(), staged, "{crash_after}");
        assert!(accepts(&store, &file) && !next.exists(), "{crash_after}");
    }
}

#[test]
fn repeated_revocation_discards_a_staged_secret() {
    let (dir, mut store) = store_with(&["host.n1"], BCRYPT);
    let endpoint = endpoint();
    let mut revoke_and_stage = || {
        store.revoke(&user("host.n1"), None).unwrap();
        stage(&mut store, options(&endpoint));
        fs::read(dir.path().join("host.json.next")).unwrap()
    };
    assert_ne!(revoke_and_stage(), revoke_and_stage());
}

#[test]
fn rotation_with_different_options_does_not_resume() {
    let (dir, mut store) = store_with(&["host.n1"], BCRYPT);
    let endpoint = endpoint();
    let recipients = [Identity::generate().recipient()];
    let moved = Endpoint { url: "tls://other.example".parse().unwrap(), ..endpoint.clone() };
    let same = options(&endpoint);
    let mut staged = |options| {
        stage(&mut store, options);
        fs::read(dir.path().join("host.json.next")).unwrap()
    };
    for other in [
        options(&moved),
        RotationOptions { recipients: &recipients, ..same },
        RotationOptions { method: Method::Bcrypt { cost: 5 }, ..same },
    ] {
        let first = staged(same);
        assert_eq!(staged(same), first);
        assert_ne!(staged(other), first);
    }
}

#[test]
fn write_private_overwrites_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ada.json");
    let write = |text: &str, overwrite| write_private(&path, &Secret::new(text), overwrite);
    check_writable(&path, Overwrite::Never).unwrap();
    assert!(write("one", Overwrite::Never).unwrap() && !write("one", Overwrite::Never).unwrap());
    assert!(matches!(check_writable(&path, Overwrite::Never), Err(StoreError::FileExists(_))));
    assert!(matches!(write("two", Overwrite::Never), Err(StoreError::FileExists(_))));
    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    assert!(matches!(write("one", Overwrite::Never), Err(StoreError::FileExists(_))));
    assert!(write("one", Overwrite::Replace).unwrap());
    assert_eq!((mode(&path), fs::read_dir(dir.path()).unwrap().count()), (0o600, 1));
}

#[test]
fn write_private_rejects_links_and_directories() {
    let dir = tempfile::tempdir().unwrap();
    let [target, link, missing, dangling] =
        ["target", "link", "missing", "dangling"].map(|name| dir.path().join(name));
    fs::write(&target, "mine").unwrap();
    symlink(&target, &link).unwrap();
    symlink(&missing, &dangling).unwrap();
    for path in [&link, &dangling, dir.path(), Path::new("/")] {
        let error = write_private(path, &Secret::new("x"), Overwrite::Replace).unwrap_err();
        assert!(matches!(error, StoreError::NotAFile(_)), "{error}");
    }
    assert!(fs::read_to_string(&target).unwrap() == "mine" && !missing.exists());
    assert!(matches!(
        check_writable(&missing.join("a"), Overwrite::Never),
        Err(StoreError::Io(..))
    ));
}

#[test]
fn only_recipients_can_decrypt() {
    let keys = [Identity::generate(), Identity::generate()];
    let document = Secret::new("planted");
    let encrypted = encrypt(&document, &keys.clone().map(|key| key.recipient())).unwrap();
    assert!(encrypted.is_ascii() && !encrypted.contains("planted"));
    for key in &keys {
        assert_eq!(decrypt(format!("\n{encrypted}").as_bytes(), key).unwrap(), document);
    }
    assert_eq!(decrypt(encrypted.as_bytes(), &Identity::generate()), Err(CryptoError::WrongKey));
    for corrupt in ["", "hello", &encrypted[..encrypted.len() / 2], &encrypted.replace('A', "B")] {
        assert!(decrypt(corrupt.as_bytes(), &keys[0]).is_err());
    }
    assert!(encrypt(&document, &[]).is_err());
    let large = encrypt(&Secret::new("x".repeat(MAX_DOCUMENT_BYTES + 1)), &[keys[0].recipient()]);
    assert_eq!(decrypt(large.unwrap().as_bytes(), &keys[0]), Err(CryptoError::InvalidPlaintext));
}

#[test]
fn keys_use_the_age_text_format() {
    let key = Identity::generate();
    let file = key.to_file();
    let public = key.recipient().to_string();
    let secret = file.expose().lines().last().unwrap();
    let parsed = Identity::parse(&format!("# created: today\r\n\r\n{secret}\r\n")).unwrap();
    assert_eq!(Ok(parsed.recipient()), public.parse());
    for text in ["", "# comment", &public, &format!("{secret}\n{secret}"), &format!("{secret}x")] {
        assert_eq!(Identity::parse(text).unwrap_err(), CryptoError::InvalidIdentity);
    }
    assert_eq!(secret.to_lowercase().parse::<Recipient>(), Err(CryptoError::SecretKeyAsRecipient));
    for text in ["", "age1", "ssh-ed25519 AAAA", &public[..30], &format!("{public}q")] {
        assert_eq!(text.parse::<Recipient>(), Err(CryptoError::InvalidRecipient), "{text}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn debug_and_error_output_never_contain_a_secret(planted in "[A-Za-z0-9]{24}", noise in "[ -~]{0,40}") {
        let (dir, mut store) = store_with(&[], BCRYPT);
        let key = Identity::generate();
        let endpoint = endpoint();
        let text = format!("{noise}{planted}");
        let mut secrets = vec![planted, key.to_file().expose().lines().last().unwrap().to_owned()];
        let mut output = format!("{key:?} {:?}", key.to_file());
        for (name, method) in [("a.n1", BCRYPT), ("c.n1", Method::Rabbit)] {
            let minted = store.mint(&user(name), method, NOW).unwrap();
            secrets.push(minted.login().password().expose().to_owned());
            let document = minted.document(&Principal::Host { node: node("n1") }, &endpoint, &[]);
            output += &format!("{minted:?} {document:?}");
        }
        output += &format!("{:?}", stage(&mut store, options(&endpoint)));
        let decrypted = decrypt(text.as_bytes(), &key);
        for error in [text.parse::<Recipient>().err(), Identity::parse(&text).err(), decrypted.err()] {
            output += &format!("{error:?} {}", error.clone().unwrap());
        }
        let record = dir.path().join("store/d.n1.json");
        write_private(&record, &Secret::new(format!("{text}\n")), Overwrite::Never).unwrap();
        output += &format!("{:?}", reopen(store));
        prop_assert!(secrets.iter().all(|secret| !output.contains(secret)));
    }
}

#[test]
#[expect(deprecated, reason = "stored secrets use X25519 keys")]
fn low_order_recipient_is_rejected() {
    for text in [
        "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z",
        "age1ur4h5lpmgxu2u9jku0a0r87ydtdqnr0tnsetrlvxvgz3vh6fhzqqxqejhu",
    ] {
        assert!(text.parse::<age::x25519::Recipient>().is_ok());
        let encrypted = text.parse().and_then(|key| encrypt(&Secret::new("secret"), &[key]));
        assert_eq!(encrypted, Err(CryptoError::InvalidRecipient));
    }
}

#[test]
fn later_secret_wins_and_for_the_same_secret_less_access_does() {
    let dir = TempDir::new().unwrap();
    let mut store = SecretStore::create(dir.path().join("store"), "test").unwrap();
    let (mail, n1) = (user("mail.n1"), node("n1"));
    let mut history = Vec::new();
    let mut keep = |store: &SecretStore| history.push(store.record("mail.n1").unwrap().clone());
    for (method, time) in
        [(BCRYPT, NOW), (Method::Rabbit, NOW.saturating_add(Duration::from_secs(1)))]
    {
        store.remove(&mail).unwrap();
        let minted = store.mint(&mail, method, time).unwrap();
        let verifier = store.active("mail.n1").unwrap();
        assert!(verifier.accepts(minted.login().password().expose()) && !verifier.accepts("other"));
        store.mark_delivered(&mail, &[]).unwrap();
        keep(&store);
        for node in [Some(&n1), None] {
            store.revoke(&mail, node).unwrap();
            keep(&store);
        }
    }
    for (i, first) in history.iter().enumerate() {
        for (j, second) in history.iter().enumerate() {
            assert_eq!(first.supersedes(second), i > j, "{i} {j}");
        }
    }
}
