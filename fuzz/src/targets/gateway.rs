//! A gateway's file.

use self::place::Place;

#[path = "../../../crates/mesh-cli/src/federation/config/parse.rs"]
mod parse;
#[path = "../../../crates/mesh-cli/src/explain/place.rs"]
#[allow(dead_code, reason = "the program knows more places")]
mod place;
#[path = "../../../crates/mesh-cli/src/federation/config/problem.rs"]
mod problem;
#[path = "../../../crates/mesh-cli/src/federation/config/rules.rs"]
mod rules;
#[path = "../../../crates/mesh-cli/src/federation/config/shape.rs"]
mod shape;
#[path = "../../../crates/mesh-cli/src/federation/config/values.rs"]
#[allow(dead_code, reason = "no gateway is started")]
mod values;

/// Stands for the federation's, which comes only with a client and a server of HTTPS.
#[derive(Clone)]
pub(crate) struct Egress;

impl Egress {
    fn public() -> Self {
        Self
    }

    fn allow_network(self, network: &str) -> Result<Self, &'static str> {
        network.contains('/').then_some(self).ok_or("no network")
    }

    fn allow_host(self, _: &str) -> Self {
        self
    }

    fn allow_port(self, _: u16) -> Self {
        self
    }

    fn check(&self, url: &str) -> Result<(), &'static str> {
        url.starts_with("https://").then_some(()).ok_or("no URL")
    }
}

/// Each mistake stands in the text. What has none says the same when toml has written it anew, and is the same
/// rules to a gateway as to who explains a capture.
pub(super) fn file(text: &str) {
    match parse::parse(text) {
        Ok(config) => {
            let (rules, guards) = (rules::edge_rules(&config, &[]), rules::edge_guards(&config));
            assert_eq!((rules.leeway, rules.shadow), (guards.leeway, guards.shadow));
            // A table holds no number from 2^63 on, as a limit does.
            if let Ok(table) = text.parse::<toml::Table>() {
                assert_eq!(parse::parse(&table.to_string()), Ok(config));
            }
        }
        Err(problems) => {
            assert!(!problems.is_empty());
            for problem in problems {
                let line = text.split('\n').nth(problem.line - 1).expect("a line of the text");
                assert!((1..=line.chars().count() + 1).contains(&problem.column), "{problem:?}");
                assert!(problem.span.start <= text.len(), "{problem:?}");
                assert!(!problem.hint.is_empty(), "{problem:?}");
            }
        }
    }
}
