use proptest::prelude::*;

use super::super::token::Token;
use super::*;

const KINDS: [MsgType; 6] =
    [MsgType::Cmd, MsgType::Evt, MsgType::Result, MsgType::Sub, MsgType::Unsub, MsgType::Nack];

fn text() -> impl Strategy<Value = String> {
    prop_oneof!["[a-z]{1,6}", any::<String>().prop_map(|s| format!("x{s}"))]
}

/// Generates envelopes from `shop` to `acme.com` with any combination of the signed fields.
fn envelope() -> impl Strategy<Value = Envelope<'static>> {
    let kinds = prop::sample::select(KINDS.to_vec());
    let path = "[a-z]{1,5}\\.accepts\\.[a-z]{1,5}".prop_map(|p| MxPath::new(p).unwrap());
    let party = (any::<bool>(), prop::option::of(path.clone())).prop_map(|(shop, path)| {
        Party::new(MxRealm::new(if shop { "shop" } else { "a" }).unwrap(), path)
    });
    let json = || text().prop_map(|text| RawJson::string(&text));
    let error_body =
        (text(), text(), prop::option::of(json())).prop_map(|(code, message, details)| {
            let mut error_body = ErrorBody::new(code, message);
            error_body.details = details;
            error_body
        });
    (
        (kinds, path.clone(), prop::option::of(path), prop::option::of(party)),
        (text(), prop::option::of(text())),
        (prop::option::of(json()), prop::option::of(json()), prop::option::of(error_body)),
    )
        .prop_map(
            |((kind, to, from, reply_to), (id, correlation_id), (principal, body, error))| {
                let to = Address::new(MxRealm::new("acme.com").unwrap(), to);
                let from = Party::new(MxRealm::new("shop").unwrap(), from);
                let mut envelope = Envelope::new(kind, from, to);
                envelope.reply_to = reply_to;
                envelope.msg_id = Some(id.into());
                envelope.correlation_id = correlation_id.map(Into::into);
                envelope.principal = principal;
                envelope.body = body;
                envelope.error = error;
                envelope
            },
        )
}

fn check(envelope: &Envelope<'_>) -> Result<(), AuthError> {
    let token = Token::parse(envelope.auth.as_ref().unwrap())?;
    token.check(envelope, &realm("acme.com"), NOW)?;
    token.verify(token.key(&jwks(&[&EDDSA]))?)
}

proptest! {
    #[test]
    fn any_signed_envelope_verifies(mut envelope in envelope()) {
        EDDSA.signer.sign_in_place(&mut envelope, NOW).unwrap();
        // The generated strings are short, so the token stays within the size limit.
        prop_assert_eq!(check(&envelope), Ok(()));
    }

    #[test]
    fn token_verifies_only_its_own_envelope(mut one in envelope(), mut other in envelope()) {
        EDDSA.signer.sign_in_place(&mut one, NOW).unwrap();
        other.auth = one.auth.clone();
        let same = other == one;
        prop_assert_eq!(check(&other).is_ok(), same);
    }

    #[test]
    fn changing_any_character_invalidates_token(position in any::<prop::sample::Index>(), to in "[A-Za-z0-9_.-]") {
        let mut envelope = signed(&EDDSA);
        let mut token = envelope.auth.as_ref().unwrap().as_string().unwrap().into_owned();
        let index = position.index(token.len());
        prop_assume!(token[index..=index] != to);
        token.replace_range(index..=index, &to);
        envelope.auth = Some(RawJson::string(&token));
        prop_assert!(check(&envelope).is_err());
    }
}
