//! `examples/kubernetes` on a real API server. There is no kubelet, so no container runs.

use mesh_tests::servers::kubernetes::ApiServer;
use serde_json::json;

use super::*;
use crate::sdks::run;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");

fn get(server: &ApiServer, object: &str) -> Value {
    serde_json::from_str(&run(&mut server.kubectl(&format!("get {object} --output json")))).unwrap()
}

/// Waits until the Secret of `n1.stock` has exactly these files.
fn expect_secret(server: &ApiServer, expected: &str) {
    let template = "{{range $name, $text := .data}}{{$name}}={{base64decode $text}};{{end}}";
    block_until(|| {
        run(server.kubectl("get secret n1.stock --output go-template --template").arg(template))
            == expected
    });
}

/// Starts the sidecar's script with its service account, and with `project` as its volume.
fn start_sidecar(server: &ApiServer, project: &Project) -> Supervisor {
    project.write("account/token", run(&mut server.kubectl("create token mesh")));
    project.write("account/ca.crt", server.certificate().cert_pem());
    project.write("account/namespace", "default");
    let sidecar = &get(server, "statefulset mesh")["spec"]["template"]["spec"]["containers"][1];
    let script = (sidecar["command"][2].as_str().unwrap())
        .replace("/var/run/secrets/kubernetes.io/serviceaccount", "account")
        .replace("https://kubernetes.default.svc", &server.url())
        .replace("/var/lib/mesh/", "");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).current_dir(&project.dir);
    shell.env("USERS", sidecar["env"][0]["value"].as_str().unwrap());
    Supervisor::spawn(shell)
}

#[test]
#[ignore = "full tier"]
fn full_tier_manifests_are_restricted_and_keep_the_secrets_current() {
    let project = Project::empty();
    let server = ApiServer::launch().unwrap();
    // The policy is enforced only on pods. For their templates, it gives a warning.
    run(&mut server.kubectl("label namespace default pod-security.kubernetes.io/warn=restricted"));
    let apply = |path: &str| {
        let mut apply = server.kubectl("apply --validate=strict --warnings-as-errors --filename");
        apply.arg(path).current_dir(&project.dir);
        apply
    };
    let manifest = fs::read_to_string(format!("{EXAMPLES}/kubernetes/shop.yaml")).unwrap();
    for (valid, invalid, error) in [
        ("Root: true", "Root: false", "PodSecurity"),
        ("livenessProbe", "liveProbe", "unknown field"),
    ] {
        project.write("invalid.yaml", manifest.replace(valid, invalid));
        block_until(|| text(&apply("invalid.yaml").output().unwrap().stderr).contains(error));
    }
    run(&mut apply(&format!("{EXAMPLES}/kubernetes")));

    for (name, content) in get(&server, "configmap mesh")["data"].as_object().unwrap() {
        let in_compose = fs::read_to_string(format!("{EXAMPLES}/compose/config/{name}")).unwrap();
        assert_eq!(*content, json!(in_compose));
        project.write(name, in_compose);
    }
    project.ok(&["check --deny-warnings"]);

    // These are the steps of a cutover. The other user's files do not exist yet.
    let [credential, staged] =
        ["", ".move"].map(|it| format!(".mesh/credentials/n1.stock.json{it}"));
    project.write(&credential, "amqp");
    let _sidecar = start_sidecar(&server, &project);
    expect_secret(&server, "n1.stock.json=amqp;");
    project.write(&staged, "nats");
    expect_secret(&server, "n1.stock.json=amqp;n1.stock.json.move=nats;");
    fs::rename(project.path(&staged), project.path(&credential)).unwrap();
    expect_secret(&server, "n1.stock.json=nats;");
    run(&mut apply(&format!("{EXAMPLES}/kubernetes")));
    assert!(get(&server, "secret n1.stock")["data"]["n1.stock.json"].is_string());
}
