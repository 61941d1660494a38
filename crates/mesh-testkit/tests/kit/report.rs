//! What the test mesh says when a test is wrong, or a file is.

use std::time::Duration;

use mesh_core::dead_letter::DeadReason;
use mesh_core::port::Clock as _;
use mesh_core::tool::ToolFailure;
use mesh_sdk::{HandlerError, RequestError};
use mesh_testkit::mesh::{RaiseError, Source, TestMesh};

use super::support::{run, small};

/// What an assertion says when it fails.
fn said(assertion: impl FnOnce() + std::panic::UnwindSafe) -> String {
    let caught = std::panic::catch_unwind(assertion).expect_err("it does not fail");
    match caught.downcast::<String>() {
        Ok(text) => *text,
        Err(other) => (*other.downcast_ref::<&str>().unwrap()).to_owned(),
    }
}

/// Without the ids, which are long.
fn short(text: &str) -> String {
    let lines = text.lines().map(|line| {
        let words = line.split(' ').map(|word| if word.len() == 36 { "<id>" } else { word });
        words.collect::<Vec<_>>().join(" ")
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn an_assertion_that_fails_shows_the_way_of_the_message() {
    let settled = run(async {
        let mesh = small(&[
            ("shop", "emits = ['sold']"),
            ("mail", "consumes = ['shop.*']"),
            ("audit", "consumes = ['shop.sold']"),
        ])
        .await;
        let fails = |_| async { Err::<(), _>(HandlerError::reject("no address")) };
        mesh.broker("mail").subscribe("shop.sold", fails).await.unwrap();
        mesh.broker("shop").publish("sold", &()).await.unwrap();
        mesh.settle().await
    });
    let sold = settled.only("shop.sold");
    sold.assert_dead_at("mail", DeadReason::Terminated);
    sold.assert_dead_at("mail on n1", DeadReason::Terminated);
    let said = |check: &dyn Fn()| said(std::panic::AssertUnwindSafe(check));
    assert_eq!(
        short(&said(&|| sold.assert_handled_by(&["audit", "mail"]))),
        "handled by: none; expected: audit, mail\nshop.sold <id>\n   \
         0.000 s  shop on n1  published, EVENTS 1\n   \
         0.000 s  mail on n1  delivered, attempt 1 of 5\n   \
         0.000 s  mail on n1  terminated: no address\n   \
         0.000 s  mail on n1  dead letter, terminated: no address\n  \
         audit on n1 consumes it and is not running in this test"
    );
    let wrong = said(&|| sold.assert_dead_at("mail", DeadReason::MaxDeliver));
    assert!(wrong.contains("at mail: terminated; expected: max-deliver"), "{wrong}");
    let none = said(&|| sold.assert_dead_at("audit", DeadReason::Terminated));
    assert!(none.contains("at audit: none; expected: terminated"), "{none}");
    assert!(said(&|| sold.assert_reached_nobody()).contains("delivered to: mail on n1"));
    assert!(said(&|| settled.assert_quiet()).contains("unexpected failure"));
    assert!(said(&|| drop(settled.only("shop.left"))).contains("shop.left was published 0 times"));
    assert!(said(&|| settled.assert_denied("shop.sold")).contains("shop.sold was never denied"));
    assert!(said(&|| settled.assert_answered("mail.count")).contains("0 of 0 calls"));
}

#[test]
fn calls_are_answered_refused_and_fail() {
    run(async {
        let mesh = small(&[
            ("shop", "calls = ['mail.count', 'mail.send']"),
            (
                "mail",
                "tools = [{ name = 'count', description = 'How many.' },
                          { name = 'send', description = 'Sends.' },
                          { name = 'hide', description = 'Is called by nobody.' }]",
            ),
        ])
        .await;
        let (shop, mail) = (mesh.broker("shop"), mesh.broker("mail"));
        mail.handle("count", |_| async { Ok::<u32, ToolFailure>(1) }).await.unwrap();
        mail.handle("send", |_| async { Err::<(), _>(ToolFailure::new("NO", "not today")) })
            .await
            .unwrap();
        let count: u32 = mesh.until(shop.request(("mail", "count"), &())).await.unwrap();
        assert_eq!(count, 1);
        let failed: Result<(), _> = mesh.until(shop.request(("mail", "send"), &())).await;
        assert!(matches!(failed, Err(RequestError::Tool(_))), "{failed:?}");
        let denied: Result<(), _> = mesh.until(shop.request(("mail", "hide"), &())).await;
        assert!(matches!(denied, Err(RequestError::Denied(_))), "{denied:?}");
        let settled = mesh.settle().await;
        settled.assert_answered("mail.count");
        settled.assert_denied("mail.hide");
        let codes: Vec<_> =
            settled.answers("mail.send").into_iter().map(|f| f.unwrap().code.clone()).collect();
        assert_eq!(codes, ["NO"]);
        assert_eq!(settled.refused().count(), 1);
    });
}

#[test]
fn a_call_that_nobody_answers_ends_with_its_time_and_takes_none() {
    run(async {
        let tool = "tools = [{ name = 'count', description = 'How many.' }]";
        let mesh = small(&[("shop", "calls = ['mail.count']"), ("mail", tool)]).await;
        let never = |_| std::future::pending::<Result<u32, ToolFailure>>();
        mesh.broker("mail").handle("count", never).await.unwrap();
        let before = mesh.clock().monotonic();
        let asked: Result<u32, _> =
            mesh.until(mesh.broker("shop").request(("mail", "count"), &())).await;
        assert!(matches!(asked, Err(RequestError::TimedOut(_))), "{asked:?}");
        assert_eq!(mesh.clock().monotonic() - before, Duration::from_secs(30));
    });
}

#[test]
fn a_handler_that_never_ends_is_told_with_what_it_holds() {
    let caught = std::panic::catch_unwind(|| {
        run(async {
            let mesh =
                small(&[("shop", "emits = ['sold']"), ("mail", "consumes = ['shop.*']")]).await;
            let never = |_| std::future::pending::<Result<(), HandlerError>>();
            mesh.broker("mail").subscribe("shop.sold", never).await.unwrap();
            mesh.broker("shop").publish("sold", &()).await.unwrap();
            mesh.settle().await;
        });
    });
    let said = *caught.expect_err("it settles").downcast::<String>().unwrap();
    assert!(said.contains("mail on n1 has 1 pending events\n"), "{said}");
    assert!(said.contains("delivered, attempt 1 of 5"), "{said}");
}

#[test]
fn a_wrong_file_is_named_with_its_line() {
    let mesh = "nodes = [{ name = 'n1' }]\n\
        assignments = [{ module = 'shop', manifest = 'shop.toml', nodes = ['n1'] }]";
    let raise = |mesh: &str, shop: &str| {
        let (mesh, shop) = (mesh.to_owned(), shop.to_owned());
        run(async move {
            let shop = Source { file: "shop.toml", text: &shop };
            TestMesh::raise(Source { file: "mesh.toml", text: &mesh }, &[shop]).await
        })
    };
    assert!(raise(mesh, "name = 'shop'\nversion = '1'").is_ok());
    let manifest =
        raise(mesh, "name = 'shop'\nversion = '1'\nemits = ['Not allowed']").unwrap_err();
    assert!(matches!(manifest, RaiseError::Manifests(_)), "{manifest}");
    assert!(manifest.to_string().starts_with("shop.toml:3:10: error: emits[0]: "), "{manifest}");
    let file = raise("nodes = [{ name = 'n 1' }]", "").unwrap_err();
    assert!(file.to_string().starts_with("mesh.toml:1:"), "{file}");
}

#[test]
fn a_mesh_is_read_from_its_folder() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("mesh.toml");
    let absent = run(TestMesh::read(&path)).unwrap_err();
    assert!(matches!(&absent, RaiseError::Unread { file, .. } if file.ends_with("mesh.toml")));
    let mesh = "nodes = [{ name = 'n1' }]\n\
        assignments = [{ module = 'shop', manifest = 'modules/shop.toml', nodes = ['n1'] }]";
    std::fs::write(&path, mesh).unwrap();
    let lacking = run(TestMesh::read(&path)).unwrap_err().to_string();
    assert!(lacking.contains("mesh.toml:2:") && lacking.contains("modules/shop.toml"), "{lacking}");
    std::fs::create_dir(folder.path().join("modules")).unwrap();
    let shop = "name = 'shop'\nversion = '1'\nemits = ['sold']";
    std::fs::write(folder.path().join("modules/shop.toml"), shop).unwrap();
    run(async {
        let mesh = TestMesh::read(&path).await.unwrap();
        let sold = mesh.broker("shop").publish("sold", &()).await.unwrap();
        mesh.settle().await.event(&sold.id).assert_reached_nobody();
    });
}

#[test]
fn the_same_test_does_the_same_each_time() {
    let once = || {
        run(async {
            let mesh = small(&[
                ("shop", "emits = ['sold']"),
                ("mail", "emits = ['sent']\nconsumes = ['shop.*']"),
                ("audit", "consumes = ['#']"),
            ])
            .await;
            let (mail, audit) = (mesh.broker("mail"), mesh.broker("audit"));
            let own = mail.clone();
            let write = move |event: mesh_sdk::ReceivedEvent| {
                let mail = own.clone();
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
            mesh.settle().await.to_string()
        })
    };
    let first = once();
    assert_eq!(first, once());
    assert_eq!(first.matches("acked on attempt").count(), 60, "{first}");
}
