//! Checks that misuse of the API, such as a call outside a broker's scope, does not compile.
//!
//! `TRYBUILD=overwrite cargo test -p mesh-compile-fail -- --ignored` updates the expected compiler output.

#[test]
#[ignore = "full tier"]
fn full_tier_out_of_scope_calls_do_not_compile() {
    trybuild::TestCases::new().compile_fail("tests/cases/*.rs");
}
