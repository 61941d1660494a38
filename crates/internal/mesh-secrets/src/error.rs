use std::io;
use std::path::{Path, PathBuf};

use mesh_core::credential::{CredentialError, MAX_DOCUMENT_BYTES};
use mesh_core::name::UserName;

/// An error from the secret store or from writing a credential file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A file or directory could not be read or written.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, #[source] io::Error),
    /// The store's directory does not exist.
    #[error("{}: no such directory", .0.display())]
    NoDirectory(PathBuf),
    /// The store's path is not a directory that only the current user can access.
    #[error("{}: {}", .0.display(), .1)]
    InsecureDirectory(PathBuf, String),
    /// Another process has the store open. Holds the store's path and a description of that
    /// process.
    #[error("{}: locked by {}", .0.display(), .1)]
    Locked(PathBuf, String),
    /// A user's record or the mesh ID is corrupt. No secret is generated.
    #[error("{}: {}", .0.display(), .1)]
    Corrupt(PathBuf, String),
    /// The user already has a secret.
    #[error("{0} already has a credential")]
    AlreadyIssued(UserName),
    /// The user is revoked.
    #[error("{0} is revoked")]
    Revoked(UserName),
    /// The store has no record of the user.
    #[error("{0} has no credential")]
    UnknownUser(UserName),
    /// The store has no verifier that could be restored or committed for the user.
    #[error("no verifier is stored for {0}")]
    NoVerifier(UserName),
    /// The output file exists and [`Overwrite::Never`](super::Overwrite::Never) was requested.
    #[error("{}: file already exists", .0.display())]
    FileExists(PathBuf),
    /// The output path is not a regular file. Symbolic links are neither followed nor replaced.
    #[error("{}: not a regular file", .0.display())]
    NotAFile(PathBuf),
    /// The credential document could not be built.
    #[error(transparent)]
    Credential(#[from] CredentialError),
    /// The secret could not be generated or encrypted.
    #[error(transparent)]
    Crypto(#[from] CryptoError),
}

impl StoreError {
    pub(super) fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        |source| Self::Io(path.to_owned(), source)
    }
}

/// An error from key parsing, secret generation or encryption. It never contains the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CryptoError {
    /// The operating system's random number generator failed.
    #[error("cannot generate a secret: the system RNG failed")]
    Rng,
    /// The bcrypt cost is out of range.
    #[error("invalid bcrypt cost {0}: expected 4 to 31")]
    InvalidCost(u32),
    /// The text is not an age X25519 public key.
    #[error("not an age recipient: expected an X25519 public key, `age1…`")]
    InvalidRecipient,
    /// A secret key was given in place of a recipient.
    #[error("this is a secret key: expected the public key, `age1…`")]
    SecretKeyAsRecipient,
    /// The text is not an age identity file with exactly one key.
    #[error("invalid identity file: expected exactly one `AGE-SECRET-KEY-1…` line and comments")]
    InvalidIdentity,
    /// Encryption failed, for example because there is no recipient.
    #[error("encryption failed: {0}")]
    Encrypt(String),
    /// The input is not an age file, or is corrupt.
    #[error("not an age file, or a corrupt one")]
    InvalidCiphertext,
    /// The input was encrypted to other keys.
    #[error("not encrypted to this key")]
    WrongKey,
    /// The decrypted data cannot be a credential document.
    #[error("decrypted data is not text of at most {MAX_DOCUMENT_BYTES} bytes")]
    InvalidPlaintext,
}

/// An error from [`read_credential`](super::read_credential). It never quotes a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The file is missing, unreadable or not a regular file.
    #[error("cannot read {path}: {1}", path = .0.display())]
    Io(PathBuf, io::Error),
    /// Only an encrypted copy of the file exists.
    #[error("{}.age is encrypted; decrypt it with `mesh credential open`", .0.display())]
    Encrypted(PathBuf),
    /// The file is not a valid credential.
    #[error("{path}: {1}", path = .0.display())]
    Invalid(PathBuf, CredentialError),
}
