//! Follows docs/guides/cluster.md.

use mesh_core::credential::EnrolmentToken;

use super::first_mesh::follow;
use super::*;

const GUIDE: &str = include_str!("../../../../../docs/guides/cluster.md");

/// Returns the guide with free ports and faster reloads.
pub(super) fn guide_with(ports: &[Port; 13]) -> String {
    let originals = [42, 62, 72, 82].into_iter().flat_map(|kind| (1..=3).map(move |n| (kind, n)));
    let guide = GUIDE.replace("bus run --dir", "bus run --interval 50ms --dir");
    let moved_route = (62, 4);
    originals.chain([moved_route]).zip(ports).fold(guide, |guide, ((kind, member), port)| {
        let original = format!("127.0.0.1:{kind}0{member}");
        // Without its delimiter, an original could match the start of a free port.
        ['"', '/'].into_iter().fold(guide, |guide, end| {
            guide.replace(&format!("{original}{end}"), &format!("{}{end}", port.address()))
        })
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_guide_works_as_written() {
    let project = Project::empty();
    let ports = [(); 13].map(|()| Port::reserve().unwrap());
    let guide = guide_with(&ports);
    let [_, start, revoke, restart, replace, _, _] = guide.split("\n## ").collect::<Vec<_>>()[..]
    else {
        panic!("the guide has other sections");
    };
    let mut terminals = follow(&project, start);
    // This copy of the credential can reach only member c.
    let [a, b, c] = [0, 1, 2].map(|member| ports[member].address().to_string());
    project.write(
        "ada-on-c.json",
        project.read("guide/.mesh/credentials/person.ada.json").replace(&a, &c).replace(&b, &c),
    );
    project.connect("ada-on-c.json").await.unwrap();

    terminals.remove("c");
    follow(&project, revoke);
    project.assert_denied("guide/.mesh/credentials/person.ada.json").await;
    check_commands_without_member_c(&project);

    terminals.extend(follow(&project, restart));
    project.assert_denied("ada-on-c.json").await;
    terminals.remove("b");
    terminals.extend(follow(&project, replace));

    project.edit("guide/mesh.toml", "[] }]\n", "[] }]\n[bus]\nsync_interval = '2m'\n");
    assert_contains!(project.run(1, &["apply --mesh guide"]), "restart");
    let revoke = "credential revoke person.ada --mesh guide";
    assert_contains!(project.run(1, &[revoke]), "member a needs a restart", "one at a time");
    assert_contains!(project.run(1, &["status --mesh guide"]), "needs restart");
    terminals.remove("up");
}

#[test]
fn revocation_fails_until_a_lost_member_list_is_recreated() {
    let project = Project::new("");
    let ports = [(); 13].map(|()| Port::reserve().unwrap());
    let guide = guide_with(&ports);
    let mesh = guide.split("```").find_map(|block| block.strip_prefix("toml mesh.toml"));
    project.write("mesh.toml", mesh.unwrap());
    project.ok(&[APPLY]);
    fs::remove_file(project.path(".mesh/bus/cluster.json")).unwrap();
    fs::remove_file(project.path(".mesh/bus/nats-server.conf")).unwrap();
    assert_contains!(project.fails(&[REVOKE, "host.n1"]), "cluster.json", "mesh up");
    // This file shows that the bus has streams.
    project.write(".mesh/floors.json", "");
    project.write("mesh.toml", "nodes = [{ name = 'n1' }, { name = 'n2' }]");
    assert_contains!(project.fails(&[APPLY]), "cannot change the servers");
    project.write("mesh.toml", mesh.unwrap());
    // No member is running.
    Supervisor::spawn(project.command(&["up"])).wait_for_line("waiting");
    assert_contains!(project.run(1, &[REVOKE, "host.n1"]), "member a is unreachable");
}

fn check_commands_without_member_c(project: &Project) {
    let run = |code, command| project.run(code, &[command, "--mesh guide"]);
    assert_contains!(run(1, "credential rotate controller-edge"), "member c is unreachable");
    let token = run(0, "node token n2");
    assert_contains!(&token, "member c is unreachable");
    assert_eq!(EnrolmentToken::parse(token.lines().next().unwrap()).unwrap().servers().len(), 3);
    assert_contains!(run(1, "node token n2 --replace"), "the token is valid", "on member c");
    assert_contains!(run(1, "node remove n2"), "member c is unreachable");

    project.edit("guide/mesh.toml", "people = [", "people = [{ name = 'bob', tools = [] }, ");
    assert_contains!(run(0, "apply --yes"), "member c is unreachable");
    project.edit("guide/mesh.toml", "{ name = 'bob', tools = [] }, ", "");
    // Repeating the command must not report the removal as complete either.
    for _ in 0..2 {
        assert_contains!(run(1, "apply"), "partly applied");
    }
    let original = project.edit("guide/mesh.toml", "name = \"c\"", "name = \"d\"");
    assert_contains!(run(2, "apply"), "cannot change the servers");
    project.write("guide/mesh.toml", original);
}
