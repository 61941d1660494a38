//! Follows the secured setup in docs/guides/federation.md.

use std::os::unix::fs::symlink;

use mesh_tests::servers::install::ensure_python;

use super::first_mesh::follow;
use super::*;

const GUIDE: &str = include_str!("../../../../../docs/guides/federation.md");

#[test]
#[ignore = "requires a broker"]
fn secured_setup_reaches_a_call_and_a_rotation() {
    let project = Project::empty();
    project.write("bin/python", format!("#!/bin/sh\nexec {:?} \"$@\"", ensure_python().unwrap()));
    project.chmod("bin/python", 0o755);
    symlink(find_program().unwrap(), project.path("bin/nats-server")).unwrap();
    let section = GUIDE.split("\n## ").find(|it| it.starts_with("A secured setup")).unwrap();
    let steps = section.split("\n### Authenticate").next().unwrap().replace("pip install", "true");
    let _terminals = follow(&project, &steps);
    assert_contains!(project.fails(&["status --mesh guide"]), "`mesh federation guards`");
    let log = project.read("server");
    assert!(!log.contains("Permissions Violation"), "{log}");
}
