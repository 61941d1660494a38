//! The diagnostics of `TestMesh` for failed assertions and invalid files.

use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::port::Clock as _;
use mesh_core::tool::ToolFailure;
use mesh_sdk::{HandlerError, RequestError};
use mesh_testkit::mesh::{CutoverStep, SetupError, Source, TestMesh};

use super::support::{run, single_node_mesh};

/// Returns the panic message of an assertion that must fail.
fn panic_message(assertion: impl FnOnce() + std::panic::UnwindSafe) -> String {
    let panic = std::panic::catch_unwind(assertion).expect_err("assertion should fail");
    match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(other) => (*other.downcast_ref::<&str>().unwrap()).to_owned(),
    }
}

/// Replaces event IDs with `<id>`.
fn mask_ids(text: &str) -> String {
    let lines = text.lines().map(|line| {
        let words = line.split(' ').map(|word| if word.len() == 36 { "<id>" } else { word });
        words.collect::<Vec<_>>().join(" ")
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn failed_assertion_prints_event_trace() {
    let history = run(async {
        let mesh = single_node_mesh(&[
            ("shop", "emits = ['sold', 'left']"),
            (
                "mail",
                "consumes = ['shop.*']\ntools = [{ name = 'count', description = 'Counts.' }]",
            ),
            ("audit", "consumes = ['shop.sold']"),
        ])
        .await;
        let reject = |_| async { Err::<(), _>(HandlerError::reject("no address")) };
        mesh.broker("mail").subscribe("shop.sold", reject).await.unwrap();
        mesh.broker("shop").publish("sold", &()).await.unwrap();
        mesh.settle().await
    });
    let sold = history.single_event("shop.sold");
    sold.assert_dead_lettered("mail", DeadLetterReason::Rejected);
    sold.assert_dead_lettered("mail on n1", DeadLetterReason::Rejected);
    let failure_of = |check: &dyn Fn()| panic_message(std::panic::AssertUnwindSafe(check));
    assert_eq!(
        mask_ids(&failure_of(&|| sold.assert_handled_by(&["audit", "mail"]))),
        "handled by: none; expected: audit, mail\nshop.sold <id>\n   \
         0.000 s  shop on n1  published, EVENTS 1\n   \
         0.000 s  mail on n1  delivered\n   \
         0.000 s  mail on n1  rejected: no address\n   \
         0.000 s  mail on n1  dead letter, rejected: no address\n  \
         audit on n1 consumes it and is not running in this test"
    );
    let wrong_reason =
        failure_of(&|| sold.assert_dead_lettered("mail", DeadLetterReason::MaxDeliver));
    assert!(wrong_reason.contains("at mail: rejected; expected: max-deliver"), "{wrong_reason}");
    let no_letter = failure_of(&|| sold.assert_dead_lettered("audit", DeadLetterReason::Rejected));
    assert!(no_letter.contains("at audit: none; expected: rejected"), "{no_letter}");
    assert!(failure_of(&|| sold.assert_not_delivered()).contains("delivered to: mail on n1"));
    assert!(failure_of(&|| history.assert_no_failures()).contains("unexpected failure"));
    assert!(
        failure_of(&|| drop(history.single_event("shop.left")))
            .contains("shop.left was published 0 times")
    );
    assert!(
        failure_of(&|| history.assert_denied("shop.sold")).contains("shop.sold was never denied")
    );
    assert!(failure_of(&|| history.assert_calls_succeeded("mail.count")).contains("0 of 0 calls"));
}

#[test]
fn history_records_successful_failed_and_denied_calls() {
    run(async {
        let mesh = single_node_mesh(&[
            ("shop", "calls = ['mail.count', 'mail.send']"),
            (
                "mail",
                "tools = [{ name = 'count', description = 'Counts messages.' },
                          { name = 'send', description = 'Sends a message.' },
                          { name = 'hide', description = 'Has no callers.' }]",
            ),
        ])
        .await;
        let shop = mesh.broker("shop");
        let mail = mesh.broker("mail");
        mail.handle("count", |_| async { Ok::<u32, ToolFailure>(1) }).await.unwrap();
        mail.handle("send", |_| async { Err::<(), _>(ToolFailure::new("NO", "cannot send")) })
            .await
            .unwrap();
        let count: u32 = mesh.run_until(shop.request(("mail", "count"), &())).await.unwrap();
        assert_eq!(count, 1);
        let failed: Result<(), _> = mesh.run_until(shop.request(("mail", "send"), &())).await;
        assert!(matches!(failed, Err(RequestError::Tool(_))), "{failed:?}");
        let denied: Result<(), _> = mesh.run_until(shop.request(("mail", "hide"), &())).await;
        assert!(matches!(denied, Err(RequestError::Denied(_))), "{denied:?}");
        let history = mesh.settle().await;
        history.assert_calls_succeeded("mail.count");
        history.assert_denied("mail.hide");
        let codes: Vec<_> =
            history.replies("mail.send").into_iter().map(|f| f.unwrap().code.clone()).collect();
        assert_eq!(codes, ["NO"]);
        assert_eq!(history.failures().count(), 1);
    });
}

#[test]
fn call_without_reply_times_out_in_virtual_time() {
    run(async {
        let tool = "tools = [{ name = 'count', description = 'Counts messages.' }]";
        let mesh = single_node_mesh(&[("shop", "calls = ['mail.count']"), ("mail", tool)]).await;
        let mesh = mesh.with_io_timeout(Duration::ZERO);
        let hang = |_| std::future::pending::<Result<u32, ToolFailure>>();
        mesh.broker("mail").handle("count", hang).await.unwrap();
        let before = mesh.clock().monotonic();
        let result: Result<u32, _> =
            mesh.run_until(mesh.broker("shop").request(("mail", "count"), &())).await;
        assert!(matches!(result, Err(RequestError::TimedOut(_))), "{result:?}");
        assert_eq!(mesh.clock().monotonic() - before, Duration::from_secs(30));
    });
}

#[test]
fn settle_reports_hung_handler() {
    let failure_with = |io_timeout: Duration| {
        panic_message(|| {
            run(async {
                let mesh = single_node_mesh(&[
                    ("shop", "emits = ['sold']"),
                    ("mail", "consumes = ['shop.*']\ndelivery.handler_timeout = '12h'"),
                ])
                .await;
                let mesh = mesh.with_io_timeout(io_timeout);
                let hang = |_| std::future::pending::<Result<(), HandlerError>>();
                mesh.broker("mail").subscribe("shop.sold", hang).await.unwrap();
                mesh.broker("shop").publish("sold", &()).await.unwrap();
                mesh.settle().await;
            });
        })
    };
    let message = failure_with(Duration::from_millis(20));
    assert!(
        message.starts_with("a handler of mail on n1 has not returned after 20ms"),
        "{message}"
    );
    let message = failure_with(Duration::ZERO);
    assert!(message.contains("mail on n1 has 1 pending events\n"), "{message}");
    assert!(message.contains("mail on n1  delivered"), "{message}");
}

#[test]
fn invalid_file_error_includes_location() {
    let mesh = "nodes = [{ name = 'n1' }]\n\
        assignments = [{ module = 'shop', manifest = 'shop.toml', nodes = ['n1'] }]";
    let create = |mesh: &str, shop: &str| {
        let mesh = mesh.to_owned();
        let shop = shop.to_owned();
        run(async move {
            let shop = Source { file: "shop.toml", text: &shop };
            TestMesh::from_sources(Source { file: "mesh.toml", text: &mesh }, &[shop]).await
        })
    };
    assert!(create(mesh, "name = 'shop'\nversion = '1'").is_ok());
    let manifest =
        create(mesh, "name = 'shop'\nversion = '1'\nemits = ['Not allowed']").unwrap_err();
    assert!(matches!(manifest, SetupError::Manifests(_)), "{manifest}");
    assert!(manifest.to_string().starts_with("shop.toml:3:10: error: emits[0]: "), "{manifest}");
    let file = create("nodes = [{ name = 'n 1' }]", "").unwrap_err();
    assert!(file.to_string().starts_with("mesh.toml:1:"), "{file}");
}

#[test]
fn from_file_loads_relative_manifests() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("mesh.toml");
    let absent = run(TestMesh::from_file(&path)).unwrap_err();
    assert!(matches!(&absent, SetupError::Read { file, .. } if file.ends_with("mesh.toml")));
    let mesh = "nodes = [{ name = 'n1' }]\n\
        assignments = [{ module = 'shop', manifest = 'modules/shop.toml', nodes = ['n1'] }]";
    std::fs::write(&path, mesh).unwrap();
    let missing_manifest = run(TestMesh::from_file(&path)).unwrap_err().to_string();
    assert!(
        missing_manifest.contains("mesh.toml:2:") && missing_manifest.contains("modules/shop.toml"),
        "{missing_manifest}"
    );
    std::fs::create_dir(directory.path().join("modules")).unwrap();
    let shop = "name = 'shop'\nversion = '1'\nemits = ['sold']";
    std::fs::write(directory.path().join("modules/shop.toml"), shop).unwrap();
    run(async {
        let mesh = TestMesh::from_file(&path).await.unwrap();
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        mesh.settle().await.event(&sold.id).assert_not_delivered();
    });
}

#[test]
fn runs_differ_only_in_their_event_ids() {
    let run_once = || {
        run(async {
            let mesh = single_node_mesh(&[
                ("shop", "emits = ['sold']"),
                ("mail", "emits = ['sent']\nconsumes = ['shop.*']"),
                ("audit", "consumes = ['#']"),
            ])
            .await;
            let mail = mesh.broker("mail");
            let audit = mesh.broker("audit");
            let publisher = mail.clone();
            let write = move |event: mesh_sdk::ReceivedEvent| {
                let mail = publisher.clone();
                async move {
                    if event.attempt < 3 {
                        return Err(HandlerError::retry_after("wait", Duration::from_secs(7)));
                    }
                    mail.publish("sent", &()).await?;
                    Ok(())
                }
            };
            mail.subscribe("shop.sold", write).await.unwrap();
            audit.subscribe("*.>", |_| async { Ok(()) }).await.unwrap();
            for _ in 0..20 {
                mesh.broker("shop").publish("sold", &()).await.unwrap();
            }
            let history = mesh.settle().await;
            let ids = Vec::from_iter(history.events(">").iter().map(|it| it.id().to_owned()));
            (ids.iter().fold(history.to_string(), |text, id| text.replace(id, "ID")), ids)
        })
    };
    let (first, first_ids) = run_once();
    let (second, second_ids) = run_once();
    assert_eq!(first, second);
    assert!(first_ids.iter().all(|id| !second_ids.contains(id)));
    assert_eq!(first.matches("  acked").count(), 60, "{first}");
}

#[tokio::test]
async fn misspelt_names_panic() {
    let mesh = single_node_mesh(&[("shop", "emits = ['sold']"), ("log", "consumes = ['#']")]).await;
    mesh.broker("shop").publish("sold", &()).await.unwrap();
    let history = mesh.settle().await;
    let failure_of = |check: &dyn Fn()| panic_message(std::panic::AssertUnwindSafe(check));
    assert_eq!(
        failure_of(&|| _ = history.events("shop.slod")),
        "unknown event shop.slod; expected one of: shop.sold"
    );
    assert!(failure_of(&|| _ = history.events("shpo.sold")).starts_with("unknown event"));
    assert!(failure_of(&|| _ = history.replies("shop.count")).starts_with("unknown tool"));
    let sold = history.single_event("shop.sold");
    assert!(failure_of(&|| _ = sold.deliveries("lgo")).starts_with("unknown module"));
}

#[tokio::test]
async fn rehearsal_fails_if_a_module_is_not_started() {
    let mesh = single_node_mesh(&[("shop", "emits = ['sold']")]).await;
    let mesh = mesh.with_cutover().await.unwrap();
    mesh.cutover(CutoverStep::Arm).await.unwrap();
    let error = mesh.cutover(CutoverStep::Switch).await.unwrap_err();
    assert!(error.to_string().contains("shop"), "{error}");
}
