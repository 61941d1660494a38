//! Secrets for those who have none yet, and where they go.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use mesh_control::secrets::{
    Endpoint, Method, Minted, Overwrite, Recipient, SecretStore, State, document_name, may_write,
    token_name,
};
use mesh_core::manifest::Bus;
use mesh_core::name::UserName;
use mesh_core::port::Clock as _;
use mesh_transport_util::SystemClock;

use super::broker::Account;
use super::token;
use crate::operator;
use crate::shell::Failure;

/// How many are named in one error.
const MOST_NAMED: usize = 20;

/// Who gets a secret, and how it reaches them.
pub(super) struct Minting<'a> {
    accounts: Vec<Account>,
    method: Method,
    /// The folder of the credentials.
    folder: &'a Path,
    recipients: &'a [Recipient],
    overwrite: Overwrite,
    endpoint: Endpoint,
}

/// What was asked for.
pub(super) struct Wanted<'a> {
    pub(super) folder: Option<&'a Path>,
    pub(super) recipients: &'a [Recipient],
    pub(super) overwrite: Overwrite,
    /// Where those who get one find the bus.
    pub(super) bus: &'a operator::At,
    /// Where relative paths of the mesh file begin.
    pub(super) home: &'a Path,
}

impl<'a> Minting<'a> {
    /// Nothing, where everybody has a secret. Says beforehand what would keep a secret from who it is for.
    pub(super) fn of(
        accounts: Vec<Account>,
        method: Method,
        bus: &Bus,
        store: &SecretStore,
        wanted: &Wanted<'a>,
    ) -> Result<Option<Self>, Failure> {
        // Who has one that nobody got, gets another, if it can be handed over.
        let has = |account: &Account| match store
            .record(account.name.as_str())
            .map(|record| record.state)
        {
            None => false,
            Some(State::Minted) => wanted.folder.is_none(),
            // What it had before it left counts no more.
            Some(State::Left) => false,
            Some(_) => true,
        };
        let mut accounts = accounts;
        accounts.retain(|account| !has(account));
        if accounts.is_empty() {
            return Ok(None);
        }
        let names: Vec<String> = accounts.iter().map(|account| account.name.to_string()).collect();
        if let Some(damage) = operator::damage(store, &names) {
            return Err(damage);
        }
        let Some(folder) = wanted.folder else {
            let without = without_secret(accounts.iter().map(|account| account.name.as_str()));
            let had_left = |account: &Account| {
                let record = store.record(account.name.as_str());
                record.is_some_and(|record| record.state == State::Left)
            };
            return Err(match accounts.iter().find(|account| had_left(account)) {
                None => without,
                Some(account) => without.or(format!(
                    "{} had left the mesh; `mesh credential restore` gives back what it had",
                    account.name
                )),
            });
        };
        let endpoint = wanted.bus.endpoint(bus, wanted.home)?;
        made(folder)?;
        mesh_control::secrets::sweep(folder);
        let Wanted { recipients, overwrite, .. } = *wanted;
        let minting = Self { accounts, method, folder, recipients, overwrite, endpoint };
        for account in &minting.accounts {
            may_write(&minting.file(account), overwrite).map_err(|error| {
                operator::document_failure(&error).or("--replace takes its place")
            })?;
        }
        Ok(Some(minting))
    }

    /// Who gets one.
    pub(super) fn users(&self) -> Vec<UserName> {
        self.accounts.iter().map(|account| account.name.clone()).collect()
    }

    /// Where its credential goes.
    fn file(&self, account: &Account) -> PathBuf {
        let sealed = !self.recipients.is_empty();
        if account.enrolment.is_some() {
            return self.folder.join(token_name(&account.name, sealed));
        }
        self.folder.join(document_name(&account.name, &account.principal, sealed))
    }

    pub(super) fn mint(&self, store: &mut SecretStore) -> Result<Vec<Minted>, Failure> {
        let now = SystemClock::new().now();
        let of = |enrols: bool| {
            let accounts = self.accounts.iter();
            let some = accounts.filter(move |account| account.enrolment.is_some() == enrols);
            some.map(|account| &account.name)
        };
        let minted = store.ensure(of(false), self.method, now);
        let mut minted = minted.map_err(|error| operator::store_failure(&error))?;
        let tokens = store.ensure(of(true), token::METHOD, now);
        minted.extend(tokens.map_err(|error| operator::store_failure(&error))?);
        Ok(minted)
    }

    /// Writes the credential of a secret, and notes that it is with whom it is for.
    pub(super) fn hand_over(
        &self,
        store: &mut SecretStore,
        minted: &Minted,
    ) -> Result<PathBuf, Failure> {
        let mut accounts = self.accounts.iter();
        let account = accounts.find(|account| account.name == *minted.user());
        let account = account.ok_or_else(|| {
            Failure::new(format!("{} is gone", minted.user()), "this is a mistake of ours")
        })?;
        let file = self.file(account);
        let to = (file.as_path(), self.overwrite);
        if let Some(enrolment) = &account.enrolment {
            token::hand_over(store, (minted, enrolment), &self.endpoint, self.recipients, to)?;
            return Ok(file);
        }
        store
            .hand_over(minted, &account.principal, &self.endpoint, self.recipients, to)
            .map_err(|error| operator::hand_over_failure(&error))?;
        Ok(file)
    }
}

/// The folder, made for this user alone if it isn't there.
pub(crate) fn made(folder: &Path) -> Result<(), Failure> {
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            let hint = "name a folder in one that is there, and that this user may write to";
            Err(Failure::new(format!("can't make it: {error}"), hint).at(folder.display()))
        }
        _ => Ok(()),
    }
}

/// That somebody has no secret yet.
pub(super) fn without_secret<'n>(names: impl Iterator<Item = &'n str>) -> Failure {
    let names: Vec<&str> = names.collect();
    let hint = "--credentials DIR mints them, and writes the credentials there";
    let (shown, more) = names.split_at(names.len().min(MOST_NAMED));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    Failure::new(format!("no secret yet: {}{more}", shown.join(", ")), hint)
}
