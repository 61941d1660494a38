use super::super::client::well_known_url;
use super::*;

#[test]
fn only_lowercase_dns_names_have_well_known_url() {
    assert_eq!(
        well_known_url(&realm("acme.com")).as_deref(),
        Some("https://acme.com/.well-known/mx")
    );
    for valid in ["a.b", "tab-01.demo.acme.com", "xn--bcher-kva.example", "1.a"] {
        assert!(well_known_url(&realm(valid)).is_some(), "{valid}");
    }
    let long = format!("{}.com", "a".repeat(64));
    for invalid in [
        "shop",
        "localhost",
        "Acme.com",
        "acme.COM",
        "bücher.example",
        "a_b.com",
        "-a.com",
        "a-.com",
        "127.0.0.1",
        "1.2.3.4",
        "acme.1",
        "a:b.com",
        "user@acme.com",
        "a?b.com",
        "a[b.com",
        "[::1]",
        "a\\b.com",
        long.as_str(),
    ] {
        assert_eq!(well_known_url(&realm(invalid)), None, "{invalid}");
    }
}
