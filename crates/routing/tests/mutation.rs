//! Seeded mutations of valid input. No parser may panic, and no damaged password exchange may succeed.

use pg_ha_router_api::backend::{BackendReport, SessionState};
use pg_ha_router_api::directive::{self, Directive};
use pg_ha_router_api::login::{LocalRoute, LoginVerdict, Method, Secret};
use pg_ha_router_api::sequences::SequenceValues;
use pg_ha_routing::authentication::{Challenge, Credentials, Responder};
use pg_ha_routing::console::ConsoleCommand;
use pg_ha_routing::session::{Link, Loss, Registry, Session, recover};
use pg_ha_routing::wire::{self, HEADER, SqlError};
use pg_ha_routing::{lexer, proxy_header, startup};

/// The password "pencil" with one iteration.
const SECRET: &str = "SCRAM-SHA-256$1:c2FsdA==$Otk5kdnAo/6UDUcm0KaO+uESed84FVLF7Qg4N9v1MRA=:\
                      Uc4DDcQRN5WJ44eNiyKPEO+MJvVo84Ucr4WI9nixz60=";

fn mutate(seed: u64, input: &[u8]) -> Vec<u8> {
    let (mut random, mut bytes) = (fastrand::Rng::with_seed(seed), input.to_vec());
    for _ in 0..random.usize(1..4) {
        let at = random.usize(..=bytes.len());
        match (random.u8(..5), bytes.get_mut(at)) {
            (0, Some(byte)) => *byte = random.u8(..),
            (1, Some(byte)) => *byte ^= 1 << random.u8(..8),
            (2, Some(_)) => _ = bytes.remove(at),
            (3, _) => bytes.truncate(at),
            _ => bytes.insert(at, [0, 255, b',', b'=', b'\\', b'%'][random.usize(..6)]),
        }
    }
    bytes
}

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put(&mut out, tag, &[body]);
    out
}

#[test]
fn parsers_consume_no_more_than_they_get() {
    let samples = [
        startup::startup_message(&[("user", b"u"), ("options", br"-c a=1\ 2 --b=3"), ("_pq_.x", b"")]),
        startup::cancel_request(1, &[7; 32]),
        b"PROXY TCP6 ::1 ::2 7 9\r\n".to_vec(),
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c............".to_vec(),
        b"/* a */ deallocate prepare \"x\" -- b".to_vec(),
        b"select $a$;$a$, e'\\'', $1; execute \"x\"\"\"".to_vec(),
        b"list s;select%201;5;17,19,;17, t;;0;;".to_vec(),
        b"-0000400000000000000000010000400000000000000000ff".to_vec(),
        b"5 2 ff a=%20;b=1 a 0 b -".to_vec(),
        b"a=%20;b=1".to_vec(),
    ];
    for seed in 0..30_000 {
        let input = mutate(seed, &samples[seed as usize % samples.len()]);
        if let Ok(Some((_, length))) = startup::parse(&input) {
            assert!(length <= input.len(), "seed {seed}");
        }
        if let Ok(Some((_, length))) = proxy_header::parse(&input) {
            assert!(length <= input.len(), "seed {seed}");
        }
        if let Ok(text) = str::from_utf8(&input)
            && let Some(state) = SessionState::decode(text)
        {
            assert_eq!(SessionState::decode(&state.encode()), Some(state), "seed {seed}");
        }
        assert_eq!(SqlError::parse(&input).code.len(), 5, "seed {seed}");
        _ = (
            lexer::kind_of_query(&input, lexer::Syntax::default()),
            lexer::uses::uses(&input, seed % 2 == 0).count(),
        );
        _ = (Directive::decode(&input), directive::result_digest(&input));
        SequenceValues::default().apply(&String::from_utf8_lossy(&input));
        _ = (ConsoleCommand::parse(&input), BackendReport::decode(&input));
    }
}

/// Logs in, with `damage` applied to each of the client's messages by its number.
fn log_in(
    method: Method,
    proved: &Credentials,
    damage: impl Fn(usize, &[u8]) -> Vec<u8>,
) -> Option<Credentials> {
    let verdict = LoginVerdict {
        reusable_until: None,
        method,
        secret: Secret(SECRET.to_owned()),
        mock_seed: Secret::default(),
        refusal: None,
        role_id: 0,
        is_connect_unchecked: false,
        role_limit: None,
        database_limit: None,
        pool_limit: 0,
        local_route: LocalRoute::Socket,
        console: None,
    };
    let (binding, mut request) = (Some(b"certificate".to_vec()), Vec::new());
    let mut challenge = Challenge::begin(&verdict, b"u", binding.clone(), [1; 18], &mut request).ok()??;
    let mut responder = Responder::new(proved.clone(), binding, [2; 18]);
    (0..2).find_map(|number| {
        let mut response = message(b'p', b"pencil\0");
        if verdict.method != Method::Password {
            response.clear();
            responder
                .respond(std::mem::take(&mut request).get(HEADER..)?, &mut response)
                .ok()?;
        }
        challenge
            .respond(b'p', &damage(number, &response[HEADER..]), &mut request)
            .ok()?
    })
}

#[test]
fn a_damaged_password_exchange_fails() {
    let intact = |_, body: &[u8]| body.to_vec();
    let proved = log_in(Method::Password, &Credentials::default(), intact).unwrap();
    assert!(log_in(Method::Scram, &proved, intact).is_some());
    for seed in 0..3000 {
        let is_damaged = std::cell::Cell::new(false);
        let result = log_in(Method::Scram, &proved, |number, body| {
            let sent = if number == seed as usize % 2 {
                mutate(seed, body)
            } else {
                body.to_vec()
            };
            is_damaged.set(is_damaged.get() || sent != body);
            sent
        });
        assert_eq!(result.is_none(), is_damaged.get(), "seed {seed}");
    }
}

fn requests() -> Vec<u8> {
    let messages: [(u8, &[u8]); 9] = [
        (b'P', b"s\0select 1\0\0\0"),
        (b'D', b"Ss\0"),
        (b'B', b"\0s\0\0\0\0\0\0\0"),
        (b'E', b"\0\0\0\0\0"),
        (b'S', b""),
        (b'Q', b"select 1; commit\0"),
        (b'd', b"row"),
        (b'c', b""),
        (b'C', b"Sother\0"),
    ];
    messages
        .into_iter()
        .flat_map(|(tag, body)| message(tag, body))
        .collect()
}

fn replies() -> Vec<u8> {
    let messages: [(u8, &[u8]); 12] = [
        (b'Z', b"I"),
        (b'3', b""),
        (b'1', b""),
        (b'1', b""),
        (b'T', b"\0\0"),
        (b'T', b"\0\0"),
        (b'2', b""),
        (b'C', b"SELECT 0\0"),
        (b'S', b"ha.router\x000 4 0 ;a=1\0"),
        (b'Z', b"I"),
        (b'E', b"VERROR\0C25P02\0\0"),
        (b'Z', b"I"),
    ];
    messages
        .into_iter()
        .flat_map(|(tag, body)| message(tag, body))
        .collect()
}

/// What the server and the client get, if both streams arrive in pieces of this size.
fn relay(requests: &[u8], replies: &[u8], size: usize) -> Result<(Vec<u8>, Vec<u8>), SqlError> {
    let (mut session, mut link, registry) = (
        Session::new(1, 1, ";".into()),
        Link::default(),
        Registry::default(),
    );
    let (mut to_server, mut to_client, mut input) = (Vec::new(), Vec::new(), Vec::new());
    session.attach(&mut link, &mut to_server);
    _ = session.read_request(requests);
    for piece in requests.chunks(size) {
        input.extend_from_slice(piece);
        if !session.is_congested() {
            input.drain(..session.requests(&mut link, &registry, &input, 1, &mut to_server)?);
        }
    }
    input.clear();
    for piece in replies.chunks(size) {
        input.extend_from_slice(piece);
        input.drain(..session.replies(&mut link, &input, &mut to_client)?);
    }
    _ = recover(&mut session, &mut link, Loss::default(), &mut Vec::new());
    _ = session.advance(&registry, requests, 1, &mut Vec::new());
    Ok((to_server, to_client))
}

#[test]
fn a_session_relays_the_same_however_the_bytes_arrive() {
    let (requests, replies) = (requests(), replies());
    let (_, to_client) = relay(&requests, &replies, usize::MAX).unwrap();
    let expected: [(u8, &[u8]); 7] = [
        (b'1', b""),
        (b'T', b"\0\0"),
        (b'2', b""),
        (b'C', b"SELECT 0\0"),
        (b'Z', b"I"),
        (b'E', b"VERROR\0C25P02\0\0"),
        (b'Z', b"I"),
    ];
    assert_eq!(to_client, expected.map(|(tag, body)| message(tag, body)).concat());
    for seed in 0..5000 {
        let (requests, replies) = match seed % 2 {
            0 => (mutate(seed, &requests), replies.clone()),
            _ => (requests.clone(), mutate(seed, &replies)),
        };
        let whole = relay(&requests, &replies, usize::MAX);
        assert_eq!(
            relay(&requests, &replies, 1 + seed as usize % 7),
            whole,
            "seed {seed}"
        );
    }
}
