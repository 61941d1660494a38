//! Removal of users from a composed configuration without recomposing it.

use std::collections::BTreeSet;

use mesh_core::name::UserName;

use crate::conf::{Conf, Map, Node};

/// Returns the user and the password hash in a line of a composed configuration, if it has them.
#[must_use]
pub fn login_in(line: &str) -> Option<(&str, &str)> {
    let rest = line.trim_start().strip_prefix("{ user: \"")?;
    let (user, rest) = rest.split_once("\", password: \"")?;
    Some((user, rest.split_once('"')?.0))
}

/// Returns the configuration without `users`, and those of them that it contained.
///
/// Lines are dropped based on the composer's layout. The result is then parsed and compared with
/// the original, so a file in any other layout is an error.
pub(super) fn remove_users(
    bytes: &[u8],
    users: &BTreeSet<UserName>,
) -> Result<(String, BTreeSet<UserName>), String> {
    let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let user_in = |line| users.get(login_in(line)?.0);
    let mut output = String::new();
    let mut removed = BTreeSet::new();
    let mut dropped_lines = BTreeSet::new();
    let mut account_start = 0;
    let mut dropped_before_account = 0;
    let mut lines = text.split_inclusive('\n').zip(1_u32..).peekable();
    while let Some((line, number)) = lines.next() {
        if line.starts_with("  \"") {
            (account_start, dropped_before_account) = (output.len(), dropped_lines.len());
        }
        let emptied = output.ends_with("    users: [\n")
            && line == "    ]\n"
            && dropped_lines.len() > dropped_before_account;
        if emptied && lines.next_if(|(next, _)| *next == "  }\n").is_some() {
            // An empty user list is unsafe, so the account is removed with its last user.
            output.truncate(account_start);
        } else if let Some(user) = user_in(line) {
            removed.insert(user.clone());
            dropped_lines.insert(number);
        } else {
            output.push_str(line);
        }
    }
    let parse = |text| Conf::parse(text).map_err(|error| error.to_string());
    let before = parse(text)?;
    let after = parse(&output)?;
    let is_kept = |user: &Node| !dropped_lines.contains(&user.line);
    let only_users_differ = maps_match(before.root(), after.root(), |key, old, new| {
        match (key, old.value.as_map(), new.value.as_map()) {
            ("accounts", Some(old), Some(new)) => accounts_match(old, new, &is_kept),
            _ => old.value.is_equivalent(&new.value),
        }
    });
    if !only_users_differ || contains_any(after.root(), users) {
        return Err("cannot remove users: the file was edited after it was composed".to_owned());
    }
    Ok((output, removed))
}

fn maps_match(old: &Map, new: &Map, matches: impl Fn(&str, &Node, &Node) -> bool) -> bool {
    old.len() == new.len()
        && old.iter().all(|(key, old)| new.get(key).is_some_and(|new| matches(key, old, new)))
}

/// Returns whether the accounts are equal except for the users that were dropped.
fn accounts_match(old: &Map, new: &Map, is_kept: &impl Fn(&Node) -> bool) -> bool {
    let field_matches =
        |key: &str, old: &Node, new: &Node| match (key, old.value.as_list(), new.value.as_list()) {
            ("users", Some(old), Some(new)) => {
                let kept: Vec<&Node> = old.iter().filter(|user| is_kept(user)).collect();
                kept.len() == new.len()
                    && kept.iter().zip(new).all(|(old, new)| old.value.is_equivalent(&new.value))
            }
            _ => old.value.is_equivalent(&new.value),
        };
    new.iter().all(|(name, _)| old.get(name).is_some())
        && old.iter().all(|(name, account)| match new.get(name) {
            Some(other) => match account.value.as_map().zip(other.value.as_map()) {
                Some((old, new)) => maps_match(old, new, field_matches),
                None => account.value.is_equivalent(&other.value),
            },
            // A dropped account must have held nothing but dropped users.
            None => {
                let users = user_list(account)
                    .filter(|_| account.value.as_map().is_some_and(|map| map.len() == 1));
                users.is_some_and(|users| !users.is_empty() && !users.iter().any(is_kept))
            }
        })
}

fn user_list(account: &Node) -> Option<&[Node]> {
    account.value.as_map()?.get("users")?.value.as_list()
}

/// Returns whether one of `users` is still present in some other spelling.
fn contains_any(root: &Map, users: &BTreeSet<UserName>) -> bool {
    let accounts =
        root.get("accounts").and_then(|node| node.value.as_map()).into_iter().flat_map(Map::iter);
    let entries = accounts
        .filter_map(|(_, account)| user_list(account))
        .flatten()
        .filter_map(|user| user.value.as_map());
    let names = entries.flat_map(|entry| [entry.get("user"), entry.get("username")]).flatten();
    names.filter_map(|node| node.value.as_str()).any(|name| users.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "# Composed\nserver_name: \"bus\"\naccounts {\n  \"EDGE\" {\n    users: [\n";
    const ADA: &str = "      { user: \"person.ada\", password: \"$2b$04$a\" }\n";
    const BOB: &str = "      { user: \"person.bob\", password: \"$2b$04$b\" }\n";
    const MAIL: &str =
        "      { user: \"mail.n1\", password: \"m\", permissions: [\"person.ada\"] }\n";
    const TAIL: &str = "    ]\n  }\n}\n";

    fn file(users: &[&str]) -> String {
        [HEAD, &users.concat(), TAIL].concat()
    }

    fn remove(text: &str, users: &[&str]) -> Option<(String, usize)> {
        let users = users.iter().map(|name| name.parse().unwrap()).collect();
        remove_users(text.as_bytes(), &users).ok().map(|(text, removed)| (text, removed.len()))
    }

    #[test]
    fn only_the_named_users_are_removed() {
        let all = file(&[ADA, BOB, MAIL]);
        assert_eq!(remove(&all, &["person.ada"]), Some((file(&[BOB, MAIL]), 1)));
        assert_eq!(remove(&all, &["person.ada", "person.bob"]), Some((file(&[MAIL]), 2)));
        assert_eq!(remove(&all, &["mail.n2"]), Some((all, 0)));
    }

    #[test]
    fn account_is_removed_with_last_user_unless_it_has_other_settings() {
        let two =
            file(&[ADA]).replace("}\n}\n", "}\n") + "  \"MORE\" {\n    users: [\n" + BOB + TAIL;
        assert_eq!(remove(&two, &["person.bob"]), Some((file(&[ADA]), 1)));
        let with_streams = two.replace("\"MORE\" {\n", "\"MORE\" {\n    jetstream: enabled\n");
        assert_eq!(remove(&with_streams, &["person.bob"]), None);
    }

    #[test]
    fn user_in_another_layout_is_an_error() {
        for entry in [
            "      { \"user\": \"person.ada\", password: \"x\" }\n",
            "      { USER: person.ada, password: \"x\" }\n",
            "      { user: \"person.ada\", password: \"x\",\n        permissions: {} }\n",
            &(ADA.replace('\n', " ") + "{ user: other }\n"),
        ] {
            assert_eq!(remove(&file(&[entry, MAIL]), &["person.ada"]), None, "{entry}");
        }
    }
}
