//! Password authentication: of a client by the router, and of the router by a server.

use data_encoding::HEXLOWER;
use md5::{Digest, Md5};
use pg_ha_router_api::login::{LoginVerdict, Method};

use crate::scram::{self, ClientExchange, ClientKey, ServerExchange, Verifier};
use crate::wire::{self, SqlError, secrets_match};

/// The longest message of a client that is not authenticated yet: the server's own limit, which includes the length word.
pub const MAX_MESSAGE: usize = 65_535 - 4;
/// A clear-text password is checked on the router's event loop, which must not stall.
const MAX_ITERATIONS: u32 = 100_000;

/// Random bytes for one exchange.
pub type Nonce = [u8; 18];

/// What a client has proved. The router opens backends with it.
#[derive(Clone, Default)]
pub struct Credentials {
    scram: Option<ClientKey>,
    md5: Option<String>,
    password: Option<Vec<u8>>,
    /// They are a standalone router's: the password serves for every method, and each server must ask for it.
    is_standalone: bool,
}

impl Credentials {
    /// Turns a password that a client has claimed into the credentials of a standalone router.
    pub fn into_standalone(mut self, user: &[u8]) -> Credentials {
        self.md5 = self.password.as_ref().map(|password| md5(password, user));
        self.is_standalone = true;
        self
    }

    /// Whether they are a standalone router's.
    pub fn is_standalone(&self) -> bool {
        self.is_standalone
    }

    /// Adds what another client of the same role and password has proved.
    pub fn merge(&mut self, other: Credentials) {
        self.scram = other.scram.or(self.scram.take());
        self.md5 = other.md5.or(self.md5.take());
        self.password = other.password.or(self.password.take());
        self.is_standalone |= other.is_standalone;
    }

    fn is_empty(&self) -> bool {
        self.scram.is_none() && self.md5.is_none() && self.password.is_none()
    }

    /// Whether the client has sent its password in clear text.
    pub fn has_password(&self) -> bool {
        self.password.is_some()
    }

    /// Whether both have the same password in clear text.
    pub fn shares_password(&self, other: &Credentials) -> bool {
        let both = self.password.as_ref().zip(other.password.as_ref());
        both.is_some_and(|(own, other)| secrets_match(own, other))
    }
}

fn md5(first: &[u8], second: &[u8]) -> String {
    let digest = Md5::new().chain_update(first).chain_update(second).finalize();
    format!("md5{}", HEXLOWER.encode(&digest))
}

fn put_request(out: &mut Vec<u8>, code: u32, data: &[u8]) {
    wire::put(out, b'R', &[&code.to_be_bytes(), data]);
}

/// Writes AuthenticationOk.
pub fn put_ok(out: &mut Vec<u8>) {
    put_request(out, 0, &[]);
}

enum Stage {
    Directory,
    Password,
    Md5,
    ScramFirst(Verifier),
    ScramFinal(ServerExchange),
}

/// The router's challenge to a client.
pub struct Challenge {
    stage: Stage,
    user: Vec<u8>,
    secret: String,
    binding: Option<Vec<u8>>,
    nonce: Nonce,
}

impl Challenge {
    /// Asks for the password, unless the verdict needs none. `binding` is the hash of the router's certificate.
    pub fn begin(
        verdict: &LoginVerdict,
        user: &[u8],
        binding: Option<Vec<u8>>,
        nonce: Nonce,
        out: &mut Vec<u8>,
    ) -> Result<Option<Challenge>, SqlError> {
        let secret = verdict.secret.0.clone();
        let stage = match &verdict.method {
            Method::Reject(refusal) => return Err(refusal.into()),
            Method::Trust => return Ok(None),
            Method::Directory { .. } => {
                put_request(out, 3, &[]);
                Stage::Directory
            }
            Method::Password => {
                put_request(out, 3, &[]);
                Stage::Password
            }
            Method::Md5 if secret.starts_with("md5") => {
                put_request(out, 5, &nonce[..4]);
                Stage::Md5
            }
            Method::Md5 | Method::Scram => {
                let plus = binding
                    .as_ref()
                    .map_or_else(String::new, |_| format!("{}\0", scram::MECHANISM_PLUS));
                put_request(out, 10, format!("{plus}{}\0\0", scram::MECHANISM).as_bytes());
                let mock = || Verifier::mock(&[verdict.mock_seed.0.as_bytes(), user].concat());
                Stage::ScramFirst(Verifier::parse(&secret).unwrap_or_else(mock))
            }
        };
        Ok(Some(Challenge {
            stage,
            user: user.to_vec(),
            secret,
            binding,
            nonce,
        }))
    }

    /// Takes the client's next message. Gives its credentials once it has passed. With [`Method::Directory`] they
    /// are only claimed, until a [`PasswordCheck`] has passed too.
    pub fn respond(
        &mut self,
        tag: u8,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Credentials>, SqlError> {
        if tag != b'p' {
            return Err(SqlError::protocol(format!(
                "expected password response, got message type {tag}"
            )));
        }
        let text = body.strip_suffix(b"\0").unwrap_or_default();
        let proved = match &self.stage {
            Stage::Directory => (!text.is_empty() && !text.contains(&0)).then(|| Credentials {
                password: Some(text.to_vec()),
                ..Credentials::default()
            }),
            Stage::Password => self.check_password(text)?,
            Stage::Md5 => secrets_match(
                text,
                md5(&self.secret.as_bytes()[3..], &self.nonce[..4]).as_bytes(),
            )
            .then(|| Credentials {
                md5: Some(self.secret.clone()),
                ..Credentials::default()
            }),
            Stage::ScramFirst(verifier) => {
                let (mechanism, (_, first)) = wire::string(body)
                    .and_then(|(mechanism, rest)| Some((mechanism, wire::number(rest)?)))
                    .filter(|(_, (length, first))| *length as usize == first.len())
                    .ok_or_else(|| SqlError::protocol("malformed SCRAM message"))?;
                let binding = self.binding.as_deref();
                let (exchange, answer) =
                    ServerExchange::begin(verifier.clone(), mechanism, first, binding, &self.nonce)?;
                put_request(out, 11, answer.as_bytes());
                self.stage = Stage::ScramFinal(exchange);
                return Ok(None);
            }
            Stage::ScramFinal(exchange) => exchange.finish(body)?.map(|(key, answer)| {
                put_request(out, 12, answer.as_bytes());
                Credentials {
                    scram: Some(key),
                    ..Credentials::default()
                }
            }),
        };
        let user = String::from_utf8_lossy(&self.user);
        proved.map(Some).ok_or_else(|| {
            SqlError::new(
                "28P01",
                format!("password authentication failed for user \"{user}\""),
            )
        })
    }

    fn check_password(&self, password: &[u8]) -> Result<Option<Credentials>, SqlError> {
        let mut proved = Credentials {
            password: Some(password.to_vec()),
            ..Credentials::default()
        };
        match Verifier::parse(&self.secret) {
            _ if password.is_empty() => {}
            Some(verifier) if verifier.iterations() > MAX_ITERATIONS => {
                return Err(SqlError::new(
                    "0A000",
                    "cannot check a clear-text password with so many iterations",
                )
                .hint("Use the method scram-sha-256 in pg_hba.conf."));
            }
            Some(verifier) => proved.scram = verifier.check_password(password),
            None => {
                let hash = md5(password, &self.user);
                proved.md5 = secrets_match(hash.as_bytes(), self.secret.as_bytes()).then_some(hash);
            }
        }
        Ok((proved.scram.is_some() || proved.md5.is_some()).then_some(proved))
    }
}

/// Whether the body of an authentication request asks for the password in clear text.
pub fn asks_for_password(body: &[u8]) -> bool {
    body == [0, 0, 0, 3]
}

fn offers_binding(mechanisms: &[u8]) -> bool {
    let mut names = mechanisms.split(|byte| *byte == 0);
    names.any(|name| name == scram::MECHANISM_PLUS.as_bytes())
}

/// The error for a server that must offer SCRAM with channel binding, and has not.
pub fn unbound(is_standalone: bool) -> SqlError {
    let hint = if is_standalone {
        "Add sslmode=verify-full and sslrootcert to the router's --from. If you trust the network, add \
         channel_binding=disable instead."
    } else {
        "Give the role a SCRAM password, or put sslmode=verify-full and sslrootcert into that node's connection string."
    };
    SqlError::new("55000", "the server has not offered SCRAM with channel binding")
        .detail("The router uses no other method with a server that it has not verified. The password was not sent.")
        .hint(hint)
}

/// The router's answers to a server's authentication requests.
pub struct Responder {
    credentials: Credentials,
    binding: Option<Vec<u8>>,
    nonce: Nonce,
    /// An exchange in which the server has not yet proved itself.
    exchange: Option<ClientExchange>,
    was_asked: bool,
    requires_binding: bool,
}

impl Responder {
    /// `binding` is the hash of the server's certificate.
    pub fn new(credentials: Credentials, binding: Option<Vec<u8>>, nonce: Nonce) -> Responder {
        Responder {
            credentials,
            binding,
            nonce,
            exchange: None,
            was_asked: false,
            requires_binding: false,
        }
    }

    /// Makes it answer nothing but SCRAM with channel binding.
    pub fn require_binding(&mut self) {
        self.requires_binding = true;
    }

    /// Whether a request belongs to such a login. A client that has given no password has none to bind.
    fn is_bound(&self, code: u32, data: &[u8]) -> bool {
        match code {
            0 => self.was_asked || self.credentials.is_empty(),
            10 => self.binding.is_some() && offers_binding(data),
            _ => self.exchange.is_some(),
        }
    }

    /// Whether the server has asked for the password.
    pub fn was_asked(&self) -> bool {
        self.was_asked
    }

    /// After a login: saves the key that it has derived, unless `credentials` have another password by now.
    pub fn save_key(self, credentials: &mut Credentials) {
        if credentials.is_standalone && credentials.shares_password(&self.credentials) {
            credentials.scram = self.credentials.scram;
        }
    }

    /// Answers the body of an authentication request. True means that the server has accepted the login.
    pub fn respond(&mut self, body: &[u8], out: &mut Vec<u8>) -> Result<bool, SqlError> {
        let unexpected = || SqlError::protocol("unexpected authentication request from the server");
        let missing = || {
            SqlError::new(
                "28000",
                "the server asks the router for credentials that the client did not give",
            )
        };
        let (code, data) = wire::number(body).ok_or_else(unexpected)?;
        if self.requires_binding && !self.is_bound(code, data) {
            return Err(unbound(self.credentials.is_standalone));
        }
        self.was_asked |= matches!(code, 3 | 5 | 10);
        let derivable = self
            .credentials
            .password
            .as_deref()
            .filter(|_| self.credentials.is_standalone);
        match (code, &mut self.exchange) {
            (0, None) => return Ok(true),
            (3, None) => wire::put(
                out,
                b'p',
                &[self.credentials.password.as_ref().ok_or_else(missing)?, b"\0"],
            ),
            (5, None) => {
                let hash = self.credentials.md5.as_ref().ok_or_else(missing)?;
                wire::put(out, b'p', &[md5(&hash.as_bytes()[3..], data).as_bytes(), b"\0"]);
            }
            (10, None) => {
                let key = self.credentials.scram.clone();
                if key.is_none() && derivable.is_none() {
                    return Err(missing());
                }
                let plus = offers_binding(data);
                let (exchange, mechanism, first) =
                    ClientExchange::begin(key, plus, self.binding.as_deref(), &self.nonce);
                let length = (first.len() as u32).to_be_bytes();
                wire::put(
                    out,
                    b'p',
                    &[mechanism.as_bytes(), b"\0", &length, first.as_bytes()],
                );
                self.exchange = Some(exchange);
            }
            (11, Some(exchange)) => wire::put(out, b'p', &[exchange.answer(data, derivable)?.as_bytes()]),
            (12, Some(exchange)) if exchange.verify(data) => {
                self.credentials.scram = self.exchange.take().and_then(|exchange| exchange.key);
            }
            (_, Some(_)) => return Err(unexpected()),
            (_, None) => return Err(missing()),
        }
        Ok(false)
    }
}

/// A login whose only purpose is that the server checks a password.
pub struct PasswordCheck {
    password: Vec<u8>,
    was_asked: bool,
}

impl PasswordCheck {
    /// A check of the password in these credentials.
    pub fn new(claimed: &Credentials) -> PasswordCheck {
        PasswordCheck {
            password: claimed.password.clone().unwrap_or_default(),
            was_asked: false,
        }
    }

    /// Answers the server's next message. True means that it has asked for the password and accepted it.
    pub fn respond(&mut self, tag: u8, body: &[u8], out: &mut Vec<u8>) -> Result<bool, SqlError> {
        match (tag, body) {
            (b'E', _) => return Err(SqlError::parse(body)),
            (b'N', _) => {}
            (b'R', [0, 0, 0, 0]) if self.was_asked => return Ok(true),
            (b'R', [0, 0, 0, 3]) if !self.was_asked => {
                wire::put(out, b'p', &[&self.password, b"\0"]);
                self.was_asked = true;
            }
            _ => {
                return Err(SqlError::new(
                    "28000",
                    "the server did not check the password for the router",
                ));
            }
        }
        Ok(false)
    }
}

impl From<&pg_ha_router_api::login::Refusal> for SqlError {
    fn from(refusal: &pg_ha_router_api::login::Refusal) -> SqlError {
        SqlError::new(&refusal.code, &refusal.message).hint(&refusal.hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound_responder(password: Option<&[u8]>, binding: Option<&[u8]>) -> Responder {
        let credentials = Credentials {
            password: password.map(<[u8]>::to_vec),
            ..Credentials::default()
        };
        let mut responder = Responder::new(
            credentials.into_standalone(b"u"),
            binding.map(<[u8]>::to_vec),
            [1; 18],
        );
        responder.require_binding();
        responder
    }

    #[test]
    fn with_binding_required_no_other_request_is_answered() {
        const PLUS: &[u8] = b"\0\0\0\x0aSCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0";
        let others: [&[u8]; 4] = [
            b"\0\0\0\0",
            b"\0\0\0\x03",
            b"\0\0\0\x05salt",
            b"\0\0\0\x0aSCRAM-SHA-256\0\0",
        ];
        let mut out = Vec::new();
        for request in others {
            let mut responder = bound_responder(Some(b"secret"), Some(b"hash"));
            assert_eq!(responder.respond(request, &mut out), Err(unbound(true)));
            // Nor in the middle of an exchange.
            assert_eq!(responder.respond(PLUS, &mut Vec::new()), Ok(false));
            assert!(responder.respond(request, &mut out).is_err());
        }
        let mut without_tls = bound_responder(Some(b"secret"), None);
        assert_eq!(without_tls.respond(PLUS, &mut out), Err(unbound(true)));
        assert_eq!(
            bound_responder(None, Some(b"hash")).respond(others[0], &mut out),
            Ok(true)
        );
        assert!(out.is_empty());
    }

    #[test]
    fn a_server_that_trusts_the_router_has_checked_no_password() {
        let (mut check, mut out) = (PasswordCheck::new(&Credentials::default()), Vec::new());
        assert!(check.respond(b'R', &[0, 0, 0, 0], &mut out).is_err());
        assert_eq!(check.respond(b'R', &[0, 0, 0, 3], &mut out), Ok(false));
        assert_eq!(check.respond(b'R', &[0, 0, 0, 0], &mut out), Ok(true));
    }
}
