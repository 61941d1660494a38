//! Selects the authentication method of the client.

use std::io;

use async_nats::ConnectOptions;
use mesh_core::credential::{Login, redact_url};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::{Auth, read_credential_file};
use nkeys::{KeyPair, KeyPairType};

/// Returns client options that authenticate with `auth`.
pub(crate) fn client_options(auth: &Auth) -> Result<ConnectOptions, TransportError> {
    Ok(match auth {
        Auth::None => ConnectOptions::new(),
        Auth::Password(login) if is_nkey(login)? => {
            ConnectOptions::with_nkey(login.password().expose().into())
        }
        Auth::Password(login) => {
            let user = login.user();
            let password = login.password().expose();
            ConnectOptions::with_user_and_password(user.into(), password.into())
        }
        Auth::Token(token) => ConnectOptions::with_token(token.expose().into()),
        Auth::NKey(seed) if user_key(seed.expose()).is_some() => {
            ConnectOptions::with_nkey(seed.expose().into())
        }
        Auth::NKey(_) => return Err(invalid("the nkey is not the seed of a user key (SU…)")),
        Auth::CredsFile(path) => {
            let contents = read_credential_file(path).map_err(|error| {
                // The server's URL later replaces the error's subject, which is the path.
                let path = redact_url(&path.to_string_lossy());
                let cause = error.downcast_source::<io::Error>().map(ToString::to_string);
                invalid(format!(
                    "cannot read the .creds file {path}: {}",
                    cause.unwrap_or_default()
                ))
            })?;
            let text = mesh_core::text::decode(&contents)
                .map_err(|error| invalid(format!("{}: {error}", path.display())))?;
            // The parser's error could quote the seed.
            ConnectOptions::with_credentials(text).map_err(|_| {
                invalid(format!("{} does not contain a user JWT and its seed", path.display()))
            })?
        }
    })
}

/// Returns whether the user is a public nkey and the password is its seed. Mesh user names are
/// lowercase, so they never look like a public nkey.
fn is_nkey(login: &Login) -> Result<bool, TransportError> {
    let user = login.user();
    let password = login.password().expose();
    if user_key(password).is_some_and(|key| key.public_key() == user) {
        Ok(true)
    } else if KeyPair::from_seed(password).is_ok() {
        // The seed would be sent to the server as a plain password.
        Err(invalid("the password is an nkey seed, but the user is not its public key"))
    } else if KeyPair::from_public_key(user).is_ok() {
        Err(invalid("the user is a public nkey, but the password is not its seed"))
    } else {
        Ok(false)
    }
}

fn user_key(seed: &str) -> Option<KeyPair> {
    KeyPair::from_seed(seed).ok().filter(|key| key.key_pair_type() == KeyPairType::User)
}

fn invalid(detail: impl Into<String>) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail.into())
}

#[cfg(test)]
mod tests {
    use mesh_core::credential::Secret;

    use super::*;

    #[test]
    fn nkey_seed_is_accepted_only_with_its_public_key() {
        let key = |kind, byte| {
            let key = KeyPair::new_from_raw(kind, [byte; 32]).unwrap();
            (key.public_key(), key.seed().unwrap())
        };
        let (public, seed) = key(KeyPairType::User, 7);
        let check = |user: &str, password: &str| {
            is_nkey(&Login::new(user, Secret::new(password)).unwrap()).ok()
        };
        assert_eq!(check(&public, &seed), Some(true));
        for (user, password) in [("mail.n1", "hunter2"), ("U", "SU"), (&"U".repeat(55), "p")] {
            assert_eq!(check(user, password), Some(false), "{user}");
        }
        let (_, other_seed) = key(KeyPairType::User, 8);
        let (account, account_seed) = key(KeyPairType::Account, 7);
        for password in [other_seed.as_str(), &account_seed, "hunter2", &public, &seed[1..]] {
            assert_eq!(check(&public, password), None);
        }
        for user in ["mail.n1", &public[1..], &public.to_lowercase(), &account] {
            assert_eq!(check(user, &seed), None, "{user}");
        }
    }
}
