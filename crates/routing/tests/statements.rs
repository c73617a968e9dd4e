//! Prepared statements on a model of a server: clients get what a direct connection gives, and what the router keeps
//! and sends for that is bounded. The long inputs are those on which a pass for each message would take minutes.

use std::collections::BTreeMap;

use pg_ha_router_api::backend::{BackendReport, EMPTY_STATE, REPORT};
use pg_ha_router_api::directive::{CARRIER, digest};
use pg_ha_routing::session::{Link, Registry, Session};
use pg_ha_routing::wire::{self, HEADER, SqlError};

const SYNC: &[u8] = b"S\0\0\0\x04";

fn message(tag: u8, parts: &[&str]) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put(&mut out, tag, &[parts.concat().as_bytes()]);
    out
}

fn parse(name: &str, text: &str) -> Vec<u8> {
    message(b'P', &[name, "\0", text, "\0\0\0"])
}

/// Bind and Execute.
fn run(name: &str) -> Vec<u8> {
    [
        message(b'B', &["\0", name, "\0\0\0\0\0\0\0"]),
        message(b'E', &["\0\0\0\0\0"]),
    ]
    .concat()
}

fn close(name: &str) -> Vec<u8> {
    message(b'C', &["S", name, "\0"])
}

fn query(text: &str) -> Vec<u8> {
    message(b'Q', &[text, "\0"])
}

fn batch(messages: &[Vec<u8>]) -> Vec<u8> {
    [&messages.concat(), SYNC].concat()
}

/// A statement of about this length.
fn text(number: usize, length: usize) -> String {
    format!("select {number}{}", " ".repeat(length))
}

/// A server's side of the protocol. A statement's command tag is a digest of how it begins.
#[derive(Default)]
struct Server {
    statements: BTreeMap<Vec<u8>, Vec<u8>>,
    portal: Vec<u8>,
    is_skipping: bool,
    is_copying: bool,
    /// It is a router's backend, and reports that it has dropped its statements.
    reports: bool,
    has_dropped: bool,
    /// Replies wait here for Sync or Flush.
    held: Vec<u8>,
    /// What it has received: statements, directives and bytes.
    parses: usize,
    directives: usize,
    received: usize,
    /// The most bytes of statements that it has had at a time, and has had to answer at a time.
    most_kept: usize,
    most_unanswered: usize,
    unanswered: usize,
}

fn report(dropped_statements: bool) -> Vec<u8> {
    let report = BackendReport {
        catalog: 1,
        login: 1,
        dropped_statements,
        ..BackendReport::default()
    };
    message(b'S', &[REPORT, "\0", &report.encode(), "\0"])
}

impl Server {
    fn kept(&self) -> usize {
        self.statements.values().map(Vec::len).sum()
    }

    /// The start of a statement's text.
    fn find(&self, name: &[u8]) -> Result<Vec<u8>, &'static str> {
        let text = self.statements.get(name).ok_or("26000")?;
        Ok(text[..text.len().min(32)].trim_ascii().to_vec())
    }

    fn execute(&mut self, text: &[u8]) -> Result<(), &'static str> {
        let tag = if text == b"deallocate all" {
            self.statements.clear();
            self.has_dropped = self.reports;
            "DEALLOCATE ALL".to_owned()
        } else if let Some(name) = text.strip_prefix(b"deallocate ") {
            self.statements.remove(name).ok_or("26000")?;
            "DEALLOCATE".to_owned()
        } else if let Some(name) = text.strip_prefix(b"execute ") {
            digest(&self.find(name)?).to_string()
        } else if text == b"copy" {
            self.is_copying = true;
            self.held.extend(message(b'G', &["\0\0\0"]));
            return Ok(());
        } else {
            digest(text).to_string()
        };
        self.held.extend(message(b'C', &[&tag, "\0"]));
        Ok(())
    }

    fn handle(&mut self, tag: u8, body: &[u8]) -> Result<(), &'static str> {
        let (first, rest) = wire::string(body).unwrap_or_default();
        let (second, _) = wire::string(rest).unwrap_or_default();
        let reply = match tag {
            b'P' if first == CARRIER.as_bytes() => {
                self.directives += 1;
                b'1'
            }
            b'P' if second.contains(&b';') => return Err("42601"),
            b'P' if !first.is_empty() && self.statements.contains_key(first) => return Err("42P05"),
            b'P' => {
                self.statements.insert(first.to_vec(), second.to_vec());
                (self.parses, self.unanswered) = (self.parses + 1, self.unanswered + second.len());
                self.most_unanswered = self.most_unanswered.max(self.unanswered);
                if second.len() > 1000 {
                    self.most_kept = self.most_kept.max(self.kept());
                }
                b'1'
            }
            b'B' => {
                self.portal = self.find(second)?;
                b'2'
            }
            b'C' => {
                self.statements.remove(&first[1..]);
                b'3'
            }
            b'D' => {
                self.find(&first[1..])?;
                self.held.extend(message(b't', &["\0\0"]));
                b'n'
            }
            b'E' => return self.execute(&self.portal.clone()),
            b'Q' => {
                return first
                    .split(|byte| *byte == b';')
                    .try_for_each(|text| self.execute(text));
            }
            b'c' if std::mem::take(&mut self.is_copying) => return self.execute(b"copied"),
            _ => return Ok(()),
        };
        self.held.extend(message(reply, &[]));
        Ok(())
    }

    /// Takes whole messages, and gives the replies that it has flushed.
    fn receive(&mut self, mut input: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        self.received += input.len();
        while let Ok(Some((tag, body))) = wire::message(input, usize::MAX) {
            input = &input[HEADER + body.len()..];
            self.is_skipping &= tag != b'S';
            let was_copying = self.is_copying;
            if !self.is_skipping
                && let Err(code) = self.handle(tag, body)
            {
                SqlError::new(code, "failed").put(&mut self.held);
                self.is_skipping = tag != b'Q';
            }
            let is_ready =
                (matches!(tag, b'S' | b'Q') || was_copying) && !self.is_skipping && !self.is_copying;
            if is_ready {
                if std::mem::take(&mut self.has_dropped) {
                    self.held.extend(report(true));
                }
                wire::put_ready(&mut self.held, b'I');
            }
            if is_ready || tag == b'H' || self.is_skipping {
                out.append(&mut self.held);
                self.unanswered = 0;
            }
        }
        assert!(input.is_empty());
        out
    }
}

/// A client's session, and its direct connection to a server of its own.
struct Client {
    session: Session,
    direct: Server,
}

fn client(id: u64) -> Client {
    Client {
        session: Session::new(id, 1, EMPTY_STATE.into()),
        direct: Server::default(),
    }
}

struct Router {
    registry: Registry,
    backends: Vec<(Link, Server)>,
    now: u64,
}

impl Router {
    fn new(backends: usize) -> Router {
        let backend = |_| {
            let mut link = Link::default();
            assert!(link.note_parameter(&report(false)[HEADER..]).is_ok());
            (
                link,
                Server {
                    reports: true,
                    ..Server::default()
                },
            )
        };
        Router {
            registry: Registry::default(),
            backends: (0..backends).map(backend).collect(),
            now: 0,
        }
    }

    fn server(&self) -> &Server {
        &self.backends[0].1
    }

    /// Relays as much at a time as the session takes. Returns whether the client gets what it gets directly.
    fn relay(&mut self, backend: usize, client: &mut Client, input: &[u8]) -> Result<bool, SqlError> {
        let ((link, server), session) = (&mut self.backends[backend], &mut client.session);
        let (mut rest, mut to_server, mut to_client) = (input, Vec::new(), Vec::new());
        session.attach(link, &mut to_server);
        while !rest.is_empty() {
            assert!(
                !session.is_congested(),
                "the session waits for a reply that does not come"
            );
            while !rest.is_empty() && !session.is_congested() {
                self.now += 1;
                let mut sent = Vec::new();
                rest = &rest[session.requests(link, &self.registry, rest, self.now, &mut sent)?..];
                to_server.append(&mut sent);
            }
            let replies = server.receive(&std::mem::take(&mut to_server));
            assert_eq!(session.replies(link, &replies, &mut to_client)?, replies.len());
        }
        assert!(session.is_idle() && session.accept_check(link, self.now));
        Ok(to_client == client.direct.receive(input))
    }

    #[track_caller]
    fn check(&mut self, client: &mut Client, input: &[u8]) {
        assert_eq!(self.relay(0, client, input), Ok(true));
    }
}

#[test]
fn a_backend_closes_the_statements_that_no_client_has() {
    for length in [10, 20_000] {
        for end in [batch(&[close("s")]), query("deallocate s"), Vec::new()] {
            let (mut router, mut holder, mut inserter) = (Router::new(2), client(1), client(2));
            router.check(&mut holder, &batch(&[parse("kept", "select 'kept'")]));
            for number in 0..100 {
                router.check(
                    &mut inserter,
                    &batch(&[parse("s", &text(number, length)), run("s")]),
                );
                assert_eq!(router.server().statements.len(), 2);
                if end.is_empty() {
                    inserter = client(3 + number as u64)
                } else {
                    assert_eq!(router.relay(number % 2, &mut inserter, &end), Ok(true))
                }
            }
            let parses = router.server().parses;
            router.check(&mut holder, &batch(&[run("kept")]));
            assert_eq!(
                (router.server().statements.len(), router.server().parses),
                (1, parses)
            );
        }
    }
}

#[test]
fn large_statements_are_bounded_by_bytes_and_leave_the_small_ones_alone() {
    let (mut router, mut a, mut b) = (Router::new(1), client(1), client(2));
    let small: Vec<_> = (0..400)
        .map(|number| (format!("small{number}"), text(number, 200)))
        .collect();
    let prepare: Vec<_> = small.iter().map(|(name, text)| parse(name, text)).collect();
    let run_small = batch(&small.iter().map(|(name, _)| run(name)).collect::<Vec<_>>());
    router.check(&mut a, &batch(&prepare));
    router.check(&mut b, &batch(&prepare));
    let small_bytes = router.server().kept();
    for number in 0..100 {
        router.check(
            &mut a,
            &batch(&[parse(&format!("large{number}"), &text(number, 30_000))]),
        );
    }
    for number in 0..100 {
        router.check(&mut a, &batch(&[run(&format!("large{number}"))]));
    }
    assert!(router.server().most_kept <= small_bytes + (512 << 10));
    // One statement beyond the limit is kept too, while it is the only large one.
    router.check(&mut a, &batch(&[parse("huge", &text(0, 600_000))]));
    let parses = router.server().parses;
    router.check(&mut a, &run_small);
    router.check(&mut b, &run_small);
    router.check(&mut a, &batch(&[run("huge")]));
    assert_eq!(
        (router.server().statements.len(), router.server().parses),
        (401, parses)
    );
}

#[test]
fn failing_batches_leave_nothing_behind() {
    let (mut router, mut a) = (Router::new(1), client(1));
    let prepare = |round: usize| {
        let numbers = 600 * round..600 * (round + 1);
        numbers
            .flat_map(|number| parse(&number.to_string(), &text(number, 0)))
            .collect()
    };
    for round in 0..4 {
        router.check(&mut a, &batch(&[run("missing"), prepare(round)]));
        router.check(&mut a, &batch(&[prepare(round)]));
        assert_eq!(router.server().statements.len(), 500);
    }
    // A pinned client never passes `attach`, which closes the aliases that may exist.
    let skipped = (0..1000).flat_map(|number| {
        let name = format!("skipped{number}");
        [parse(&name, "select"), close(&name)].concat()
    });
    for input in [
        batch(&[run("missing"), skipped.collect()]),
        query("execute 1;execute 2;deallocate all"),
    ] {
        router.check(&mut a, &input);
        let mut closes = Vec::new();
        a.session.attach(&mut router.backends[0].0, &mut closes);
        assert_eq!(closes, b"");
    }
}

#[test]
fn a_pipeline_of_closed_statements_is_not_held_in_memory() {
    let (mut router, mut a) = (Router::new(1), client(1));
    let pair = [parse("s", &text(0, 4_000_000)), close("s")].concat();
    router.check(&mut a, &batch(&[pair.repeat(5)]));
    assert_eq!(router.server().most_unanswered / 4_000_000, 4);
}

#[test]
fn a_text_with_many_names_provides_each_at_most_once() {
    let (mut router, mut a) = (Router::new(1), client(1));
    router.check(&mut a, &batch(&[parse("a", "select")]));
    let many = ["execute x;", "execute a;"]
        .map(|text| text.repeat(20_000))
        .concat();
    for name in ["", "many"] {
        router.check(&mut a, &batch(&[parse(name, &many), run(name).repeat(1000)]));
    }
    assert_eq!(router.server().parses, 1);
    router.check(
        &mut a,
        &query(&["execute a;".repeat(3000), "execute x".to_owned()].concat()),
    );
    assert_eq!(router.server().parses, 2);
}

#[test]
fn a_long_text_is_not_read_again_for_each_bind() {
    let (mut router, mut a) = (Router::new(1), client(1));
    let padding = " ".repeat(500_000);
    for (name, start) in [("named", "explain execute x"), ("", "select")] {
        let input = batch(&[parse(name, &[start, &padding].concat()), run(name).repeat(10_000)]);
        let received = router.server().received;
        router.check(&mut a, &input);
        assert!(router.server().received - received < 2 * input.len());
    }
}

#[test]
fn only_a_statement_that_runs_gets_the_list_of_statements() {
    let (mut router, mut a) = (Router::new(1), client(1));
    let prepare = |number: usize| parse(&number.to_string(), "table pg_prepared_statements");
    let input = batch(&(0..2000).map(prepare).collect::<Vec<_>>());
    router.check(&mut a, &input);
    assert!(router.server().received < 10 * input.len());
    let directives = router.server().directives;
    router.check(&mut a, &batch(&[run("1999")]));
    assert!(router.server().directives > directives);
}

#[test]
fn an_answer_does_not_look_through_the_pipeline_behind_it() {
    let copy = [query("copy"), message(b'c', &[])].concat();
    let failing = batch(&[run("missing"), close("s")]);
    for front in [copy, failing, query("deallocate all")] {
        let closes = (0..20_000)
            .flat_map(|number| close(&number.to_string()))
            .collect();
        Router::new(1).check(&mut client(1), &batch(&[front.repeat(10_000), closes]));
    }
}

#[test]
fn copy_ends_without_a_copy_do_not_fill_the_queue() -> Result<(), SqlError> {
    let (mut router, mut a) = (Router::new(1), client(1));
    let (link, server) = &mut router.backends[0];
    let done = message(b'c', &[]);
    for input in [
        [close("s"), done.clone(), message(b'H', &[])].concat(),
        done.repeat(40_000),
        done.repeat(40_000),
    ] {
        let mut sent = Vec::new();
        assert_eq!(
            a.session.requests(link, &router.registry, &input, 1, &mut sent)?,
            input.len()
        );
        a.session.replies(link, &server.receive(&sent), &mut Vec::new())?;
    }
    assert!(!a.session.is_congested());
    Ok(())
}

#[test]
fn pipelines_of_several_clients_get_what_they_get_directly() {
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut router, mut clients) = (Router::new(2), [1, 2, 3].map(client));
        for step in 0..30 {
            let mut input = Vec::new();
            for _ in 0..random.usize(1..4) {
                let mut name = || ["a", "b", "c"][random.usize(..3)];
                let names = [name(), name(), name(), name()];
                let kind = random.u8(..20);
                let messages = names[..random.usize(1..=4)]
                    .iter()
                    .map(|name| match random.u8(..100) {
                        0 if seed % 30 == 0 => parse(name, &text(random.usize(..3), 300_000)),
                        0..30 => parse(name, &text(random.usize(..3), 0)),
                        30..35 => parse(name, "wrong;"),
                        35..65 => close(name),
                        _ => run(name),
                    });
                input.extend(match kind {
                    0 => query("deallocate all"),
                    1 => query(&format!("deallocate {}", names[0])),
                    2 => query(&format!("execute {}", names[0])),
                    _ => batch(&messages.collect::<Vec<_>>()),
                });
            }
            let result = router.relay(random.usize(..2), &mut clients[random.usize(..3)], &input);
            assert_eq!(
                result,
                Ok(true),
                "seed {seed}, step {step}: {}",
                input.escape_ascii()
            );
        }
        drop(clients);
        for backend in 0..2 {
            assert_eq!(router.relay(backend, &mut client(4), &query("select")), Ok(true));
            assert_eq!(router.backends[backend].1.kept(), 0, "seed {seed}");
        }
    }
}
