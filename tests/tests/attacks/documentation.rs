//! Checks that the rest of `docs/security.md` is consistent with the code.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use libtest_mimic::{Failed, Trial};

use crate::attack::Attack;
use crate::split::FixtureResult;
use crate::table::Table;

type Check = fn(&Table, &[Attack]) -> FixtureResult<()>;

const CHECKS: &[(&str, Check)] = &[
    ("table_matches_attack_list", |table, attacks| table.check_rows(attacks)),
    ("successful_attacks_are_explained", |table, _| table.check_explanations()),
    ("referenced_tests_exist", |table, _| check_referenced_tests(table)),
];

pub fn trials(table: &Arc<Table>, attacks: &[Attack]) -> Vec<Trial> {
    let trials = CHECKS.iter().map(|(name, check)| {
        let table = Arc::clone(table);
        let attacks = attacks.to_vec();
        Trial::test(*name, move || {
            check(&table, &attacks).map_err(|error| Failed::from(error.to_string()))
        })
    });
    trials.collect()
}

/// Checks that each test listed in the RabbitMQ section exists in the stated file.
fn check_referenced_tests(table: &Table) -> FixtureResult<()> {
    let mut count = 0;
    for line in table.section("Attacks on RabbitMQ")?.lines().filter(|line| line.starts_with("| "))
    {
        let Some((_, reference)) = line.trim_end_matches(" |").rsplit_once(" | ") else { continue };
        let names: Vec<&str> = reference.split('`').skip(1).step_by(2).collect();
        let Some((file, tests)) = names.split_first() else { continue };
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
        let source = fs::read_to_string(&path).map_err(|error| format!("{file}: {error}"))?;
        for test in tests {
            if !source.contains(&format!("fn {test}(")) {
                return Err(format!("docs/security.md names {test}, which is not in {file}").into());
            }
            count += 1;
        }
    }
    if count < 5 {
        Err(format!("expected at least 5 referenced tests, found {count}").into())
    } else {
        Ok(())
    }
}
