//! The loss of a backend at every byte of an answer. A client gets what a server would have sent, or an error that is true.

use pg_ha_router_api::backend::{BackendReport, REPORT};
use pg_ha_router_api::outcome::{Answer, Completion, Tag, Trail};
use pg_ha_routing::session::{Link, Loss, Need, Recovery, Registry, Session};
use pg_ha_routing::wire::{self, HEADER, SqlError};

const TRAIL: Trail = Trail {
    token: 7,
    instance: 1,
    lineage: 1,
    timeline: 1,
    position: 100,
    request: 1,
};

fn messages(all: &[(u8, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    all.iter()
        .for_each(|(tag, body)| wire::put(&mut out, *tag, &[body.as_bytes()]));
    out
}

fn report(trail: Option<Trail>, position: u64) -> String {
    let report = BackendReport {
        catalog: 1,
        pool_limit: Some(0),
        retry: true,
        reports_pins_at_once: true,
        position,
        trail,
        ..BackendReport::default()
    };
    format!("{REPORT}\0{}\0", report.encode())
}

/// A session on a backend, and all that its client has got.
struct Client {
    session: Session,
    link: Link,
    registry: Registry,
    got: Vec<u8>,
}

impl Client {
    fn new(trail: Option<Trail>) -> Client {
        let mut client = Client {
            session: Session::new(1, 1, ";".into()),
            link: Link::default(),
            registry: Registry::default(),
            got: Vec::new(),
        };
        client.attach(trail);
        client
    }

    fn attach(&mut self, trail: Option<Trail>) {
        self.link = Link::default();
        assert!(self.link.note_parameter(report(trail, 0).as_bytes()).is_ok());
        self.link.note_ready();
        self.session.attach(&mut self.link, &mut Vec::new());
        self.receive(&messages(&[(b'1', ""), (b'Z', "I")]));
    }

    /// Returns what the backend gets.
    fn send(&mut self, request: &[u8]) -> Vec<u8> {
        let mut sent = Vec::new();
        let used = (self.session).requests(&mut self.link, &self.registry, request, 1, &mut sent);
        assert_eq!(used, Ok(request.len()));
        sent
    }

    fn receive(&mut self, replies: &[u8]) {
        assert!(
            self.session
                .replies(&mut self.link, replies, &mut self.got)
                .is_ok()
        );
    }

    fn lose(&mut self) -> Result<Recovery, SqlError> {
        self.session
            .recover(&mut self.link, Loss::default(), &mut self.got)
    }

    fn conclude(&mut self, answer: Answer) -> Result<Recovery, SqlError> {
        self.session.conclude(&mut self.link, &answer, &mut self.got)
    }
}

fn committed(results: u32, flags: u8) -> Answer {
    let completion = Completion::parse(b"INSERT 0 2\0");
    let tag = Tag {
        completion,
        results,
        flags,
        ..Tag::default()
    };
    Answer::Committed(tag, 0)
}

fn code(result: Result<Recovery, SqlError>) -> String {
    result.err().map(|error| error.code).unwrap_or_default()
}

const INSERT: (u8, &str) = (b'Q', "insert\0");
const EXTENDED: [(u8, &str); 5] = [
    (b'P', "\0insert\0\0\0"),
    (b'B', "\0\0\0\0\0\0\0\0"),
    (b'D', "P\0"),
    (b'E', "\0\0\0\0\0"),
    (b'S', ""),
];
const ROWS: [(u8, &str); 3] = [(b'T', "\0\0"), (b'D', "\0\0first"), (b'D', "\0\0second")];

#[test]
fn an_answer_that_is_cut_anywhere_is_completed_or_sent_again_or_stays_unknown() {
    let parsed = [(b'1', ""), (b'2', "")];
    for (request, start, results) in [
        (messages(&[INSERT]), Vec::new(), 0),
        (messages(&[INSERT]), messages(&ROWS), 3),
        (
            messages(&EXTENDED),
            messages(&[parsed[0], parsed[1], (b'n', "")]),
            0,
        ),
        (
            messages(&EXTENDED),
            [messages(&parsed), messages(&ROWS)].concat(),
            3,
        ),
    ] {
        let (completion, ready) = ((b'C', "INSERT 0 2\0"), (b'Z', "I"));
        let plain = [start.clone(), messages(&[completion, ready])].concat();
        let sent = [
            start.clone(),
            messages(&[completion, (b'S', &report(None, 500)), ready]),
        ]
        .concat();
        for cut in 0..sent.len() {
            let lost = || {
                let mut client = Client::new(Some(TRAIL));
                client.send(&request);
                client.receive(&sent[..cut]);
                // The commit's own position lies behind its tag.
                let trail = Trail { request: 2, ..TRAIL };
                assert!(matches!(client.lose(), Ok(Recovery::Ask(question)) if question.trail == trail));
                client
            };
            let mut client = lost();
            match client.conclude(committed(results, 0)) {
                Ok(_) => assert!(client.got == plain && client.session.is_idle(), "cut at {cut}"),
                result => assert!(
                    code(result) == "08007" && results > 0 && cut < start.len(),
                    "cut at {cut}"
                ),
            }
            let mut client = lost();
            assert_eq!(
                client.conclude(Answer::NotCommitted),
                Ok(Recovery::Resend(request.clone()))
            );
            assert!(client.got.is_empty() && client.session.is_idle(), "cut at {cut}");
        }
    }
}

#[test]
fn a_request_is_sent_again_only_once() {
    let mut client = Client::new(Some(TRAIL));
    for is_first in [true, false, true] {
        client.send(&messages(&[INSERT]));
        assert!(matches!(client.lose(), Ok(Recovery::Ask(_))));
        let is_resent = matches!(client.conclude(Answer::NotCommitted), Ok(Recovery::Resend(_)));
        let got = std::mem::take(&mut client.got);
        let error = wire::error_field(got.get(HEADER..).unwrap_or_default(), b'C');
        assert_eq!(
            (is_resent, error),
            (is_first, (!is_first).then_some(&b"40001"[..]))
        );
        client.attach(Some(TRAIL));
    }
}

#[test]
fn what_cannot_be_proved_stays_unknown() {
    let execute = &EXTENDED[1..4];
    for (trail, request) in [
        // A backend of release 0.5.0, or one without a synchronous standby.
        (None, messages(&[INSERT])),
        (Some(TRAIL), messages(&[INSERT, INSERT])),
        (Some(TRAIL), messages(&EXTENDED[..4])),
        (
            Some(TRAIL),
            messages(&[&EXTENDED[..4], execute, &EXTENDED[4..]].concat()),
        ),
        (
            Some(TRAIL),
            messages(&[(b'Q', "select \"ha\" . switchover ('n2')\0")]),
        ),
        (Some(TRAIL), messages(&[(b'Q', "commit prepared 'x'\0")])),
        (Some(TRAIL), messages(&[(b'Q', "call p()\0")])),
    ] {
        let mut client = Client::new(trail);
        client.send(&request);
        assert_eq!(code(client.lose()), "08007", "{}", request.escape_ascii());
    }
    let answers = [Tag::AWAITS_GROUPS, Tag::UNLOGGED, 16].map(|flags| committed(0, flags));
    for answer in answers
        .into_iter()
        .chain([committed(1, 0), Answer::Unknown(String::new())])
    {
        let mut client = Client::new(Some(TRAIL));
        client.send(&messages(&[INSERT]));
        assert!(matches!(client.lose(), Ok(Recovery::Ask(_))));
        assert_eq!(code(client.conclude(answer)), "08007");
        assert!(client.got.is_empty());
    }
}

#[test]
fn a_block_without_a_statement_begins_again_and_a_rollback_succeeds() {
    let begin = messages(&[(b'Q', "begin read only\0")]);
    let mut client = Client::new(Some(TRAIL));
    client.send(&begin);
    client.receive(&messages(&[(b'C', "BEGIN\0"), (b'Z', "T")]));
    client.got.clear();
    assert_eq!(client.lose(), Ok(Recovery::Done));
    client.attach(Some(TRAIL));
    let rollback = messages(&[(b'Q', "rollback\0")]);
    assert_eq!(client.send(&rollback), [begin, rollback].concat());
    assert_eq!(client.lose(), Ok(Recovery::Done));
    assert_eq!(client.got, messages(&[(b'C', "ROLLBACK\0"), (b'Z', "I")]));
    assert!(client.session.is_idle());
}

impl Client {
    /// One that has lost a block with an insert.
    fn in_lost_block() -> Client {
        let mut client = Client::new(Some(TRAIL));
        for (text, completion) in [("BEGIN\0", "BEGIN\0"), ("insert\0", "INSERT 0 1\0")] {
            client.send(&messages(&[(b'Q', text)]));
            client.receive(&messages(&[(b'C', completion), (b'Z', "T")]));
        }
        assert_eq!(client.lose(), Ok(Recovery::Done));
        client.got.clear();
        client
    }

    /// What the router answers by itself, if the messages arrive in pieces. `...` means that it needs a backend.
    fn ask_router(&mut self, request: &[u8]) -> String {
        let mut input = Vec::new();
        for piece in request.chunks(1000) {
            input.extend_from_slice(piece);
            match self.session.advance(&self.registry, &input, 1, &mut self.got) {
                Ok((used, Need::Input)) => _ = input.drain(..used),
                _ => return self.take_answer() + "...",
            }
        }
        self.take_answer()
    }

    /// What the client has got: each message's tag, or its SQLSTATE, completion or status.
    fn take_answer(&mut self) -> String {
        let got = std::mem::take(&mut self.got);
        let mut rest = &got[..];
        let mut words = Vec::new();
        while let Ok(Some((tag, body))) = wire::message(rest, usize::MAX) {
            rest = &rest[HEADER + body.len()..];
            words.push(match tag {
                b'E' => SqlError::parse(body).code,
                b'C' | b'Z' => String::from_utf8_lossy(body).replace('\0', ""),
                _ => char::from(tag).to_string(),
            });
        }
        words.join(" ")
    }
}

fn query(text: &str) -> Vec<u8> {
    messages(&[(b'Q', &format!("{text}\0"))])
}

/// Parse, Bind, Describe and Execute.
fn run(statement: &str, portal: &str, text: &str) -> Vec<u8> {
    messages(&[
        (b'P', &format!("{statement}\0{text}\0\0\0")),
        (b'B', &format!("{portal}\0{statement}\0\0\0\0\0\0\0")),
        (b'D', &format!("P{portal}\0")),
        (b'E', &format!("{portal}\0\0\0\0\0")),
    ])
}

fn synced(parts: &[Vec<u8>]) -> Vec<u8> {
    [parts.concat(), messages(&[(b'S', "")])].concat()
}

fn close(statement: &str) -> Vec<u8> {
    messages(&[(b'C', &format!("S{statement}\0"))])
}

/// An insert that is longer than any text that the router keeps.
fn long_insert() -> String {
    format!("insert into t values ('{}')", r#"{"a": "b;\"c"}"#.repeat(100_000))
}

#[test]
fn a_lost_block_cannot_commit_whichever_errors_its_client_ignores() {
    let between = [
        (query("DEALLOCATE s"), "40001 E"),
        (query("ROLLBACK TO s; RELEASE s"), "40001 E"),
        (query("select 1; rollback; commit"), "40001 E"),
        (query(&long_insert()), "40001 E"),
        (synced(&[run("", "", "insert"), run("", "", "commit")]), "40001 E"),
        (synced(&[close("s")]), "3 T"),
        (synced(&[messages(&[(b'P', "c\0commit\0\0\0")])]), "1 T"),
        (synced(&[messages(&[(b'P', "\0rollback\0\0\0")])]), "1 T"),
    ];
    let commits = [
        (query("COMMIT"), "40001 I"),
        (query("/* a */ END AND CHAIN"), "40001 I"),
        (query("RELEASE s; COMMIT"), "40001 I"),
        (query("PREPARE TRANSACTION 'a'"), "40001 I"),
        (query(&format!("{}; commit", long_insert())), "40001 I"),
        (synced(&[run("", "", "commit")]), "1 2 n 40001 I"),
        (synced(&[run("d", "p", "commit")]), "1 2 n 40001 I"),
    ];
    for (request, answer) in &between {
        for (commit, failure) in &commits {
            let mut client = Client::in_lost_block();
            assert_eq!(client.ask_router(request), *answer);
            client.ask_router(request);
            assert_eq!(client.ask_router(commit), *failure);
            assert_eq!(client.ask_router(&query("select 1")), "...");
            assert!(client.session.is_idle());
        }
    }
}

#[test]
fn a_rollback_ends_a_lost_block() {
    for (rollback, answer) in [
        (query("ROLLBACK"), "ROLLBACK I"),
        (query("ROLLBACK AND CHAIN"), "ROLLBACK T"),
        (synced(&[run("r", "", "abort")]), "1 2 n ROLLBACK I"),
    ] {
        let mut client = Client::in_lost_block();
        assert_eq!(client.ask_router(&rollback), answer);
        assert_eq!(client.ask_router(&query("commit")), "...");
    }
    for text in [
        "ROLLBACK; RESET ALL".to_owned(),
        format!("ROLLBACK; {}", long_insert()),
    ] {
        let mut client = Client::in_lost_block();
        assert_eq!(client.ask_router(&query(&text)), "...");
        client.attach(Some(TRAIL));
        assert!(client.send(&query(&text)) == [query("BEGIN"), query(&text)].concat());
    }
}

#[test]
fn a_block_on_a_backend_that_hides_its_locks_ends_with_its_connection() {
    for in_flight in [Vec::new(), query("select 1"), query("rollback")] {
        let mut client = Client::new(Some(TRAIL));
        let earlier_release = format!("{REPORT}\x000 600 0  1 0 0  0 0\0");
        client.send(&query("begin; select pg_advisory_lock(1)"));
        client.receive(&messages(&[(b'S', &earlier_release), (b'Z', "T")]));
        client.send(&in_flight);
        assert_eq!(code(client.lose()), "40001");
    }
}
