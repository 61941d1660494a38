//! The tooling of someone who runs NATS with JWT accounts, in place of `nsc`.
#![allow(clippy::unwrap_used, reason = "a generated key can always sign")]

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use nkeys::KeyPair;
use serde_json::{Value, json};

/// Issues account and user JWTs. Accounts are known by name, and get their keys on first use.
#[derive(Debug)]
pub struct Operator {
    key: KeyPair,
    accounts: BTreeMap<String, KeyPair>,
    /// The public key of each user's latest JWT.
    users: BTreeMap<String, String>,
    revocations: BTreeMap<String, i64>,
    pushes: u32,
}

impl Default for Operator {
    fn default() -> Self {
        let key = KeyPair::new_operator();
        Self { key, accounts: [].into(), users: [].into(), revocations: [].into(), pushes: 0 }
    }
}

impl Operator {
    /// Issues a user with these `nats` claims, and returns the text of its `.creds` file.
    pub fn issue_user(&mut self, name: &str, account: &str, mut claims: Value) -> String {
        let user = KeyPair::new_user();
        self.users.insert(name.to_owned(), user.public_key());
        for limit in ["subs", "data", "payload"] {
            claims[limit] = (-1).into();
        }
        let jwt = sign(&self.account(account), &user, "user", claims);
        let block = |name: &str, text: &str| {
            format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n")
        };
        block("NATS USER JWT", &jwt) + &block("USER NKEY SEED", &user.seed().unwrap())
    }

    /// Revokes a user's latest JWT in the next [configuration](Self::configuration).
    pub fn revoke(&mut self, user: &str) {
        self.revocations.insert(self.users[user].clone(), i64::from(i32::MAX));
    }

    /// Returns the settings of a server that has these accounts, given as names and `nats` claims.
    /// An import names the exporting account, and gets an activation token.
    pub fn configuration(&mut self, accounts: impl IntoIterator<Item = (String, Value)>) -> String {
        self.pushes += 1;
        let mut preload = BTreeMap::new();
        for (name, mut claims) in accounts.into_iter().chain([("SYS".to_owned(), json!({}))]) {
            let account = self.account(&name);
            for import in claims["imports"].as_array_mut().into_iter().flatten() {
                let exporter = self.account(import["account"].as_str().unwrap());
                let activation = json!({ "subject": import["subject"], "kind": import["type"] });
                import["token"] = sign(&exporter, &account, "activation", activation).into();
                import["account"] = exporter.public_key().into();
            }
            claims["revocations"] = json!(self.revocations);
            // A server ignores a JWT that it already has.
            claims["description"] = self.pushes.to_string().into();
            preload.insert(account.public_key(), sign(&self.key, &account, "account", claims));
        }
        format!(
            "operator: {:?}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload: {}",
            sign(&self.key, &self.key, "operator", json!({})),
            self.account("SYS").public_key(),
            json!(preload),
        )
    }

    fn account(&mut self, name: &str) -> KeyPair {
        self.accounts.entry(name.to_owned()).or_insert_with(KeyPair::new_account).clone()
    }
}

/// Returns a JWT in which `issuer` vouches for `subject`.
fn sign(issuer: &KeyPair, subject: &KeyPair, kind: &str, mut nats: Value) -> String {
    nats["type"] = kind.into();
    nats["version"] = 2.into();
    let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
    let claims = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "nats": nats });
    let signed = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    let signature = issuer.sign(signed.join(".").as_bytes()).unwrap();
    format!("{}.{}", signed.join("."), BASE64_URL_SAFE_NO_PAD.encode(signature))
}
