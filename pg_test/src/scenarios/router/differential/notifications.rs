//! The differential test for `LISTEN` and `NOTIFY`: each notification must reach the same clients as on a direct
//! connection, and at the same place among their other messages. Only in two cases may it come later, as the manual says:
//! if it arrives between two requests, and in a pipeline that adds a channel.

use anyhow::{Context, Result, ensure};

use super::{DATABASES, transcript};
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::runner::scenario::Stage;
use crate::scenarios::router::wire::{SYNC, Wire, execute, parse, query};
use crate::scenarios::router::{reconfigure, single};

const CLIENTS: usize = 4;
/// So many clients may be in a transaction, which leaves a backend for the others.
const MAX_OPEN: usize = 2;
const STEPS: usize = 1000;

/// The last two are the same channel, because the server truncates a name.
const CHANNELS: &[&str] = &[
    "a",
    "b",
    "\"A\"",
    "\"x, \"\"y\"\" %20;\"",
    "U&\"\\00e9\"",
    "a123456789b123456789c123456789d123456789e123456789f123456789g1234",
    "a123456789b123456789c123456789d123456789e123456789f123456789g12",
];

const COMMANDS: &[&str] = &[
    "BEGIN",
    "BEGIN",
    "COMMIT",
    "COMMIT AND CHAIN",
    "ROLLBACK",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "RELEASE s",
    "SELECT 1 / 0",
    "SELECT pg_listening_channels()",
    "SELECT pg_listening_channels()",
    "UNLISTEN *",
    "DISCARD ALL",
    "SELECT pg_advisory_lock_shared(1)",
    "SELECT pg_advisory_unlock_all()",
];

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    for (mode, size, seeds) in [("transaction", MAX_OPEN + 1, 1..4), ("session", CLIENTS, 4..5)] {
        let plan = Plan::nodes(1).with("ha.router_pool_size", &size.to_string());
        let cluster = single(stage, plan.with("ha.router_threads", "2"))?;
        let node = cluster.node(1)?;
        reconfigure(node, &[("ha.router", mode)])?;
        node.exec("CREATE ROLE app LOGIN")?;
        for database in DATABASES {
            node.exec(&format!("CREATE DATABASE {database}"))?;
            node.on(database).exec(
                "CREATE FUNCTION run(text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN EXECUTE $1; RETURN 1; END $$",
            )?;
        }
        let new = (0..stage.repetitions(0, 20)).map(|_| stage.random(0..u64::MAX));
        for seed in seeds.chain(new) {
            let mut run = Run {
                random: fastrand::Rng::with_seed(seed),
                history: Vec::new(),
            };
            run.run(node).with_context(|| {
                let last = &run.history[run.history.len().saturating_sub(40)..];
                format!("{mode} mode, seed {seed}, after\n{}", last.join("\n"))
            })?;
        }
        stage.release(&cluster);
    }
    Ok(())
}

struct Client {
    wires: [Wire; 2],
    is_open: bool,
}

struct Run {
    random: fastrand::Rng,
    history: Vec<String>,
}

impl Run {
    fn run(&mut self, node: &Node) -> Result<()> {
        let connect = || {
            let [direct, routed] = [(node.port, DATABASES[0]), (node.router_port(), DATABASES[1])]
                .map(|(port, database)| Wire::connect(port, "app", database, &[]));
            anyhow::Ok(Client {
                wires: [direct?, routed?],
                is_open: false,
            })
        };
        let mut clients = (0..CLIENTS).map(|_| connect()).collect::<Result<Vec<_>>>()?;
        for _ in 0..STEPS {
            let open: Vec<usize> = (0..CLIENTS).filter(|number| clients[*number].is_open).collect();
            let number = match self.random.usize(..CLIENTS) {
                any if open.len() >= MAX_OPEN => open[any % MAX_OPEN],
                any => any,
            };
            let client = &mut clients[number];
            if !client.is_open {
                client
                    .exchange(&query(""), 1, false)
                    .context("between two requests")?;
            }
            let (first, second) = (self.statement(), self.statement());
            let extended = |text: &str| [parse("", text), execute("")].concat();
            let (shown, request, readies) = match self.random.u8(..40) {
                0 => {
                    self.history.push(format!("{number}: logs in again"));
                    *client = connect()?;
                    continue;
                }
                1 if !client.is_open => {
                    let text = format!(
                        "SET client_encoding = {}",
                        self.pick(&["LATIN1", "UTF8", "UTF8", "SQL_ASCII"])
                    );
                    (text.clone(), query(&text), 1)
                }
                2..6 if !client.is_open => {
                    let listen = format!("LISTEN {}", self.pick(CHANNELS));
                    let texts = [
                        if self.random.bool() { listen } else { self.notify() },
                        self.notify(),
                        self.notify(),
                    ];
                    (
                        format!("pipeline {texts:?}"),
                        texts.map(|text| query(&text)).concat(),
                        3,
                    )
                }
                6..14 => (
                    format!("{first}; {second}"),
                    query(&format!("{first}; {second}")),
                    1,
                ),
                14..18 => (format!("extended {first}"), [&extended(&first), SYNC].concat(), 1),
                18..21 => {
                    let batch = [&extended(&first), &extended(&second), SYNC].concat();
                    (format!("extended {first} and {second}"), batch, 1)
                }
                21..26 if client.is_open => ("COMMIT".to_owned(), query("COMMIT"), 1),
                _ => (first.clone(), query(&first), 1),
            };
            self.history.push(format!("{number}: {shown}"));
            client.exchange(&request, readies, !shown.starts_with("pipeline [\"LISTEN"))?;
        }
        Ok(())
    }

    fn pick(&mut self, from: &[&'static str]) -> &'static str {
        from[self.random.usize(..from.len())]
    }

    fn notify(&mut self) -> String {
        match (self.random.u8(..4), self.history.len() % 7) {
            (0, number) => {
                format!("SELECT pg_notify('a', chr(233) || n) FROM generate_series({number}, 7) n")
            }
            (_, number) => format!("NOTIFY {}, '{number}'", self.pick(CHANNELS)),
        }
    }

    fn statement(&mut self) -> String {
        let text = match self.random.u8(..20) {
            0..4 => format!("LISTEN {}", self.pick(CHANNELS)),
            4 | 5 => format!("UNLISTEN {}", self.pick(CHANNELS)),
            6..14 => self.notify(),
            _ => return self.pick(COMMANDS).to_owned(),
        };
        match self.random.u8(..10) {
            0 => format!("SELECT run($r${text}$r$)"),
            1 => format!("DO $d$ BEGIN PERFORM run($r${text}$r$); END $d$"),
            2 => format!(
                "DO $d$ BEGIN PERFORM run($r${text}$r$); RAISE 'undo'; EXCEPTION WHEN others THEN END $d$"
            ),
            _ => text,
        }
    }
}

impl Client {
    /// With `is_in_place` each notification must have the same place among the other messages.
    fn exchange(&mut self, request: &[u8], readies: usize, is_in_place: bool) -> Result<()> {
        let mut answers = Vec::new();
        for wire in &mut self.wires {
            wire.send(&[request])?;
            let mut lines = transcript(wire, readies)?;
            lines.sort_by_key(|line| is_in_place || !line.starts_with("A "));
            answers.push(lines);
        }
        ensure!(
            answers[0] == answers[1],
            "direct {:#?}\nrouted {:#?}",
            answers[0],
            answers[1]
        );
        self.is_open = answers[0].last().is_some_and(|last| last != "Z I");
        Ok(())
    }
}
