//! The reasons for which authentication fails.

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $message:literal;)*) => {
        /// The reason that a message failed authentication. Only `PrincipalIssuer` is reported to
        /// the sender.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
        #[non_exhaustive]
        pub enum AuthError {
            $($(#[$doc])* #[error($message)] $variant,)*
        }

        impl AuthError {
            /// Returns the name of the counter for this reason.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

reasons! {
    /// The envelope has no `auth` field.
    NoToken = "no_token", "missing token";
    /// The message uses the `matrix3` profile, which has no `auth` field.
    Matrix3 = "matrix3", "matrix3 messages cannot be authenticated";
    /// `auth` is not a string with a well-formed header, claims and signature.
    Malformed = "malformed", "malformed token";
    /// The token exceeds 4 KiB.
    TooLong = "too_long", "token too long";
    /// `alg` is neither `EdDSA` nor `ES256`.
    Algorithm = "algorithm", "unsupported token algorithm";
    /// `typ` is not `mx+jwt`.
    Type = "type", "wrong token type";
    /// `kid` is missing, empty or longer than 128 bytes.
    KeyId = "key_id", "missing or invalid key ID";
    /// The header has `jwk`, `jku`, `x5u`, `x5c`, `x5t` or `x5t#S256`.
    ForeignKey = "foreign_key", "token supplies its own key";
    /// The header has `crit`, `b64`, `enc` or `zip`.
    Critical = "critical", "unsupported token header";
    /// `iss` is not the sending realm.
    Issuer = "issuer", "wrong token issuer";
    /// `aud` is not the receiving realm.
    Audience = "audience", "wrong token audience";
    /// `jti` is not the `msgId`.
    MessageId = "message_id", "token does not match the message ID";
    /// `exp` is in the past.
    Expired = "expired", "token expired";
    /// `nbf` or `iat` is in the future.
    NotYetValid = "not_yet_valid", "token not yet valid";
    /// The time from `iat` to `exp` exceeds the maximum.
    Lifetime = "lifetime", "token lifetime too long";
    /// `mx.type` is not the `msgType`.
    Kind = "kind", "token does not match the message type";
    /// `mx.to` or `mx.from` differs from the envelope's path.
    Path = "path", "token does not match the path";
    /// `mx.replyTo` is not the reply address.
    ReplyTo = "reply_to", "token does not match the reply address";
    /// `mx.correlationId` is not the `correlationId`.
    CorrelationId = "correlation_id", "token does not match the correlation ID";
    /// `mx.principal` is not the hash of the principal.
    Principal = "principal", "token does not match the principal";
    /// The principal has no issuer, or an issuer that is not configured for the sending realm.
    PrincipalIssuer = "principal_issuer", "the realm may not assert principals of this issuer";
    /// `mx.body` or `mx.error` is not the hash of that field.
    Body = "body", "token does not match the body";
    /// The key source failed.
    NoKeys = "no_keys", "the realm's keys are unavailable";
    /// The realm has no key with this `kid`.
    UnknownKey = "unknown_key", "unknown key ID";
    /// The key's algorithm differs from the token's `alg`.
    KeyType = "key_type", "key does not match the token algorithm";
    /// The signature does not verify.
    Signature = "signature", "invalid signature";
}
