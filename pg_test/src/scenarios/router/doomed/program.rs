//! Programs of requests for a doomed transaction, and the comparison of the router's answers with a plain server's.

use anyhow::{Context, Result, ensure};

use crate::harness::wire::{SYNC, Wire, execute, message, parse, query};
use crate::runner::scenario::Stage;

/// The router ends a connection at its tenth error.
const MAX_REQUESTS: u64 = 8;
/// No program has more statements. Each can have a savepoint, a cursor and a prepared statement of its own.
pub(super) const NAMES: usize = 32;

/// What a doomed transaction does with a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Harmless,
    Failing,
    Rollback,
    Commit,
}

#[derive(Debug)]
pub(super) struct Request {
    statements: Vec<(String, Class)>,
    is_text: bool,
    bytes: Vec<u8>,
}

/// The requests of one write.
pub(super) type Pipeline = Vec<Request>;

/// The tokens of the answer to one request.
type Transcript = Vec<String>;

struct Generator<'a> {
    stage: &'a Stage,
    names: usize,
    has_dropped_statements: bool,
    has_closed_cursors: bool,
}

impl Generator<'_> {
    fn one_in(&self, count: u64) -> bool {
        self.stage.random(0..count) == 0
    }

    fn statement(&mut self) -> (String, Class) {
        let name = self.names;
        self.names += 1;
        let (text, class) = match self.stage.random(0..40) {
            0..5 => ("SAVEPOINT s", Class::Harmless),
            5..8 => ("RELEASE SAVEPOINT s", Class::Harmless),
            8..16 => ("/* ; */ ROLLBACK TO s", Class::Harmless),
            16..20 if !self.has_dropped_statements => {
                return (format!("DEALLOCATE p{name}"), Class::Harmless);
            }
            20..22 if !self.has_closed_cursors => return (format!("CLOSE c{name}"), Class::Harmless),
            22 => ("DEALLOCATE PREPARE ALL", Class::Harmless),
            23 => ("close all", Class::Harmless),
            24 => ("BEGIN", Class::Harmless),
            25 => ("START TRANSACTION", Class::Harmless),
            26 => ("ROLLBACK", Class::Rollback),
            27 => ("ABORT AND CHAIN", Class::Rollback),
            28 => ("COMMIT", Class::Commit),
            29 => ("PREPARE TRANSACTION 'a'", Class::Commit),
            30..32 => ("SELECT 1 FROM t LIMIT 1", Class::Failing),
            32 => {
                return (
                    format!("INSERT INTO t VALUES (length('{:40000}'))", ""),
                    Class::Failing,
                );
            }
            _ => ("INSERT INTO t VALUES (1)", Class::Failing),
        };
        self.has_dropped_statements |= text.starts_with("DEALLOCATE");
        self.has_closed_cursors |= text.starts_with("close");
        (text.to_owned(), class)
    }

    /// A commit is a request's last statement: in status E a server would go on behind it. So is a rollback that is under
    /// way at the loss: the router fails what it had sent behind that.
    fn request(&mut self, is_under_way: bool) -> Request {
        let mut statements = Vec::new();
        for _ in 0..self.stage.random(1..5) {
            let (text, class) = self.statement();
            // Under way, a chain's block is doomed too, and a two-phase command has no outcome.
            let text = if is_under_way {
                text.replace(" AND CHAIN", "")
                    .replace("PREPARE TRANSACTION 'a'", "END")
            } else {
                text
            };
            statements.push((text, class));
            if class == Class::Commit || (class == Class::Rollback && is_under_way) {
                break;
            }
        }
        if self.one_in(16) {
            statements = vec![(String::new(), Class::Harmless)];
        }
        let is_text = self.one_in(2);
        let texts: Vec<_> = statements.iter().map(|(text, _)| text.as_str()).collect();
        let bytes = if is_text {
            query(&texts.join(";"))
        } else {
            self.batch(&texts)
        };
        Request {
            statements,
            is_text,
            bytes,
        }
    }

    fn batch(&mut self, texts: &[&str]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            let name = if self.one_in(3) {
                format!("n{}_{index}", self.names)
            } else {
                String::new()
            };
            bytes.extend(parse(&name, text));
            if self.one_in(4) {
                bytes.extend(message(b'D', &[b"S", name.as_bytes(), b"\0"]));
            }
            bytes.extend(execute(&name));
            if self.one_in(4) {
                bytes.extend(message(b'C', &[b"S", name.as_bytes(), b"\0"]));
            }
            if self.one_in(6) {
                bytes.extend(message(b'H', &[]));
            }
        }
        self.names += 1;
        [&bytes, SYNC].concat()
    }
}

impl Request {
    fn ends_block(&self) -> bool {
        let mut classes = self.statements.iter().map(|(_, class)| class);
        classes.any(|class| matches!(class, Class::Rollback | Class::Commit))
    }
}

/// A program. With `is_under_way`, its first pipeline is fit to be on the server when that is lost.
pub(super) fn draw(stage: &Stage, is_under_way: bool) -> Vec<Pipeline> {
    let mut generator = Generator {
        stage,
        names: 0,
        has_dropped_statements: false,
        has_closed_cursors: false,
    };
    let mut program = vec![Vec::new()];
    for _ in 0..MAX_REQUESTS {
        let is_under_way = is_under_way && program.len() == 1;
        let request = generator.request(is_under_way);
        let is_last = generator.one_in(2) || (is_under_way && request.ends_block());
        let last = program.len() - 1;
        program[last].push(request);
        if is_last {
            program.push(Vec::new());
        }
        if generator.names + 5 > NAMES {
            break;
        }
    }
    program
}

pub(super) fn send(client: &mut Wire, pipeline: &Pipeline) -> Result<()> {
    let messages: Vec<_> = pipeline.iter().map(|request| &request.bytes[..]).collect();
    client.send(&messages)
}

/// The next answer: each completion, error code and status, and the tag of any other message but rows and notices.
pub(super) fn transcript(client: &mut Wire) -> Result<Transcript> {
    let mut tokens = Vec::new();
    while let Some((tag, body)) = client.receive()? {
        let mut fields = body.split(|byte| *byte == 0).map(String::from_utf8_lossy);
        match tag {
            b'N' | b'S' | b'D' => {}
            b'C' => tokens.push(format!("<{}>", fields.next().unwrap_or_default())),
            b'I' => tokens.push("<>".to_owned()),
            b'E' => {
                // Difference 1: the router cannot describe a statement that will fail, so it fails its Parse already.
                while tokens
                    .pop_if(|token| ["1", "2", "t", "T", "n"].contains(&token.as_str()))
                    .is_some()
                {}
                tokens.extend(fields.find_map(|field| field.strip_prefix('C').map(str::to_owned)));
            }
            b'Z' => {
                tokens.extend(fields.next().map(String::from));
                return Ok(tokens);
            }
            _ => tokens.push(char::from(tag).to_string()),
        }
    }
    tokens.push("closed".to_owned());
    Ok(tokens)
}

/// Turns a plain server's answer into the router's, whose block has the error `code`. Returns whether the block is doomed
/// afterwards.
fn apply_differences(answer: &mut Transcript, request: &Request, code: &str) -> bool {
    let mut classes = request.statements.iter().map(|(_, class)| *class);
    for at in 0..answer.len() {
        let is_error = answer[at].len() == 5 && !answer[at].starts_with('<');
        if !(is_error || answer[at].starts_with('<')) {
            continue;
        }
        match classes.next() {
            Some(Class::Rollback) if !is_error => return false,
            // Difference 2: in status E a commit fails too, where a server would answer it with the tag ROLLBACK.
            Some(Class::Commit) => {
                answer.truncate(at);
                while answer.pop_if(|token| token.len() == 1 && token != "3").is_some() {}
                answer.extend([code, "I"].map(str::to_owned));
                return false;
            }
            // Difference 3: a statement that would fail in status T has the block's error in status E too, and not 25P02.
            Some(Class::Failing) => answer[at] = code.to_owned(),
            _ => {}
        }
    }
    true
}

/// Runs a program on both connections. The router's client has sent the first `sent` pipelines already.
pub(super) fn compare(
    program: &[Pipeline],
    sent: usize,
    routed: &mut Wire,
    plain: &mut Wire,
    code: &str,
) -> Result<()> {
    let mut is_doomed = true;
    let mut history = String::new();
    for (index, pipeline) in program.iter().enumerate() {
        send(plain, pipeline)?;
        if index >= sent {
            send(routed, pipeline)?;
        }
        for request in pipeline {
            let mut wanted = transcript(plain)?;
            is_doomed = is_doomed && apply_differences(&mut wanted, request, code);
            let got = transcript(routed)?;
            let texts: Vec<_> = request
                .statements
                .iter()
                .map(|(text, _)| format!("{text:.40}"))
                .collect();
            let form = if request.is_text { "text" } else { "batch" };
            history += &format!("\nwrite {index}, {form} {texts:?}: {}", got.join(" "));
            ensure!(
                got == wanted,
                "{history}\nand a plain server: {}",
                wanted.join(" ")
            );
        }
    }
    let left = "ROLLBACK; SELECT string_agg(name, ' ' ORDER BY name) FROM pg_prepared_statements WHERE name ~ '^p\\d'";
    routed.run("ROLLBACK")?;
    routed.check(left, &plain.run(left)?).map(drop).context(history)
}
