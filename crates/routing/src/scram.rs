//! SCRAM-SHA-256 (RFC 5802 and 7677), as the server of a client and as the client of a server.
//!
//! A valid proof reveals the client key. The router logs in to servers with that key and never learns the password.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use stringprep::tables;

use crate::wire::{SqlError, secrets_match};

/// The mechanism without channel binding.
pub const MECHANISM: &str = "SCRAM-SHA-256";
/// The mechanism with channel binding.
pub const MECHANISM_PLUS: &str = "SCRAM-SHA-256-PLUS";
const BINDING_HEADER: &str = "p=tls-server-end-point,,";

/// A server that asks for more would keep a thread busy for many seconds.
const MAX_DERIVED_ITERATIONS: u32 = 10_000_000;

type Key = [u8; 32];

fn hmac(key: &[u8], message: &[u8]) -> Key {
    // HMAC takes keys of any length.
    Hmac::<Sha256>::new_from_slice(key)
        .map(|mac| mac.chain_update(message).finalize().into_bytes().into())
        .unwrap_or_default()
}

fn xor(left: &Key, right: &Key) -> Key {
    std::array::from_fn(|index| left[index] ^ right[index])
}

/// SASLprep as the server does it, which looks for forbidden characters before it normalizes. None means that the password
/// counts as it is.
fn normalized(password: &[u8]) -> Option<Cow<'_, str>> {
    let text = str::from_utf8(password).ok()?;
    let is_forbidden = text.chars().any(|character| {
        !tables::commonly_mapped_to_nothing(character)
            && (tables::unassigned_code_point(character)
                || tables::change_display_properties_or_deprecated(character))
    });
    stringprep::saslprep(text)
        .ok()
        .filter(|text| !(is_forbidden || text.is_empty()))
}

fn salted(password: &[u8], salt: &str, iterations: u32) -> Option<Key> {
    let normalized = normalized(password);
    // A long password is hashed to make the key, which must not happen in each round.
    let keyed =
        Hmac::<Sha256>::new_from_slice(normalized.as_ref().map_or(password, |text| text.as_bytes())).ok()?;
    let mut message = [&BASE64.decode(salt).ok()?[..], &[0, 0, 0, 1]].concat();
    let mut salted = [0; 32];
    for _ in 0..iterations.max(1) {
        let round: Key = keyed
            .clone()
            .chain_update(&message)
            .finalize()
            .into_bytes()
            .into();
        salted = xor(&salted, &round);
        message.clear();
        message.extend(round);
    }
    Some(salted)
}

fn decode_key(text: &str) -> Option<Key> {
    BASE64.decode(text).ok()?.try_into().ok()
}

fn malformed(detail: &str) -> SqlError {
    SqlError::protocol("malformed SCRAM message").detail(detail)
}

/// A role's stored SCRAM secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    iterations: u32,
    salt: String,
    stored_key: Key,
    server_key: Key,
}

impl Verifier {
    /// Reads the form that `pg_authid` stores.
    pub fn parse(secret: &str) -> Option<Verifier> {
        let (parameters, keys) = secret.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let ((iterations, salt), (stored, server)) = (parameters.split_once(':')?, keys.split_once(':')?);
        Some(Verifier {
            iterations: iterations.parse().ok()?,
            salt: salt.to_owned(),
            stored_key: decode_key(stored)?,
            server_key: decode_key(server)?,
        })
    }

    /// A verifier that no password matches. Its salt is as stable as a real one, so it hides that a role is missing.
    pub fn mock(seed: &[u8]) -> Verifier {
        Verifier {
            iterations: 4096,
            salt: BASE64.encode(&Sha256::digest(seed)[..16]),
            stored_key: [0; 32],
            server_key: [0; 32],
        }
    }

    /// The number of rounds that [`Verifier::check_password`] computes.
    pub fn iterations(&self) -> u32 {
        self.iterations
    }

    /// Checks a clear-text password.
    pub fn check_password(&self, password: &[u8]) -> Option<ClientKey> {
        self.check_key(hmac(
            &salted(password, &self.salt, self.iterations)?,
            b"Client Key",
        ))
    }

    /// The attributes by which a server names its salt and rounds.
    fn parameters(&self) -> String {
        format!("s={},i={}", self.salt, self.iterations)
    }

    fn check_key(&self, key: Key) -> Option<ClientKey> {
        secrets_match(&Sha256::digest(key), &self.stored_key).then(|| ClientKey {
            key,
            verifier: self.clone(),
        })
    }
}

/// What logs a role in to every server that has the same verifier.
#[derive(Clone)]
pub struct ClientKey {
    key: Key,
    verifier: Verifier,
}

impl ClientKey {
    /// The key of a password, for the salt and rounds that a server has named.
    fn derive(password: &[u8], parameters: &str) -> Option<ClientKey> {
        let (salt, iterations) = parameters.strip_prefix("s=")?.split_once(",i=")?;
        let iterations = iterations
            .parse()
            .ok()
            .filter(|count| *count <= MAX_DERIVED_ITERATIONS)?;
        let salted = salted(password, salt, iterations)?;
        let key = hmac(&salted, b"Client Key");
        let verifier = Verifier {
            iterations,
            salt: salt.to_owned(),
            stored_key: Sha256::digest(key).into(),
            server_key: hmac(&salted, b"Server Key"),
        };
        Some(ClientKey { key, verifier })
    }
}

/// The server's side of an exchange, after the first message.
pub struct ServerExchange {
    verifier: Verifier,
    /// The attributes with which the client's final message must begin.
    expected: String,
    transcript: Vec<u8>,
}

impl ServerExchange {
    /// Answers the client's first message. `binding` is the hash of the certificate, if channel binding was offered.
    pub fn begin(
        verifier: Verifier,
        mechanism: &[u8],
        message: &[u8],
        binding: Option<&[u8]>,
        random: &[u8],
    ) -> Result<(ServerExchange, String), SqlError> {
        let plus = mechanism == MECHANISM_PLUS.as_bytes() && binding.is_some();
        if !plus && mechanism != MECHANISM.as_bytes() {
            return Err(SqlError::protocol(
                "client selected an invalid SASL authentication mechanism",
            ));
        }
        let (header, bound) = match binding {
            Some(hash) if plus => (BINDING_HEADER, hash),
            Some(_) if message.starts_with(b"y") => {
                return Err(SqlError::new("28000", "SCRAM channel binding negotiation error").detail(
                    "The client supports SCRAM channel binding but thinks the server does not. However, this \
                     server does support channel binding.",
                ));
            }
            _ if message.starts_with(b"y") => ("y,,", &[][..]),
            _ => ("n,,", &[][..]),
        };
        let bare = message
            .strip_prefix(header.as_bytes())
            .ok_or_else(|| malformed("The channel binding header does not match the mechanism."))?;
        let mut attributes = bare.split(|byte| *byte == b',');
        let nonce = attributes
            .next()
            .filter(|user| user.starts_with(b"n="))
            .and_then(|_| str::from_utf8(attributes.next()?.strip_prefix(b"r=")?).ok())
            .filter(|nonce| !nonce.is_empty() && nonce.bytes().all(|byte| byte.is_ascii_graphic()))
            .ok_or_else(|| malformed("Expected a user name and a printable nonce."))?;
        let nonce = format!("{nonce}{}", BASE64.encode(random));
        let answer = format!("r={nonce},s={},i={}", verifier.salt, verifier.iterations);
        let exchange = ServerExchange {
            expected: format!(
                "c={},r={nonce},",
                BASE64.encode([header.as_bytes(), bound].concat())
            ),
            transcript: [bare, b",", answer.as_bytes(), b","].concat(),
            verifier,
        };
        Ok((exchange, answer))
    }

    /// Checks the client's final message and gives the server's. None means that the password is wrong.
    pub fn finish(&self, message: &[u8]) -> Result<Option<(ClientKey, String)>, SqlError> {
        let (signed, proof) = str::from_utf8(message)
            .ok()
            .and_then(|message| message.rsplit_once(",p="))
            .and_then(|(signed, proof)| Some((signed, decode_key(proof)?)))
            .ok_or_else(|| malformed("Malformed proof in client-final-message."))?;
        if !message.starts_with(self.expected.as_bytes()) {
            return Err(SqlError::new(
                "28000",
                "SCRAM channel binding or nonce check failed",
            ));
        }
        let transcript = [&self.transcript, signed.as_bytes()].concat();
        let key = self
            .verifier
            .check_key(xor(&proof, &hmac(&self.verifier.stored_key, &transcript)));
        Ok(key.map(|key| {
            (
                key,
                format!(
                    "v={}",
                    BASE64.encode(hmac(&self.verifier.server_key, &transcript))
                ),
            )
        }))
    }
}

/// The client's side of an exchange.
pub struct ClientExchange {
    /// None until it is derived from the password.
    pub(crate) key: Option<ClientKey>,
    nonce: String,
    /// The header and the binding data.
    channel: Vec<u8>,
    server_signature: Option<Key>,
}

impl ClientExchange {
    /// Gives the mechanism and the first message. `binding` is the hash of the server's certificate.
    pub fn begin(
        key: Option<ClientKey>,
        offers_plus: bool,
        binding: Option<&[u8]>,
        random: &[u8],
    ) -> (ClientExchange, &'static str, String) {
        let (mechanism, header, bound) = match binding {
            Some(hash) if offers_plus => (MECHANISM_PLUS, BINDING_HEADER, hash),
            Some(_) => (MECHANISM, "y,,", &[][..]),
            None => (MECHANISM, "n,,", &[][..]),
        };
        let nonce = BASE64.encode(random);
        let first = format!("{header}n=,r={nonce}");
        let channel = [header.as_bytes(), bound].concat();
        (
            ClientExchange {
                key,
                nonce,
                channel,
                server_signature: None,
            },
            mechanism,
            first,
        )
    }

    /// Answers the server's first message. With `password` it derives the key if it has none that fits.
    pub fn answer(&mut self, message: &[u8], password: Option<&[u8]>) -> Result<String, SqlError> {
        let message = str::from_utf8(message).unwrap_or_default();
        let (nonce, parameters) = message
            .strip_prefix("r=")
            .and_then(|rest| rest.split_once(','))
            .filter(|(nonce, _)| nonce.starts_with(&self.nonce) && nonce.len() <= 1024)
            .ok_or_else(|| malformed("The server's nonce is invalid."))?;
        let known = self
            .key
            .take()
            .filter(|key| key.verifier.parameters() == parameters);
        let ClientKey { key, verifier } = self.key.insert(match (known, password) {
            (Some(key), _) => key,
            (None, Some(password)) => ClientKey::derive(password, parameters)
                .ok_or_else(|| malformed("The server's salt or iteration count is invalid."))?,
            (None, None) => {
                return Err(SqlError::new(
                    "28P01",
                    "the role's password has changed since this client logged in",
                )
                .hint("Connect again."));
            }
        });
        let signed = format!("c={},r={nonce}", BASE64.encode(&self.channel));
        let transcript = format!("n=,r={},{message},{signed}", self.nonce);
        self.server_signature = Some(hmac(&verifier.server_key, transcript.as_bytes()));
        let proof = xor(key, &hmac(&verifier.stored_key, transcript.as_bytes()));
        Ok(format!("{signed},p={}", BASE64.encode(proof)))
    }

    /// Whether the server's final message proves that it has the verifier.
    pub fn verify(&self, message: &[u8]) -> bool {
        let signature = str::from_utf8(message)
            .ok()
            .and_then(|text| decode_key(text.strip_prefix("v=")?));
        signature
            .zip(self.server_signature)
            .is_some_and(|(given, own)| secrets_match(&given, &own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The password "pencil" with the salt of RFC 7677.
    const SECRET: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:\
                          wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

    #[test]
    fn the_example_of_rfc_7677_passes() {
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let exchange = ServerExchange {
            verifier: Verifier::parse(SECRET).unwrap(),
            expected: format!("c=biws,r={nonce},"),
            transcript: format!("n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096,")
                .into(),
        };
        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let (_, answer) = exchange.finish(last.as_bytes()).unwrap().unwrap();
        assert_eq!(answer, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert!(
            exchange
                .finish(last.replace("dHz", "eHz").as_bytes())
                .unwrap()
                .is_none()
        );
    }

    #[test]
    fn the_client_key_logs_in_on_the_same_channel_only() {
        let verifier = Verifier::parse(SECRET).unwrap();
        assert!(verifier.check_password(b"pen").is_none());
        let key = verifier.check_password(b"pencil").unwrap();
        let login = |offers_plus, client_sees: Option<&[u8]>, server_has: Option<&[u8]>| {
            let (mut client, mechanism, first) =
                ClientExchange::begin(Some(key.clone()), offers_plus, client_sees, b"a");
            let (server, answer) = ServerExchange::begin(
                verifier.clone(),
                mechanism.as_bytes(),
                first.as_bytes(),
                server_has,
                b"b",
            )?;
            let (_, last) = server
                .finish(client.answer(answer.as_bytes(), None)?.as_bytes())?
                .unwrap();
            Ok::<_, SqlError>(client.verify(last.as_bytes()))
        };
        assert_eq!(login(false, None, None), Ok(true));
        assert_eq!(login(true, Some(b"x"), Some(b"x")), Ok(true));
        assert!(login(true, Some(b"x"), Some(b"y")).is_err());
        assert!(
            login(false, Some(b"x"), Some(b"x")).is_err(),
            "a downgrade went unnoticed"
        );
    }
}
