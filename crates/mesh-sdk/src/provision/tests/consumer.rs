use std::fs;
use std::path::Path;
use std::process::Command;

use mesh_core::credential::Secret;
use mesh_core::provision::{Handover, MAX_HANDOVER_BYTES};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::*;
use crate::provision::consumer::PROVISIONS_ENV_VAR;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Account {
    user: String,
    password: Secret,
    limit: u32,
}

fn handover(provision_key: &ProvisionKey, credential: &Value) -> Handover {
    let text = json!({ "credential": credential }).to_string();
    let fields: Vec<&String> = credential.as_object().unwrap().keys().collect();
    Handover::new(
        provision_key.clone(),
        GrantedCredential::decode(text.as_bytes(), &fields).unwrap(),
    )
}

/// Writes the `account` credential of `mail`, as its host would.
fn write_credential(dir: &Path, credential: &Value) {
    let document = handover(&key("account", "mail"), credential).encode();
    fs::write(dir.join("account.json"), document.as_bytes()).unwrap();
}

fn valid_credential() -> Value {
    json!({ "user": "u", "password": SECRET, "limit": 5 })
}

/// Returns the provisions of `mail` in `dir`.
async fn provisions(dir: &Path) -> Provisions {
    Provisions::from_dir(&Fixture::new().await.broker("mail"), dir).unwrap()
}

#[tokio::test]
async fn read_returns_current_credential() {
    let dir = tempfile::tempdir().unwrap();
    let mail = provisions(dir.path()).await;
    let error = mail.read::<Account, _>("account").unwrap_err();
    assert!(matches!(error, ReadProvisionError::NotGranted { .. }), "{error:?}");
    for limit in [5, 6] {
        let granted = json!({ "user": "u", "password": SECRET, "limit": limit });
        write_credential(dir.path(), &granted);
        let account: Account = mail.read("account").unwrap();
        assert_eq!((&*account.user, account.password.expose()), ("u", SECRET));
        assert_eq!(account.limit, limit);
        assert!(!format!("{account:?} {mail:?}").contains(SECRET));
    }
    let exact = br#"{"provision":"account","consumer":{"node":"n1","module":"mail"},"more":1,
        "credential":{"limit":1.50e3}}"#;
    fs::write(dir.path().join("account.json"), exact).unwrap();
    let fields: BTreeMap<String, Box<RawValue>> = mail.read("account").unwrap();
    assert_eq!(fields["limit"].get(), "1.50e3");
}

#[tokio::test]
async fn read_rejects_undeclared_foreign_and_invalid_files() {
    let dir = tempfile::tempdir().unwrap();
    let mail = provisions(dir.path()).await;
    let read_error = |provision: &str| mail.read::<Value, _>(provision).unwrap_err();
    assert!(matches!(read_error("vault"), ReadProvisionError::NotRequired { .. }));
    assert!(matches!(read_error("../account"), ReadProvisionError::Name(_)));
    let path = dir.path().join("account.json");
    for other_key in [key("account", "audit"), key("box", "mail")] {
        let text = handover(&other_key, &valid_credential()).encode();
        fs::write(&path, text.as_bytes()).unwrap();
        let error = read_error("account");
        assert!(
            matches!(&error, ReadProvisionError::KeyMismatch { key, .. } if *key == other_key),
            "{error}"
        );
        assert!(!format!("{error} {error:?}").contains(SECRET));
    }
    fs::write(&path, format!(r#"{{"credential": "{SECRET}", "credential": 1}}"#)).unwrap();
    let error = read_error("account");
    assert!(matches!(error, ReadProvisionError::Malformed { .. }), "{error}");
    assert!(!format!("{error} {error:?}").contains(SECRET));
    fs::write(&path, vec![b' '; MAX_HANDOVER_BYTES + 1]).unwrap();
    assert!(matches!(read_error("account"), ReadProvisionError::TooLarge { .. }));
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    assert!(matches!(read_error("account"), ReadProvisionError::Io { .. }));
}

#[tokio::test]
async fn decode_error_names_field_without_value() {
    let dir = tempfile::tempdir().unwrap();
    let mail = provisions(dir.path()).await;
    for (credential, message) in [
        (json!({ "user": "u", "password": SECRET }), "missing field `limit`"),
        (
            json!({ "user": "u", "password": SECRET, "limit": SECRET }),
            "invalid type for field `limit`",
        ),
        (
            json!({ "user": "u", "password": SECRET, "limit": 5, "url": SECRET }),
            "unknown field `url`",
        ),
    ] {
        write_credential(dir.path(), &credential);
        let error = mail.read::<Account, _>("account").unwrap_err();
        assert_eq!(error.to_string(), format!("cannot decode credential account: {message}"));
        assert!(!format!("{error:?}").contains(SECRET));
    }
    write_credential(dir.path(), &valid_credential());
    let error = mail.read::<u32, _>("account").unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot decode credential account: the credential does not match the requested type"
    );
    #[derive(Deserialize)]
    struct Wrapped(Option<BTreeMap<String, Value>>);
    let Wrapped(fields) = mail.read("account").unwrap();
    assert_eq!(json!(fields.unwrap()), valid_credential());
}

#[tokio::test]
async fn from_env_reads_directory_from_variable() {
    const TEST: &str = "provision::tests::consumer::from_env_reads_directory_from_variable";
    let fixture = Fixture::new().await;
    let controller =
        Broker::builder(fixture.mesh.controller().clone()).build_scoped::<RequestOnly>().unwrap();
    if std::env::var_os(PROVISIONS_ENV_VAR).is_some_and(|dir| !dir.is_empty()) {
        let mail = Provisions::from_env(&fixture.broker("mail")).unwrap();
        assert_eq!(mail.read::<Account, _>("account").unwrap().limit, 5);
        let error = Provisions::from_env(&controller).unwrap_err();
        assert!(matches!(error, OpenProvisionsError::NotAModule { .. }), "{error}");
        return;
    }
    assert_eq!(
        Provisions::from_env(&fixture.broker("mail")).unwrap_err(),
        OpenProvisionsError::EnvNotSet
    );
    let dir = tempfile::tempdir().unwrap();
    write_credential(dir.path(), &valid_credential());
    let run = |value: &Path| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", TEST]).env(PROVISIONS_ENV_VAR, value).output().unwrap()
    };
    let output = run(dir.path());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"));
}

#[cfg(unix)]
#[tokio::test]
async fn read_rejects_fifo_without_blocking() {
    let dir = tempfile::tempdir().unwrap();
    let mail = provisions(dir.path()).await;
    let status = Command::new("mkfifo").arg(dir.path().join("account.json")).status().unwrap();
    assert!(status.success());
    let reader = tokio::task::spawn_blocking(move || mail.read::<Value, _>("account").unwrap_err());
    let error = match tokio::time::timeout(Duration::from_secs(30), reader).await {
        Ok(error) => error.unwrap(),
        // Unwinding would hang, because the runtime waits for the blocked reader.
        Err(_) => std::process::abort(),
    };
    assert!(matches!(error, ReadProvisionError::Io { .. }), "{error}");
}
