//! The loss of a backend at every byte of an answer. A client gets what a server would have sent, or an error that is true.

use pg_ha_router_api::backend::{BEGIN_WITH_REQUEST, BackendReport, REPORT};
use pg_ha_router_api::outcome::{Answer, Bookmark, Completion, Evidence, ServerRun, Tag};
use pg_ha_routing::session::{
    Crashes, Link, Loss, Need, Recovery, Registry, Session, conclude, recover, refuses_second_attempt,
};
use pg_ha_routing::wire::{self, HEADER, SqlError};

const BOOKMARK: Bookmark = Bookmark {
    nonce: 7,
    instance: 1,
    lineage: 1,
    timeline: 1,
    position: 100,
    request: 1,
};

const RUN: ServerRun = ServerRun {
    timeline: 1,
    instance: 1,
};
const NO_TAG: Answer = Answer::NotCommitted(Evidence::NoTag);

fn messages(all: &[(u8, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    all.iter()
        .for_each(|(tag, body)| wire::put(&mut out, *tag, &[body.as_bytes()]));
    out
}

fn report(bookmark: Option<Bookmark>, position: u64) -> String {
    let report = BackendReport {
        catalog: 1,
        retry: true,
        server_run: Some(RUN),
        position,
        bookmark,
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
    fn new(bookmark: Option<Bookmark>) -> Client {
        let mut client = Client {
            session: Session::new(1, 1, ";".into()),
            link: Link::default(),
            registry: Registry::default(),
            got: Vec::new(),
        };
        client.attach(bookmark);
        client
    }

    fn attach(&mut self, bookmark: Option<Bookmark>) {
        self.link = Link::default();
        assert!(self.link.note_parameter(report(bookmark, 0).as_bytes()).is_ok());
        self.link.tags.note_ready();
        self.session.attach(&mut self.link, &mut Vec::new());
        self.receive(&messages(&[(b'1', ""), (b'Z', "I")]));
    }

    /// Returns what the backend gets.
    fn send(&mut self, mut request: &[u8]) -> Vec<u8> {
        let mut sent = Vec::new();
        while !request.is_empty() {
            let mut part = Vec::new();
            let used = (self.session).requests(&mut self.link, &self.registry, request, 1, &mut part);
            assert!(used.as_ref().is_ok_and(|used| *used > 0), "{used:?}");
            request = &request[used.unwrap_or_default()..];
            sent.append(&mut part);
        }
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
        recover(&mut self.session, &mut self.link, Loss::default(), &mut self.got)
    }

    fn conclude(&mut self, answer: Answer) -> Result<Recovery, SqlError> {
        conclude(&mut self.session, &mut self.link, &answer, &mut self.got)
    }
}

fn committed(results: u32, flags: u8) -> Answer {
    let completion = Completion::parse(b"INSERT 0 2\0");
    let tag = Tag {
        completion,
        results,
        flags,
        request: BOOKMARK.request + 1,
        statements: 0,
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
                let mut client = Client::new(Some(BOOKMARK));
                client.send(&request);
                client.receive(&sent[..cut]);
                // The commit's own position lies behind its tag.
                let bookmark = Bookmark {
                    request: 2,
                    ..BOOKMARK
                };
                assert!(
                    matches!(client.lose(), Ok(Recovery::Ask(question)) if question.bookmark == bookmark)
                );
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
            assert_eq!(client.conclude(NO_TAG), Ok(Recovery::Resend(request.clone())));
            assert!(client.got.is_empty() && client.session.is_idle(), "cut at {cut}");
        }
    }
}

#[test]
fn a_request_is_sent_again_only_once() {
    let mut client = Client::new(Some(BOOKMARK));
    for is_first in [true, false, true] {
        client.send(&messages(&[INSERT]));
        assert!(matches!(client.lose(), Ok(Recovery::Ask(_))));
        let is_resent = matches!(client.conclude(NO_TAG), Ok(Recovery::Resend(_)));
        let got = std::mem::take(&mut client.got);
        let error = wire::error_field(got.get(HEADER..).unwrap_or_default(), b'C');
        assert_eq!(
            (is_resent, error),
            (is_first, (!is_first).then_some(&b"40001"[..]))
        );
        client.attach(Some(BOOKMARK));
    }
}

#[test]
fn what_cannot_be_proved_stays_unknown() {
    for (bookmark, request) in [
        // A backend without a synchronous standby.
        (None, messages(&[INSERT])),
        (
            Some(BOOKMARK),
            messages(&[(b'Q', "select \"ha\" . switchover ('n2')\0")]),
        ),
        (Some(BOOKMARK), messages(&[(b'Q', "commit prepared 'x'\0")])),
        (Some(BOOKMARK), query("begin; insert; prepare transaction 'x'")),
        (Some(BOOKMARK), query("alter system set a = 1")),
        (
            Some(BOOKMARK),
            query(&format!("{}; select ha.pause()", long_insert())),
        ),
    ] {
        let mut client = Client::new(bookmark);
        client.send(&request);
        assert_eq!(code(client.lose()), "08007", "{}", request.escape_ascii());
    }
    let answers = [Tag::AWAITS_GROUPS, Tag::UNLOGGED, Tag::PARTIAL, 32].map(|flags| committed(0, flags));
    for answer in answers
        .into_iter()
        .chain([committed(1, 0), Answer::Unknown(String::new())])
    {
        let mut client = Client::new(Some(BOOKMARK));
        client.send(&messages(&[INSERT]));
        assert!(matches!(client.lose(), Ok(Recovery::Ask(_))));
        assert_eq!(code(client.conclude(answer)), "08007");
        assert!(client.got.is_empty());
    }
}

#[test]
fn a_block_without_a_statement_begins_again_and_a_rollback_succeeds() {
    let begin = messages(&[(b'Q', "begin read only\0")]);
    let mut client = Client::new(Some(BOOKMARK));
    client.send(&begin);
    client.receive(&messages(&[(b'C', "BEGIN\0"), (b'Z', "T")]));
    client.got.clear();
    assert_eq!(client.lose(), Ok(Recovery::Done));
    client.attach(Some(BOOKMARK));
    let rollback = messages(&[(b'Q', "rollback\0")]);
    let marked = query(&format!("begin read only{BEGIN_WITH_REQUEST}"));
    assert_eq!(client.send(&rollback), [marked, rollback].concat());
    assert_eq!(client.lose(), Ok(Recovery::Done));
    assert_eq!(client.got, messages(&[(b'C', "ROLLBACK\0"), (b'Z', "I")]));
    assert!(client.session.is_idle());
}

impl Client {
    /// One that has lost a block with an insert.
    fn in_lost_block() -> Client {
        let mut client = Client::new(Some(BOOKMARK));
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
            loop {
                match self.session.advance(&self.registry, &input, 1, &mut self.got) {
                    Ok((used, Need::Input | Need::Silence(_))) => {
                        input.drain(..used);
                        break;
                    }
                    Ok((used, Need::Resend(header))) => _ = input.splice(..used, header),
                    Ok((_, Need::Backend)) => return self.take_answer() + "...",
                    Err(error) => return format!("{} closed {}", self.take_answer(), error.code),
                }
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
        (query("DEALLOCATE s"), "DEALLOCATE T"),
        (query("ROLLBACK TO s; RELEASE s"), "ROLLBACK RELEASE T"),
        (query("insert; commit"), "40001 E"),
        (
            query(&format!("SAVEPOINT s; {}; commit", long_insert())),
            "SAVEPOINT 40001 E",
        ),
        (
            query("create function f() returns int begin atomic select 1; end"),
            "40001 E",
        ),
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
        (query("ROLLBACK TO s; COMMIT; insert"), "ROLLBACK 40001 I"),
        (query("PREPARE TRANSACTION 'a'"), "40001 I"),
        (query(&format!("COMMIT; {}", long_insert())), "40001 I"),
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
        assert_eq!(client.ask_router(&query(&text)), "ROLLBACK...");
        assert!(client.session.is_idle());
    }
}

#[test]
fn a_long_text_is_answered_statement_by_statement_unless_one_has_no_end() {
    let mut client = Client::in_lost_block();
    let answer = client.ask_router(&query(&"SAVEPOINT s;".repeat(10_000)));
    assert!(answer == "SAVEPOINT ".repeat(10_000) + "T");
    let hidden = format!("/* {} */ COMMIT", long_insert());
    assert_eq!(client.ask_router(&query(&hidden)), " closed 40001");
}

#[test]
fn a_bind_that_is_left_in_front_of_a_rollback_does_not_fail_that() {
    let mut client = Client::in_lost_block();
    let bind = messages(&[EXTENDED[1], (b'H', "")]);
    assert_eq!(
        client.ask_router(&synced(&[bind.clone(), messages(&[EXTENDED[3]])])),
        "2 40001 E"
    );
    assert_eq!(
        client.ask_router(&[bind, query("ROLLBACK TO s")].concat()),
        "2 ROLLBACK T"
    );
}

#[test]
fn the_tenth_error_without_a_rollback_to_ends_the_connection() {
    let mut client = Client::in_lost_block();
    for last in [("ROLLBACK TO s", "ROLLBACK T"), ("insert", " closed 40001")] {
        for _ in 0..3 {
            assert_eq!(client.ask_router(&query("insert")), "40001 E");
            assert_eq!(client.ask_router(&query("RELEASE s")), "25P02 E");
            assert_eq!(client.ask_router(&query("BEGIN")), "25P02 E");
        }
        assert_eq!(client.ask_router(&query(last.0)), last.1);
    }
}

/// What has reached the router, such as `1 2 n C T D Z`. A `C` is the completion of one insert.
fn replies(tags: &str) -> Vec<u8> {
    let body = |tag| match tag {
        b'C' => "INSERT 0 1\0",
        b'T' | b'D' | b't' => "\0\0",
        b'E' => "VERROR\0C23505\0\0",
        b'Z' => "I",
        _ => "",
    };
    let all: Vec<_> = tags
        .bytes()
        .filter(|tag| *tag != b' ')
        .map(|tag| (tag, body(tag)))
        .collect();
    messages(&all)
}

/// A committed tag, after so many completions and results.
fn tagged(statements: u32, results: u32, completion: &str) -> Answer {
    let tag = Tag {
        request: BOOKMARK.request + 1,
        completion: Completion::parse(completion.as_bytes()),
        results,
        statements,
        ..Tag::default()
    };
    Answer::Committed(tag, 0)
}

impl Client {
    fn in_block() -> Client {
        let mut client = Client::new(None);
        client.send(&query("begin; insert"));
        client.receive(&messages(&[
            (
                b'S',
                &report(
                    Some(Bookmark {
                        request: 2,
                        ..BOOKMARK
                    }),
                    0,
                ),
            ),
            (b'Z', "T"),
        ]));
        client.got.clear();
        client
    }

    /// Sends a request and loses the backend. Gives what the client gets, and how that ends: `asked` if the primary was
    /// asked, `again` for a second attempt, `closed` and the SQLSTATE for the end of the connection.
    fn outcome(&mut self, request: &[u8], received: &str, answer: &Answer) -> String {
        self.send(request);
        self.receive(&replies(received));
        let mut words = Vec::new();
        let mut result = self.lose();
        if matches!(result, Ok(Recovery::Ask(_))) {
            words.push("asked".to_owned());
            result = self.conclude(answer.clone());
        }
        words.push(self.take_answer());
        match result {
            Ok(Recovery::Resend(again)) if again == request => words.push("again".to_owned()),
            Err(error) => words.push(format!("closed {}", error.code)),
            result => assert_eq!(result, Ok(Recovery::Done)),
        }
        words.retain(|word| !word.is_empty());
        words.join(" ")
    }
}

fn insert() -> Vec<u8> {
    run("", "", "insert")
}

#[test]
fn a_request_that_commits_once_is_answered_by_its_tag() {
    let limited = messages(&[EXTENDED[0], EXTENDED[1], (b'E', "\0\0\0\0\x01"), (b'S', "")]);
    let block = synced(&[run("", "", "begin"), insert(), run("", "", "commit")]);
    for (request, received, answer, wanted) in [
        (
            query(&long_insert()),
            "",
            tagged(0, 0, "INSERT 0 7\0"),
            "INSERT 0 7 I",
        ),
        (
            query("insert; notify n"),
            "C",
            tagged(1, 0, "NOTIFY\0"),
            "INSERT 0 1 NOTIFY I",
        ),
        (query("call p()"), "", tagged(0, 0, "CALL\0"), "CALL I"),
        (
            query("copy t from stdin"),
            "G",
            tagged(0, 1, "COPY 3\0"),
            "G COPY 3 I",
        ),
        (limited, "1 2 D", tagged(1, 1, ""), "1 2 D s I"),
        (
            synced(&[insert(), insert()]),
            "1 2 n C 1 2 n C",
            tagged(2, 0, "\0"),
            "1 2 n INSERT 0 1 1 2 n INSERT 0 1 I",
        ),
        (
            block,
            "1 2 n C 1 2 n C",
            tagged(2, 0, "COMMIT\0"),
            "1 2 n INSERT 0 1 1 2 n INSERT 0 1 1 2 n COMMIT I",
        ),
    ] {
        let mut client = Client::new(Some(BOOKMARK));
        assert_eq!(
            client.outcome(&request, received, &answer),
            format!("asked {wanted}")
        );
        assert!(client.session.is_idle(), "{wanted}");
    }
}

#[test]
fn a_request_stays_unknown_if_its_tag_does_not_cover_all_of_it() {
    let commit = run("", "", "commit");
    let aborted = Answer::NotCommitted(Evidence::AbortedTag);
    for (request, received, answer) in [
        (query("insert; commit; insert"), "C", tagged(1, 0, "COMMIT\0")),
        (
            synced(&[insert(), commit.clone(), insert()]),
            "1 2 n C",
            tagged(1, 0, "COMMIT\0"),
        ),
        (
            synced(&[insert(), commit, messages(&[(b'P', "\0select\0\0\0")])]),
            "1 2 n C",
            tagged(1, 0, "COMMIT\0"),
        ),
        // Completions or rows were lost with the host.
        (synced(&[insert(), insert()]), "", tagged(2, 0, "INSERT 0 1\0")),
        (query("select; insert"), "T C", tagged(1, 2, "INSERT 0 1\0")),
        // The server has found other statements than the router.
        (query("insert"), "", tagged(1, 0, "INSERT 0 1\0")),
        // The COMMIT behind an INSERT may have gone through.
        (
            [query("insert"), query("insert")].concat(),
            "",
            tagged(0, 0, "INSERT 0 1\0"),
        ),
        ([query("insert"), query("insert")].concat(), "", aborted),
    ] {
        let outcome = Client::new(Some(BOOKMARK)).outcome(&request, received, &answer);
        assert_eq!(outcome, "asked closed 08007", "{}", request.escape_ascii());
    }
}

#[test]
fn a_request_outside_a_block_that_has_not_committed_fails_or_is_sent_again() {
    let reset = "SELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;";
    let flush = messages(&[(b'H', "")]);
    for (request, received, wanted, without_retry) in [
        (query("insert"), "", "asked again", "asked 40001 I"),
        (query(reset), "T D C", "asked again", "asked closed 08007"),
        (query("-- ping"), "", "again", "again"),
        (query("BEGIN"), "", "again", "again"),
        (query("DISCARD ALL"), "", "again", "again"),
        (query("begin; insert"), "C", "again", "INSERT 0 1 40001 E"),
        (query("begin; insert"), "", "again", "BEGIN 40001 E"),
        (query(&long_insert()), "", "asked 40001 I", "asked 40001 I"),
        (query("call p()"), "", "asked 40001 I", "asked 40001 I"),
        (
            query("copy t from stdin"),
            "G",
            "asked G 40001 I",
            "asked G 40001 I",
        ),
        (
            synced(&[insert(), insert()]),
            "",
            "asked 40001 I",
            "asked 40001 I",
        ),
        (
            synced(&[insert(), insert()]),
            "1 2 n C 1 2 n C",
            "asked 1 2 n INSERT 0 1 1 2 n 40001 I",
            "asked 1 2 n INSERT 0 1 1 2 n 40001 I",
        ),
        ([insert(), insert(), flush].concat(), "", "40001", "40001"),
        (
            [query("insert"), query("begin")].concat(),
            "",
            "asked 40001 I BEGIN T",
            "asked 40001 I BEGIN T",
        ),
    ] {
        for (retry, wanted) in [(true, wanted), (false, without_retry)] {
            let mut client = Client::new(Some(BOOKMARK));
            client.session.preferences.retry = retry;
            let start = request[..request.len().min(80)].escape_ascii();
            assert_eq!(client.outcome(&request, received, &NO_TAG), wanted, "{start}");
        }
    }
}

#[test]
fn the_last_completion_of_a_long_batch_waits_for_its_outcome() {
    let report = messages(&[(b'S', &report(None, 500))]);
    let notice = messages(&[(b'N', "VNOTICE\0C00000\0\0")]);
    // The answer begins before the Sync, or is too long to be held back.
    for (early, late) in [(400, 1), (0, 3000)] {
        let count = early + late;
        let but_last = "1 2 n INSERT 0 1 ".repeat(count - 1) + "1 2 n";
        let committed = tagged(count as u32, 0, "\0");
        for (trailer, answer, wanted) in [
            (&report, &NO_TAG, "40001 I"),
            (&report, &committed, "INSERT 0 1 I"),
            (&notice, &committed, "INSERT 0 1 N I"),
        ] {
            for piece in [7, 8192, usize::MAX] {
                let mut client = Client::new(Some(BOOKMARK));
                client.send(&insert().repeat(early));
                client.receive(&replies("1 2 n C").repeat(early));
                client.send(&synced(&[insert().repeat(late)]));
                let mut input = Vec::new();
                for bytes in replies("1 2 n C").repeat(late).chunks(piece) {
                    input.extend_from_slice(bytes);
                    let used = (client.session).replies(&mut client.link, &input, &mut client.got);
                    input.drain(..used.unwrap());
                }
                client.receive(trailer);
                assert!(matches!(client.lose(), Ok(Recovery::Ask(_))));
                assert_eq!(client.conclude(answer.clone()), Ok(Recovery::Done));
                assert_eq!(
                    client.take_answer().strip_prefix(&but_last).map(str::trim),
                    Some(wanted)
                );
            }
        }
    }
}

#[test]
fn a_write_behind_a_begin_that_may_have_failed_is_asked_about() {
    let request = [query("begin"), query("insert")].concat();
    for (received, wanted) in [("", "asked closed 08007"), ("E Z", "asked 23505 I closed 08007")] {
        let outcome = Client::new(Some(BOOKMARK)).outcome(&request, received, &tagged(0, 0, "INSERT 0 1\0"));
        assert_eq!(outcome, wanted);
    }
}

#[test]
fn a_request_within_a_block_is_asked_about_only_if_it_can_commit() {
    let fetch = messages(&[(b'E', "C_1\0\0\0\0\x05"), (b'S', "")]);
    let json = r#"insert into t values ('{"a": "b;\"c"}')"#;
    for (request, received, wanted) in [
        (query(&long_insert()), "", "40001 E"),
        (query(json), "", "40001 E"),
        (synced(&[run("", "", &long_insert())]), "", "40001 E"),
        (
            query("close c; notify n; call p(); create table t (); select ha.f()"),
            "",
            "CLOSE CURSOR 40001 E",
        ),
        (query("copy t from stdin"), "G", "G 40001 E"),
        (fetch, "D", "D 40001 E"),
        (synced(&[close("s")]), "", "3 T"),
        ([query("insert"), query("insert")].concat(), "", "40001 E 40001 E"),
        (query("commit"), "", "asked 40001 I"),
        (query("commit and chain"), "", "asked 40001 I"),
        (synced(&[run("c", "p", "commit")]), "", "asked 1 2 n 40001 I"),
        (query(&format!("{}; commit", long_insert())), "", "asked 40001 E"),
        (query("release s; commit"), "", "asked RELEASE 40001 I"),
        (query("insert"), "C", "INSERT 0 1 T"),
        (
            query("insert; savepoint s; insert"),
            "C",
            "INSERT 0 1 SAVEPOINT 40001 E",
        ),
        (
            [query("insert; rollback"), query("rollback to s")].concat(),
            "E",
            "23505 E ROLLBACK T",
        ),
        (
            [query("rollback"), query("select 1")].concat(),
            "",
            "asked ROLLBACK I 40001 I",
        ),
        (
            [query("insert"), query("commit")].concat(),
            "",
            "asked 40001 E 40001 I",
        ),
        (
            query("commit; begin; insert"),
            "C",
            "asked INSERT 0 1 closed 40001",
        ),
        (
            synced(&[insert(), run("", "", "commit")]),
            "E",
            "asked 23505 closed 40001",
        ),
    ] {
        let mut client = Client::in_block();
        let start = request[..request.len().min(80)].escape_ascii();
        assert_eq!(client.outcome(&request, received, &NO_TAG), wanted, "{start}");
        if wanted.ends_with(['E', 'T']) {
            assert_eq!(client.ask_router(&query("commit")), "40001 I", "{start}");
        }
    }
}

#[test]
fn a_batch_whose_statements_are_all_answered_fails_at_its_next_message() {
    for (next, wanted) in [(synced(&[]), "40001 I"), (synced(&[insert()]), "40001 I")] {
        let mut client = Client::new(Some(BOOKMARK));
        let request = [insert(), messages(&[(b'H', "")])].concat();
        assert_eq!(client.outcome(&request, "1 2 n C", &NO_TAG), "1 2 n INSERT 0 1");
        assert_eq!(client.ask_router(&next), wanted);
        assert!(client.session.is_idle());
    }
}

#[test]
fn a_statement_that_was_prepared_without_a_sync_is_sent_again_alone() {
    let mut client = Client::new(Some(BOOKMARK));
    client.send(&messages(&[EXTENDED[0], (b'D', "S\0"), (b'H', "")]));
    client.receive(&replies("1 t n"));
    client.got.clear();
    let request = messages(&[EXTENDED[1], EXTENDED[3], EXTENDED[4]]);
    assert_eq!(client.outcome(&request, "", &NO_TAG), "asked again");
}

#[test]
fn a_request_that_may_have_crashed_its_server_does_not_run_again() {
    let shutdown = messages(&[(b'E', "VFATAL\0C57P01\0\0")]);
    let crash = messages(&[(b'N', "VWARNING\0C57P02\0\0")]);
    for (last_words, timeline, instance, is_refused) in [
        (&[][..], 1, 2, true),
        (&[], 2, 2, false),
        (&crash, 2, 2, true),
        (&[], 1, 1, false),
        (&shutdown, 1, 2, false),
    ] {
        let mut client = Client::new(Some(BOOKMARK));
        let request = query("begin; insert");
        client.send(&request);
        client.receive(last_words);
        assert_eq!(client.lose(), Ok(Recovery::Resend(request.clone())));
        let report = BackendReport {
            catalog: 1,
            server_run: Some(ServerRun { timeline, instance }),
            ..BackendReport::default()
        };
        let crashes = Crashes::default();
        crashes.note(&client.link);
        let mut next = Link::default();
        assert!(
            next.note_parameter(format!("{REPORT}\0{}\0", report.encode()).as_bytes())
                .is_ok()
        );
        assert_eq!(
            refuses_second_attempt(&mut client.session, &next, &crashes),
            Ok(is_refused)
        );
        assert_eq!(
            client.ask_router(&request),
            if is_refused { "BEGIN 40001 E" } else { "..." }
        );
    }
}

#[test]
fn a_client_may_undo_an_ordinary_error_before_it_hears_of_the_loss() {
    for (in_flight, outcome) in [(Vec::new(), ""), (query("ROLLBACK TO s"), "ROLLBACK T")] {
        let mut client = Client::in_block();
        client.send(&query("insert"));
        client.receive(&[replies("E"), messages(&[(b'Z', "E")])].concat());
        client.got.clear();
        assert_eq!(client.outcome(&in_flight, "", &NO_TAG), outcome);
        assert_eq!(
            client.ask_router(&query("ROLLBACK TO s; RELEASE s")),
            "ROLLBACK RELEASE T"
        );
        assert_eq!(client.ask_router(&query("commit")), "40001 I");
    }
}

impl Client {
    /// Passes on as much as the session takes before its backend answers, and gives the rest.
    fn offer(&mut self, input: &[u8]) -> Vec<u8> {
        let used = (self.session).requests(&mut self.link, &self.registry, input, 1, &mut Vec::new());
        input[used.unwrap_or_default()..].to_vec()
    }
}

/// Each with its answer.
fn harmless_requests() -> [(Vec<u8>, &'static str); 4] {
    let prepare = messages(&[(b'P', "\0select\0\0\0"), (b'D', "S\0")]);
    [
        (synced(&[]), "Z"),
        (synced(&[close("s")]), "3 Z"),
        (synced(&[prepare]), "1 t n Z"),
        (query("-- ping"), "I Z"),
    ]
}

#[test]
fn a_harmless_request_behind_a_commit_leaves_its_outcome_known() {
    let flush = messages(&[(b'H', "")]);
    for (harmless, _) in harmless_requests() {
        for (answer, wanted) in [
            (tagged(0, 0, "COMMIT\0"), "asked COMMIT I"),
            (NO_TAG, "asked 40001 I"),
        ] {
            let mut client = Client::in_block();
            let rest = client.offer(&[query("commit"), flush.clone(), harmless.clone()].concat());
            assert_eq!(client.outcome(&[], "", &answer), wanted);
            assert_eq!(rest, harmless);
        }
    }
}

#[test]
fn a_request_waits_for_a_harmless_one_before_it() {
    for (harmless, answer) in harmless_requests() {
        let mut client = Client::new(Some(BOOKMARK));
        let rest = client.offer(&[harmless.clone(), harmless, query("insert")].concat());
        assert!(rest == query("insert") && client.session.is_congested());
        client.receive(&replies(answer).repeat(2));
        client.got.clear();
        assert_eq!(client.outcome(&rest, "", &NO_TAG), "asked again");
    }
}

#[test]
fn a_lost_sync_does_not_use_up_the_second_attempt_of_the_next_request() {
    let mut client = Client::new(Some(BOOKMARK));
    assert_eq!(client.outcome(&synced(&[]), "", &NO_TAG), "again");
    assert_eq!(client.ask_router(&synced(&[])), "I");
    client.attach(Some(BOOKMARK));
    assert_eq!(client.outcome(&query("insert"), "", &NO_TAG), "asked again");
}

#[test]
fn the_other_backends_of_a_dying_server_do_not_use_up_the_second_attempt() {
    for text in ["-- ping", "BEGIN", "DISCARD ALL", "begin; insert"] {
        let mut client = Client::new(Some(BOOKMARK));
        for is_sequel in [false].into_iter().chain([true; 300]) {
            client.send(&query(text));
            let loss = Loss {
                is_sequel,
                ..Loss::default()
            };
            let recovery = recover(&mut client.session, &mut client.link, loss, &mut client.got);
            assert_eq!(recovery, Ok(Recovery::Resend(query(text))));
            client.attach(Some(BOOKMARK));
        }
        let is_resent = client.outcome(&query(text), "", &NO_TAG) == "again";
        assert_eq!(is_resent, text == "-- ping");
    }
}
