//! Typed services in a `TestMesh`.

use std::time::Duration;

use mesh_service::{Context, Event, Service, Tool};
use mesh_testkit::mesh::{CutoverStep, SetupError, Source, TestMesh};
use serde::{Deserialize, Serialize};

use super::support::single_node_mesh;

#[derive(Deserialize)]
struct AnyOrder(u32);

impl Event for AnyOrder {
    const NAME: &str = "shop.order.*";
}

#[derive(Serialize, Deserialize)]
struct Double(u32);

impl Tool for Double {
    const NAME: &str = "maths.double";
    type Output = u32;
}

fn maths() -> Service {
    Service::new("maths").serve(|_: Context, Double(number)| async move {
        tokio::time::sleep(Duration::from_millis(20)).await;
        mesh_service::Result::<u32>::Ok(number * 2)
    })
}

#[tokio::test]
async fn handler_of_a_pattern_calls_a_tool_that_does_real_io() {
    let handler = |context: Context, AnyOrder(number)| async move {
        assert_eq!(context.call(&Double(number)).await?, 4);
        mesh_service::Result::<()>::Ok(())
    };
    let stock = Service::new("stock").on(handler).calls::<Double>();
    let mesh = TestMesh::run([stock, maths()]).await.unwrap();
    mesh.publish_named("shop.order.placed", &2).await.unwrap();
    let history = mesh.settle().await;
    history.assert_no_failures();
    history.assert_calls_succeeded("maths.double");
}

#[tokio::test]
async fn service_in_a_mesh_from_files_answers_throughout_a_cutover() {
    use CutoverStep::{Arm, Finish, Rollback, Switch};

    let manifest = "tools = [{ name = 'double', description = 'Doubles a number.' }]";
    let mesh = single_node_mesh(&[("maths", manifest)]).await.with_cutover().await.unwrap();
    mesh.start(maths()).await.unwrap();
    for step in [Arm, Switch, Rollback, Arm, Switch, Finish] {
        mesh.cutover(step).await.unwrap();
        assert_eq!(mesh.call(&Double(2)).await.unwrap(), 4, "after {step:?}");
    }
}

#[tokio::test]
async fn missing_fake_is_named_when_the_error_is_unwrapped() {
    let error = TestMesh::run([Service::new("stock").calls::<Double>()]).await.unwrap_err();
    assert!(format!("{error:?}").ends_with("a fake named `maths`"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn multi_thread_runtime_is_refused() {
    assert!(matches!(TestMesh::run([maths()]).await, Err(SetupError::MultiThreadRuntime)));
}

#[tokio::test]
async fn services_need_no_state_to_be_routed() {
    async fn handle<S: Send + Sync>(_: Context<S>, _: AnyOrder) -> mesh_service::Result {
        Ok(())
    }
    let stock = Service::new("stock").on(handle::<std::fs::File>);
    let mail = Service::new("mail").on(handle::<String>);
    let mesh = TestMesh::from_services(&[&stock, &mail, &maths()]).await.unwrap();
    let history = mesh.route(&["shop.order.placed"]).await;
    history.single_event("shop.order.placed").assert_handled_by(&["mail", "stock"]);
}

#[tokio::test]
async fn cutover_refuses_what_rabbitmq_does_not_support() {
    let manifest = Source { file: "a.toml", text: "name = 'a'\nversion = '1'\nconsumes = ['b.*']" };
    for setting in ["shared = true", "consumer = 'all'", "start_from = 'oldest'"] {
        let text = &format!(
            "nodes = [{{ name = 'n1' }}]
             assignments = [{{ module = 'a', manifest = 'a.toml', nodes = ['n1'], {setting} }}]"
        );
        let mesh = TestMesh::from_sources(Source { file: "mesh.toml", text }, &[manifest]).await;
        assert!(matches!(mesh.unwrap().with_cutover().await, Err(SetupError::NeedsNats(_))));
    }
}
