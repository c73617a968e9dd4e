//! Each form of a request that commits once, before and after its commit. A direct connection's answer is the measure.

use anyhow::{Context, Result, ensure};

use super::super::wire::{Answer, SYNC, Wire, bind, execute, message, parse, query};
use super::Shop;
use crate::harness::group;
use crate::harness::node::Node;
use crate::runner::scenario::Stage;

const ROUTINES: &str = "GRANT CREATE ON SCHEMA public TO shop;
    CREATE PROCEDURE add_order(number int, INOUT said text DEFAULT 'done') LANGUAGE plpgsql
        AS $$ BEGIN PERFORM place_order(number); END $$";

/// A request for the orders of one client.
struct Form {
    name: &'static str,
    request: fn(usize) -> Vec<u8>,
    /// It follows a `BEGIN` and an insert.
    is_in_block: bool,
    /// If it has not committed, it is sent again.
    is_repeated: bool,
}

const fn form(name: &'static str, is_repeated: bool, request: fn(usize) -> Vec<u8>) -> Form {
    Form {
        name,
        request,
        is_in_block: false,
        is_repeated,
    }
}

const fn in_block(name: &'static str, request: fn(usize) -> Vec<u8>) -> Form {
    Form {
        is_in_block: true,
        ..form(name, false, request)
    }
}

fn insert(client: usize) -> String {
    format!("INSERT INTO orders (client) VALUES ({client})")
}

fn insert_json(client: usize, repetitions: usize) -> String {
    let json = r#"{"a": "b;\"c"}"#.repeat(repetitions);
    format!("INSERT INTO orders (client, secret) VALUES ({client}, '{json}')")
}

fn batch(statements: &[&str]) -> Vec<u8> {
    let messages = statements.iter().flat_map(|sql| [parse("", sql), execute("")]);
    messages.chain([SYNC.to_vec()]).flatten().collect()
}

fn copy_rows(client: usize) -> Vec<u8> {
    [
        message(b'd', &[format!("{client}\n{client}\n").as_bytes()]),
        message(b'c', &[]),
    ]
    .concat()
}

const FORMS: [Form; 21] = [
    form("JSON", true, |n| query(&insert_json(n, 1))),
    form("40 kB", true, |n| query(&insert_json(n, 3000))),
    form("2 MB", false, |n| query(&insert_json(n, 150_000))),
    form("2 MB, unnamed", false, |n| batch(&[&insert_json(n, 150_000)])),
    form("a row limit", true, |n| {
        let statement = parse("", &format!("{} RETURNING 'row'", insert(n)));
        let first_row = message(b'E', &[&[0, 0, 0, 0, 1]]);
        [&statement[..], &bind("", None, false), &first_row, SYNC].concat()
    }),
    form("two statements", true, |n| {
        query(&format!("{0} RETURNING 'row'; {0};", insert(n)))
    }),
    form("NOTIFY last", true, |n| {
        query(&format!("{}; NOTIFY n", insert(n)))
    }),
    form("SHOW last", true, |n| {
        query(&format!("{}; SHOW work_mem", insert(n)))
    }),
    form("a block in a text", true, |n| {
        query(&format!("BEGIN; {}; COMMIT; -- done", insert(n)))
    }),
    form("a block in a batch", true, |n| {
        batch(&["BEGIN", &insert(n), "COMMIT"])
    }),
    form("a batch", false, |n| batch(&[&insert(n), &insert(n), ""])),
    form("a long batch", false, |n| batch(&[insert(n).as_str(); 300])),
    form("DO", false, |n| {
        query(&format!("DO $$ BEGIN {}; END $$", insert(n)))
    }),
    form("CALL", false, |n| query(&format!("CALL add_order({n})"))),
    form("CALL, extended", false, |n| {
        batch(&[&format!("CALL add_order({n})")])
    }),
    form("DDL", false, |n| {
        query(&format!("CREATE TABLE t{n} AS SELECT place_order({n})"))
    }),
    form("COPY FROM", false, |n| {
        [query("COPY orders (client) FROM STDIN"), copy_rows(n)].concat()
    }),
    form("COPY TO", false, |n| {
        query(&format!("COPY ({} RETURNING 1) TO STDOUT", insert(n)))
    }),
    in_block("a text that ends the block", |n| {
        query(&format!("{}; END", insert(n)))
    }),
    in_block("a batch that ends the block", |n| batch(&[&insert(n), "COMMIT"])),
    in_block("a named portal", |_| {
        let portal = message(b'B', &[b"p\0c\0", &[0; 6]]);
        [
            &parse("c", "COMMIT")[..],
            &portal,
            &message(b'E', &[b"p", &[0; 5]]),
            SYNC,
        ]
        .concat()
    }),
];

impl Form {
    fn send(&self, wire: &mut Wire, client: usize) -> Result<()> {
        if self.is_in_block {
            wire.run("BEGIN")?;
            wire.run(&insert(client))?;
        }
        wire.send(&[&(self.request)(client)])
    }
}

fn stored(node: &Node, client: usize) -> Result<i64> {
    node.number(&format!("SELECT count(*) FROM orders WHERE client = {client}"))
}

/// What a direct connection gets for a form, and how many orders that stores.
struct Plain {
    answer: Answer,
    orders: i64,
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let (cluster, old) = (&shop.cluster, shop.cluster.node(1)?);
    old.exec(ROUTINES)?;
    let mut direct = Wire::connect(old.port, "shop", &cluster.database, &[])?;
    let mut plain = Vec::new();
    for (client, form) in FORMS.iter().enumerate() {
        form.send(&mut direct, client)?;
        let answer = direct.answer()?;
        ensure!(!answer.tags.contains('E'), "{}: {answer:?}", form.name);
        let orders = stored(old, client)?;
        plain.push(Plain { answer, orders });
    }

    // The commits that are left unanswered bring the earlier tags to the standbys.
    let mut pauses = Vec::new();
    let mut clients = Vec::new();
    for point in ["commit_untagged", "commit_tagged", "commit_unanswered"] {
        for (form, plain) in FORMS.iter().zip(&plain) {
            let client = FORMS.len() + clients.len();
            let mut wire = shop.connect(2 + client % 2, true)?;
            pauses.push(
                shop.bring_to(point, || form.send(&mut wire, client))
                    .context(form.name)?,
            );
            clients.push((wire, client, form, plain, point));
        }
    }
    old.kill_server()?;
    let new = group::other_primary(cluster, old)?;
    for (mut wire, client, form, plain, point) in clients {
        let succeeds = form.is_repeated || point == "commit_unanswered";
        judge(&mut wire, new, client, succeeds.then_some(plain))
            .with_context(|| format!("{} at {point}", form.name))?;
    }
    Ok(())
}

/// The client gets all that a direct connection got, or else 40001 with nothing stored. It keeps its connection.
fn judge(wire: &mut Wire, primary: &Node, client: usize, plain: Option<&Plain>) -> Result<()> {
    let answer = wire.answer()?;
    let orders = stored(primary, client)?;
    if plain.is_none() && answer.status == Some('E') {
        // The statement in front of its commit has failed, so the block is still open, and doomed.
        wire.check("COMMIT", "ERROR 40001")?;
    } else {
        ensure!(answer.status == Some('I'), "it got {answer:?}");
    }
    if let Some(plain) = plain {
        ensure!(
            answer == plain.answer,
            "it got {answer:?}, and not {:?}",
            plain.answer
        );
        ensure_rows!(
            orders == plain.orders,
            "it got {answer:?}, but {orders} orders are stored"
        );
    } else {
        ensure_rows!(orders == 0, "it got {answer:?}, but {orders} orders are stored");
        ensure!(
            answer.lines.last().is_some_and(|line| line == "ERROR 40001"),
            "it got {answer:?}"
        );
    }
    wire.check("SELECT 1", "1").map(drop)
}
