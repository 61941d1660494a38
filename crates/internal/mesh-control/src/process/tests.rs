use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use mesh_core::credential::Secret;
use mesh_manifest::{Artefact, Run};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::builder::{BuildCommand as _, BuildLog};
use crate::host::{Process, ProcessState, Runtime as _};
use crate::messages::BuildRequest;

const SCRIPT: &str = "#!/bin/sh\ntrap 'echo stop >> $MESH_STATE/log; exit' TERM
    sleep 3600 & echo start >> $MESH_STATE/log; wait";

fn process(dir: &Path, url: &str, content: &str) -> Process {
    let artefact = Artefact::new(url, hex::encode(Sha256::digest(content))).ok();
    let run = Run { command: vec![Artefact::PLACEHOLDER.into()], artefact, ..Run::default() };
    Process {
        name: "mail".parse().unwrap(),
        version: "1".into(),
        run,
        secrets: [("KEY".to_owned(), Secret::new("s3cr3t"))].into(),
        manifest: dir.into(),
        ready_file: dir.join("ready"),
        credential: dir.into(),
        provisions: dir.into(),
        state: dir.into(),
    }
}

async fn until(condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn wrong_digest_keeps_old_process_and_installed_artefact_needs_no_network() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://ann:secret@{}/mail?key=secret", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for status in [200, 200, 404] {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            let response = format!("HTTP/1.0 {status} \r\n\r\n{SCRIPT}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let log = || fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    let runtime = ProcessRuntime::new(dir.path().join("artefacts"));
    runtime.start(&process(dir.path(), &url, SCRIPT)).await.unwrap();
    until(async || log() == "start\n").await;

    for cause in ["wrong digest", "404", "cannot install http://"] {
        let error = runtime.start(&process(dir.path(), &url, "v2")).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
    }
    assert_eq!(runtime.state(&runtime.list()[0]).await, Some(ProcessState::Starting));
    assert_eq!(fs::read_dir(dir.path().join("artefacts")).unwrap().count(), 1);

    runtime.start(&process(dir.path(), &url, SCRIPT)).await.unwrap();
    until(async || log() == "start\nstop\nstart\n").await;
}

#[tokio::test]
async fn corrupt_artefact_is_replaced_and_unused_one_is_removed_after_boot() {
    let dir = tempfile::tempdir().unwrap();
    let script = "#!/bin/sh\nexit 3";
    let source = dir.path().join("source");
    let unused = dir.path().join("unused");
    fs::write(&source, script).unwrap();
    File::create(&unused).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let process = process(dir.path(), &format!("file://{}", source.display()), script);
    let installed = dir.path().join(process.run.artefact.as_ref().unwrap().sha256());
    let mut runtime = ProcessRuntime::new(dir.path());
    for is_booting in [true, false] {
        fs::write(&installed, "corrupt").unwrap();
        runtime.start(&process).await.unwrap();
        let exit = Some(ProcessState::Exited("the process ended with exit code 3".to_owned()));
        until(async || runtime.state(&process.name).await == exit).await;
        assert_eq!(unused.exists(), is_booting);
        fs::remove_file(&installed).unwrap();
        runtime.boot_ends = Instant::now();
    }
}

#[tokio::test]
async fn each_process_signals_anew_and_has_output_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = ProcessRuntime::new(dir.path());
    let mut process = process(dir.path(), "", "");
    let name = process.name.clone();
    let mut run = async |script: &str| {
        process.run.command = ["sh", "-c", script].map(String::from).into();
        runtime.start(&process).await.unwrap();
    };
    run("echo first; touch $MESH_READY_FILE; sleep 3600").await;
    until(async || runtime.state(&name).await == Some(ProcessState::Ready)).await;

    // Cargo sets this variable for the test, which stands for the host.
    run(r#"printf '%s %s\n' "$KEY" "${CARGO_PKG_NAME-unset}" >&2; sleep 3600"#).await;
    until(async || !runtime.output(&name).latest.is_empty()).await;
    assert_eq!(runtime.state(&name).await, Some(ProcessState::Starting));
    let output = runtime.output(&name);
    assert_eq!(output.latest, "[redacted] unset\n");
    assert!(output.earlier.contains("\nfirst\n"), "{output:?}");
}

#[tokio::test]
async fn module_has_only_the_documented_variables() {
    // These are the lists in `docs/reference/hosts.md`.
    const SET: &str = "MESH_CREDENTIAL MESH_PROVISIONS MESH_STATE MESH_READY_FILE MESH_MANIFEST \
        PYTHONUNBUFFERED";
    const INHERITED: &str =
        "PATH HOME USER LOGNAME LANG TZ TMPDIR SSL_CERT_FILE SSL_CERT_DIR MESH_BIN";
    let dir = tempfile::tempdir().unwrap();
    let runtime = ProcessRuntime::new(dir.path());
    let mut process = process(dir.path(), "", "");
    // A shell would add variables of its own.
    process.run.command = vec!["env".into()];
    runtime.start(&process).await.unwrap();
    let name = &process.name;
    until(async || matches!(runtime.state(name).await, Some(ProcessState::Exited(_)))).await;

    // The test stands for the host, and Cargo gives it many other variables.
    let mut expected: BTreeSet<_> = std::env::vars().map(|(name, _)| name).collect();
    expected.retain(|name| name.starts_with("LC_") || INHERITED.split(' ').any(|it| it == name));
    expected.extend(SET.split(' ').map(String::from));
    expected.extend(process.secrets.keys().cloned());
    let output = runtime.output(name).latest;
    let names = output.lines().filter_map(|line| Some(line.split_once('=')?.0.to_owned()));
    assert_eq!(names.collect::<BTreeSet<_>>(), expected);
}

#[tokio::test]
async fn build_program_must_succeed_and_name_its_artefact_last() {
    let digest = format!("seq 99999; echo '{}  /a b'; echo warning >&2", "0".repeat(64));
    for (end, expected) in [("true", "///a%20b"), ("exit 2", "code 2"), ("echo x", "last line")] {
        let id = String::new();
        let reason = String::new();
        let revision = format!("{digest}; {end}");
        let request = BuildRequest { id, source: "-c".into(), revision, reason, check: None };
        let result = BuildProgram::new("sh").run(&request, &mut BuildLog::default()).await;
        assert!(format!("{result:?}").contains(expected), "{result:?}");
    }
}
