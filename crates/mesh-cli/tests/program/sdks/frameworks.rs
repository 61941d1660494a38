//! The guides' code in real web frameworks and test runners, and one trace through three languages.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::TraceContext;
use mesh_sdk::{Endpoint, Propagator};
use mesh_service::standalone::{self, Registration};
use mesh_service::{Context, Event, Service};
use mesh_tests::servers::{Port, PostgresServer};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};
use rustix::process::kill_process;
use serde::{Deserialize, Serialize};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;

use super::*;

const PYTHON_PACKAGES: &str = "django==5.2.20 fastapi==0.170.12 flask==3.1.3 gevent==26.9.0 \
    gunicorn==27.0.1 httpx==0.29.0 opentelemetry-sdk==1.46.2 psycopg[binary]==3.3.11 pytest==9.2.0 \
    pytest-asyncio==1.5.0 sqlalchemy==2.1.11 uvicorn==0.59.0 uvloop==0.24.0";
/// The OpenTelemetry SDK does not support version 1.10 of its API.
const NODE_PACKAGES: &str = "@opentelemetry/api@1.9.1 @opentelemetry/sdk-trace-node@2.12.2 \
    express@5.3.0 vitest@5.1.2";
/// ts-jest does not support TypeScript 7.
const COMMONJS_PACKAGES: &str =
    "@types/node@26.6.13 jest@30.5.2 ts-jest@29.4.16 typescript@6.0.3 webpack@5.114.6";
const WEB_GUIDE: &str = include_str!("../../../../../docs/guides/web.md");

/// A virtual environment with the SDK and the frameworks.
static VIRTUAL_ENVIRONMENT: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir = Path::new(INSTALLED).join("frameworks");
    run(Command::new(find_python().unwrap()).args(["-m", "venv", "--clear"]).arg(&dir));
    let mut pip = Command::new(dir.join("bin/pip"));
    run(pip.arg("install").arg(Sdk::Python.source()).args(PYTHON_PACKAGES.split_whitespace()));
    dir
});

fn python(arguments: &str) -> Vec<OsString> {
    command_line(VIRTUAL_ENVIRONMENT.join("bin/python"), arguments)
}

fn node(arguments: &str) -> Vec<OsString> {
    command_line(find_node().unwrap().join("node"), arguments)
}

/// A web application from the guide, beside the guide's `stock`.
struct Shop {
    bus: Bus,
    port: Port,
    server: NatsServer,
}

impl Shop {
    async fn new(sdk: Sdk) -> Self {
        let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
        let bus = Bus::new(server.url());
        write_files(sdk.guide(), bus.dir.path());
        write_files(WEB_GUIDE, bus.dir.path());
        Self { bus, port: Port::reserve().unwrap(), server }
    }

    /// Starts a program with its output in `web.log`.
    fn spawn(&self, line: &[OsString]) -> Module {
        let log = fs::File::create(self.bus.dir.path().join("web.log")).unwrap();
        let mut command = self.bus.command(line);
        command.env("PORT", self.port.address().port().to_string()).process_group(0);
        Module(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    async fn expect_log(&self, text: &str, count: usize) {
        wait_until(async || {
            let log = self.bus.read("web.log");
            if log.matches(text).count() >= count { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Returns the response to a request such as `POST /orders`.
    async fn send(&self, request: &str, body: &str) -> String {
        let mut stream = wait_until(async || TcpStream::connect(self.port.address())).await;
        stream.set_read_timeout(Some(mesh_tests::wait::TIMEOUT)).unwrap();
        let headers = format!("content-type: application/json\r\ncontent-length: {}", body.len());
        write!(stream, "{request} HTTP/1.0\r\n{headers}\r\n\r\n{body}").unwrap();
        let mut response = String::new();
        // A worker that is being replaced may close the connection.
        drop(stream.read_to_string(&mut response));
        response
    }

    /// Checks the pages while the broker is stopped, and then starts it.
    async fn serve_without_broker(&self, orders: std::ops::Range<u32>) {
        assert_contains(&self.send("GET /healthz", "").await, "200 OK");
        assert_contains(&self.send("GET /healthz/mesh", "").await, "503 Service");
        let order = r#"{"id":0,"article":"lamp"}"#;
        assert_contains(&self.send("POST /orders", order).await, "503 Service");
        self.expect_log("while connecting to the broker", 1).await;
        self.server.start().await.unwrap();
        self.place_orders(orders).await;
        wait_until(async || self.send("GET /healthz/mesh", "").await.contains("200 OK")).await;
    }

    async fn place_orders(&self, ids: std::ops::Range<u32>) {
        for id in ids {
            let order = json!({ "id": id, "article": "lamp" }).to_string();
            // Like a customer, this tries again while the server is connecting.
            let place = async || self.send("POST /orders", &order).await;
            wait_until(async || place().await.contains(&format!("placed-{id}"))).await;
            self.bus.expect(&format!("reserved order {id}")).await;
        }
    }
}

/// Signals only the server's first process, as a supervisor does, and waits for all of them.
async fn terminate(mut server: Module) -> Option<i32> {
    kill_process(Pid::from_child(&server.0), Signal::TERM).unwrap();
    server.wait().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_fastapi_runs_on_two_workers_and_serves_without_a_broker() {
    let shop = Shop::new(Sdk::Python).await;
    let mut tests = shop.bus.command(&python("-m pytest test_shop_fastapi.py"));
    assert_contains(&run(tests.env_remove("MESH_URL")), "1 passed");
    let port = shop.port.address().port();
    let uvicorn = format!("-m uvicorn shop_fastapi:app --workers 2 --loop uvloop --port {port}");
    let _stock = shop.bus.start_until_subscribed(&python("stock.py")).await;
    let web = shop.spawn(&python(&uvicorn));
    shop.expect_log("Application startup complete", 2).await;
    shop.place_orders(0..20).await;
    wait_until(async || shop.send("GET /healthz/mesh", "").await.contains("200 OK")).await;
    assert_eq!(shop.bus.mesh("tool call shop.price"), "250\n");
    assert_eq!(terminate(web).await, Some(0));
    shop.expect_log("Application shutdown complete", 2).await;

    shop.server.stop().await.unwrap();
    let web = shop.spawn(&python(&uvicorn));
    shop.expect_log("Application startup complete", 2).await;
    shop.serve_without_broker(20..40).await;
    assert_eq!(terminate(web).await, Some(0));
}

/// These include the shutdown of a process whose forked children are still running.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_python_tests_pass_on_uvloop() {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let bus = Bus::new(server.url());
    let tests = fs::read_to_string(Sdk::Python.source().join("tests/test_client.py")).unwrap();
    bus.write("test_client.py", &format!("import uvloop\nuvloop.install()\n{tests}"));
    run(&mut bus.command(&python("test_client.py")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_flask_starts_without_a_broker_and_connects_in_each_worker() {
    for options in ["--preload --threads 4", "--worker-class gevent"] {
        let shop = Shop::new(Sdk::Python).await;
        let mut print = shop.bus.command(&python("shop_flask.py"));
        assert_contains(&run(print.env("MESH_PRINT_MANIFEST", "1")), "billing.tax");
        let _stock = shop.bus.start_until_subscribed(&python("stock.py")).await;
        let _billing = shop.spawn(&python("billing.py"));

        shop.server.stop().await.unwrap();
        // Each worker is replaced after a few requests.
        let gunicorn = format!("-m gunicorn shop_flask:app --workers 2 --max-requests 5 {options}");
        let web = shop.spawn(&python(&gunicorn));
        for _ in 0..15 {
            wait_until(async || shop.send("GET /", "").await.contains("404 NOT FOUND")).await;
        }
        assert_contains(&shop.send("POST /orders", r#"{"id":0}"#).await, "503 SERVICE");
        shop.server.start().await.unwrap();
        shop.place_orders(0..20).await;
        wait_until(async || shop.send("GET /tax/500", "").await.contains(r#"{"tax":100}"#)).await;
        assert_eq!(terminate(web).await, Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_fork_under_gevent_leaves_its_parent_the_responses() {
    let shop = Shop::new(Sdk::Python).await;
    let script = "from gevent import monkey; monkey.patch_all()
import multiprocessing, time
from shop_flask import shop
shop.blocking.publish('order.placed', 0)
multiprocessing.get_context('fork').Process(target=time.sleep, args=(600,), daemon=True).start()
for order in range(500): shop.blocking.publish('order.placed', order)";
    run(shop.bus.command(&python("-c")).arg(script));
}

fn django_settings(database: &PostgresServer) -> String {
    format!(
        "DATABASES = {{'default': {{'ENGINE': 'django.db.backends.postgresql', 'NAME': 'postgres',
            'USER': 'postgres', 'HOST': '127.0.0.1', 'PORT': {}}}}}",
        database.address().port()
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_sqlalchemy_and_django_use_the_inbox_and_the_outbox() {
    let site = postgres::Site::start().await;
    site.bus.write("settings.py", &django_settings(&site.database));
    for file in ["stock_sqlalchemy.py", "stock_atomic.py"] {
        let settings = command_line("env", "DJANGO_SETTINGS_MODULE=settings");
        site.assert_reserves_once(&[settings, python(file)].concat()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_django_handler_outlasts_a_restart_of_its_database() {
    let shop = Shop::new(Sdk::Python).await;
    let mut database = PostgresServer::launch().await.unwrap();
    shop.bus.write("settings.py", &django_settings(&database));
    let create = "from django.db import connection
connection.cursor().execute('CREATE TABLE reservations (id integer PRIMARY KEY)')";
    let django = |arguments| {
        [command_line("env", "DJANGO_SETTINGS_MODULE=settings"), python(arguments)].concat()
    };
    run(shop.bus.command(&django("-c")).arg(create));
    let _stock = shop.bus.start_until_subscribed(&django("stock_django.py")).await;

    database.kill();
    database.start().await.unwrap();
    shop.bus.mesh(r#"event publish shop.order.placed {"id":7}"#);
    shop.bus.expect("reserved order 7").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_jest_and_webpack_load_the_client_without_opentelemetry() {
    let shop = Shop::new(Sdk::TypeScript).await;
    let bus = &shop.bus;
    bus.install_package(COMMONJS_PACKAGES);
    let tests = bus.read("billing.test.mts").replace("node:test", "@jest/globals");
    bus.write("billing.test.ts", &tests.replace("billing.mts", "billing"));
    bus.write("billing.ts", &bus.read("billing.mts"));
    bus.write(
        "tsconfig.json",
        r#"{"compilerOptions": {"strict": true, "esModuleInterop": true, "types": ["node"]}}"#,
    );
    let jest = "node_modules/jest/bin/jest.js --preset ts-jest --json billing.test.ts$";
    assert_contains(&run(&mut bus.command(&node(jest))), r#""numPassedTests":2"#);

    // This file of the guide has no type annotations.
    bus.write("stock.mjs", &bus.read("stock.mts"));
    let bundle = "require('webpack')({ entry: './stock.mjs', target: 'node', mode: 'none' },
        (error, stats) => { console.log(error ?? `${stats}`); process.exit(+stats.hasErrors()); })";
    run(bus.command(&node("--eval")).arg(bundle));
    fs::remove_dir_all(bus.dir.path().join("node_modules")).unwrap();
    bus.start_until_subscribed(&node("dist/main.js")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_express_and_both_test_runners_run_the_guides() {
    let shop = Shop::new(Sdk::TypeScript).await;
    shop.bus.install_package(NODE_PACKAGES);
    run(&mut shop.bus.command(&node("--test billing.test.mts")));
    shop.bus.write(
        "billing.test.mts",
        &shop.bus.read("billing.test.mts").replace("node:test", "vitest"),
    );
    let report = run(&mut shop.bus.command(&node("node_modules/vitest/vitest.mjs run --no-color")));
    assert_contains(&report, "2 passed");

    let _stock = shop.bus.start_until_subscribed(&node("stock.mts")).await;
    shop.server.stop().await.unwrap();
    let web = shop.spawn(&node("shop_express.mts"));
    shop.serve_without_broker(0..20).await;
    assert_eq!(shop.bus.mesh("tool call shop.price"), "250\n");
    assert_eq!(terminate(web).await, Some(0));
}

struct OpenTelemetry(TraceContextPropagator);

impl Propagator for OpenTelemetry {
    fn extract(&self, trace: &TraceContext, span: &Span) {
        let carrier = trace.headers().map(|(name, value)| (name.to_owned(), value.to_owned()));
        span.set_parent(self.0.extract(&carrier.collect::<HashMap<_, _>>())).unwrap();
    }

    fn inject(&self, span: &Span) -> TraceContext {
        let mut carrier = HashMap::<String, String>::new();
        self.0.inject_context(&span.context(), &mut carrier);
        TraceContext::read(carrier.iter().map(|(name, value)| (&**name, &**value)))
    }
}

#[derive(Deserialize)]
struct Placed;

impl Event for Placed {
    const NAME: &str = "shop.placed";
}

#[derive(Serialize)]
struct Reserved;

impl Event for Reserved {
    const NAME: &str = "stock.reserved";
}

async fn start_traced_stock(url: &str) -> mesh_service::Result<mesh_service::Handle> {
    let reserve = async |context: Context, _: Placed| context.publish(&Reserved).await.map(drop);
    let propagator = Arc::new(OpenTelemetry(TraceContextPropagator::new()));
    let stock = Service::new("stock").on(reserve).emits::<Reserved>();
    let stock = stock.configure(|broker| broker.propagator(propagator));

    let endpoint: Endpoint = url.parse()?;
    let connect =
        |principal| mesh_sdk::connect_endpoint(endpoint.clone().into_standalone(principal));
    let manifest = stock.manifest()?;
    Registration::create(&connect(standalone::controller()).await?, &manifest).await?;
    Ok(stock.start_on(connect(standalone::module(&manifest.name)).await?).await?)
}

/// This runs on one thread, so that the subscriber sees all of the Rust service's tasks.
#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_one_trace_passes_through_python_rust_and_typescript() {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let [shop, mail] = [(); 2].map(|()| Bus::new(server.url()));
    fs::copy(Sdk::Python.source().join("tests/traced.py"), shop.dir.path().join("shop.py"))
        .unwrap();
    let program = Sdk::TypeScript.source().join("test/traced.mjs");
    fs::copy(program, mail.dir.path().join("mail.mjs")).unwrap();
    mail.install_package(NODE_PACKAGES);
    let python = python("shop.py");

    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    // While a process has one dispatcher, any thread that reaches a callsite first can disable it for
    // all. This one enables no level, so that no callsite is reached until there are two.
    let _first = tracing::Dispatch::new(tracing_subscriber::registry().with(LevelFilter::OFF));
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
    let stock = start_traced_stock(&server.url()).await.unwrap();
    let _mail = mail.start(&node("mail.mjs")).await;
    let _shop = shop.start(&python).await;
    wait_until(async || mail.read("stdout").contains("process")).await;
    stock.client().broker().close(Duration::from_secs(60)).await;

    let mut printed = shop.read("stdout") + &mail.read("stdout");
    for span in exporter.get_finished_spans().unwrap() {
        let (trace, id) = (span.span_context.trace_id(), span.span_context.span_id());
        printed += &format!("span {trace} {id} {} {}\n", span.parent_span_id, span.name);
    }
    let lines = printed.lines().filter_map(|line| line.strip_prefix("span "));
    let spans: Vec<[&str; 4]> =
        lines.map(|line| Vec::from_iter(line.splitn(4, ' ')).try_into().unwrap()).collect();
    let mut span = spans.iter().find(|[.., name]| *name == "order");
    let mut chain = Vec::new();
    while let Some([trace, id, _, name]) = span {
        chain.push(*name);
        span = spans.iter().find(|[other, _, parent, _]| other == trace && parent == id);
    }
    let expected = [
        "order",
        "publish mesh.events.shop.placed",
        "process mesh.events.shop.placed",
        "publish mesh.events.stock.reserved",
        "process mesh.events.stock.reserved",
        "request mesh.tools.shop.address",
        "handle mesh.tools.shop.address",
        "publish mesh.events.shop.notified",
    ];
    assert_eq!(chain, expected, "{printed}");
}
