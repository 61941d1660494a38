//! Snapshots of a small mesh in each output format.

use super::shop;

#[test]
fn renders_mermaid() {
    insta::assert_snapshot!(shop().graph().with_title("A shop").to_mermaid());
}

#[test]
fn renders_dot() {
    insta::assert_snapshot!(shop().graph().with_title("A shop").to_dot());
}
