//! Many losses of the primary under psycopg and JDBC, at any moment. Each write reports its answer, and none is repeated.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::super::{await_router, output};
use super::Shop;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{JDBC_DRIVER, Stage};

/// The number of losses, in place of the default.
const ROUNDS_VARIABLE: &str = "PG_HA_OUTCOME_ROUNDS";
/// A group delays further changes of its primary, so a new one takes over after so many.
const ROUNDS_PER_GROUP: usize = 3;
const QUICK_START: &str = "-XX:TieredStopAtLevel=1";
/// Each client numbers its orders from its own multiple of this.
const RANGE: usize = 1_000_000;
/// Two programs, with three forms of writes through two routers each.
const CLIENTS: usize = 12;

/// Both programs take the first client's number and the routers' addresses, and run until their input ends. They print a line
/// for each write: its number, and `ok` with the values that it got, or the SQLSTATE. After one but 40001 a client ends.
const PSYCOPG: &str = r#"
import os, sys, threading, psycopg
stop = threading.Event()
def run(client, url, form):
    connection = psycopg.connect(url, autocommit=form != 0)
    insert = "INSERT INTO orders (client) VALUES (%s)" + (" RETURNING id || '|' || secret" if form == 2 else "")
    for number in range(client * 1000000, (client + 1) * 1000000):
        try:
            cursor = connection.execute(insert, [number])
            answer = "ok " + (cursor.fetchone()[0] if form == 2 else "") if cursor.rowcount == 1 else "rows"
            if form == 0:
                connection.execute("SELECT %s", [number])
                connection.commit()
        except psycopg.Error as error:
            answer = error.sqlstate or "lost"
        if answer == "40001":
            connection.rollback()
        os.write(1, f"{number} {answer}\n".encode())
        if stop.wait(0.001) or not answer.startswith(("ok", "40001")):
            return
cases = [(url, form) for url in sys.argv[2:] for form in range(3)]
for index, case in enumerate(cases):
    threading.Thread(target=run, args=(int(sys.argv[1]) + index, *case)).start()
sys.stdin.read()
stop.set()
"#;

const JDBC: &str = r#"
import java.sql.*;
public class Orders {
    static volatile boolean stop;
    static void run(int client, String url, int form) throws Exception {
        Connection connection = DriverManager.getConnection("jdbc:" + url);
        connection.setAutoCommit(form != 0);
        String sql = "INSERT INTO orders (client) VALUES (?)";
        PreparedStatement insert = form == 2
            ? connection.prepareStatement(sql, new String[] {"id", "secret"}) : connection.prepareStatement(sql);
        PreparedStatement select = connection.prepareStatement("SELECT 1");
        for (int number = client * 1000000; !stop; number++) {
            String answer;
            try {
                insert.setInt(1, number);
                answer = insert.executeUpdate() == 1 ? "ok " : "rows";
                ResultSet keys = insert.getGeneratedKeys();
                if (form == 2 && keys.next()) answer += keys.getInt(1) + "|" + keys.getString(2);
                if (form == 0) { select.executeQuery().close(); connection.commit(); }
            } catch (SQLException error) {
                answer = error.getSQLState();
            }
            if (answer.equals("40001") && form == 0) connection.rollback();
            System.out.println(number + " " + answer);
            if (!answer.startsWith("ok") && !answer.equals("40001")) return;
            Thread.sleep(1);
        }
    }
    public static void main(String[] arguments) throws Exception {
        for (int index = 0; index < 3 * (arguments.length - 1); index++) {
            int client = Integer.parseInt(arguments[0]) + index, form = index % 3;
            String url = arguments[1 + index / 3];
            new Thread(() -> {
                try { run(client, url, form); } catch (Exception error) { throw new RuntimeException(error); }
            }).start();
        }
        System.in.read();
        stop = true;
    }
}
"#;

/// A program that ends with its input, or when this is dropped.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let asked = std::env::var(ROUNDS_VARIABLE)
        .ok()
        .map(|text| text.parse::<usize>())
        .transpose();
    let rounds = asked
        .context(ROUNDS_VARIABLE)?
        .unwrap_or(stage.repetitions(3, 100));
    let mut counts = BTreeMap::new();
    for first in (0..rounds).step_by(ROUNDS_PER_GROUP) {
        let shop = Shop::start(stage, |plan| plan.with("ha.router_retry", "on"))?;
        let directory = &shop.cluster.node(1)?.directory;
        let source = directory.join("Orders.java");
        fs::write(&source, JDBC)?;
        output(
            Command::new("java")
                .args([QUICK_START, "-m", "jdk.compiler/com.sun.tools.javac.Main"])
                .arg(source),
        )?;
        for round in first..rounds.min(first + ROUNDS_PER_GROUP) {
            lose_primary(&shop, directory, round - first, &mut counts)
                .with_context(|| format!("loss {}", round + 1))?;
        }
        stage.release(&shop.cluster);
    }
    let summary = format!("{rounds} losses under {CLIENTS} clients, answers: {counts:?}");
    stage.measured(summary.clone());
    // The processes die one by one on this host, so what they have sent arrives.
    ensure!(
        counts.keys().all(|answer| answer == "ok" || answer == "40001"),
        "{summary}"
    );
    Ok(())
}

fn lose_primary(
    shop: &Shop,
    directory: &Path,
    round: usize,
    counts: &mut BTreeMap<String, usize>,
) -> Result<()> {
    let (cluster, first) = (&shop.cluster, round * CLIENTS);
    group::wait_complete(cluster)?;
    cluster.on_all(await_router)?;
    let old = group::primary(cluster)?;
    let others = cluster.nodes.iter().filter(|node| node.number != old.number);
    let url = |node: &Node| {
        format!(
            "postgresql://127.0.0.1:{}/{}?user=shop",
            node.router_port(),
            cluster.database
        )
    };
    let urls: Vec<_> = others.map(url).collect();
    let (mut python, mut java) = (Command::new("/usr/bin/python3"), Command::new("java"));
    python.args(["-c", PSYCOPG, &first.to_string()]);
    java.args([
        QUICK_START,
        "-cp",
        &format!("{JDBC_DRIVER}:{}", directory.display()),
    ]);
    java.args(["Orders", &(first + CLIENTS / 2).to_string()]);
    let log = directory.join(format!("answers-{round}"));
    let mut programs = Vec::new();
    // The slower one first.
    for (mut command, clients) in [(java, CLIENTS / 2), (python, CLIENTS)] {
        let answers = File::options().create(true).append(true).open(&log)?;
        command.args(&urls).stdin(Stdio::piped()).stdout(answers);
        programs.push(Program(command.spawn()?));
        await_orders(old, first * RANGE, "0", clients).with_context(|| {
            fs::read_to_string(&log)
                .unwrap_or_default()
                .chars()
                .take(300)
                .collect::<String>()
        })?;
    }
    old.kill_server()?;
    let new = group::other_primary(cluster, old)?;
    // A client that has ended shows in the counts.
    let last = new.text("SELECT max(id) FROM orders")?;
    let went_on = await_orders(new, first * RANGE, &last, CLIENTS);
    for Program(child) in &mut programs {
        child.stdin.take();
        wait::until("the clients end", TIMEOUT, || {
            Ok(Probe::when(child.try_wait()?.is_some(), "they run"))
        })?;
    }
    let answers = fs::read_to_string(&log)?;
    judge(new, &answers, first * RANGE, counts)?;
    went_on.with_context(|| format!("{counts:?}"))?;
    old.start()
}

/// Waits until so many clients have stored several orders after the one with the id `after`. JDBC then uses a named statement.
fn await_orders(node: &Node, first: usize, after: &str, clients: usize) -> Result<()> {
    let busy = format!(
        "SELECT count(*) FROM (SELECT FROM orders WHERE client >= {first} AND id > {after} \
         GROUP BY client / {RANGE} HAVING count(*) > 6) busy"
    );
    node.eventually(&busy, &clients.to_string())
}

/// Success means exactly one row, with the values that the client got; 40001 means none.
fn judge(node: &Node, answers: &str, first: usize, counts: &mut BTreeMap<String, usize>) -> Result<()> {
    let all = format!(
        "SELECT client, string_agg(id || '|' || secret, ' ') FROM orders WHERE client >= {first} GROUP BY client"
    );
    let pair = |row: Vec<Option<String>>| Some((row.first()?.clone()?, row.last()?.clone()?));
    let mut stored: BTreeMap<_, _> = node.rows(&all)?.into_iter().filter_map(pair).collect();
    for line in answers.lines() {
        let mut words = line.split(' ');
        let (number, answer) = words.next().zip(words.next()).with_context(|| line.to_owned())?;
        let (rows, values) = (stored.remove(number), words.next().unwrap_or_default());
        let is_true = match (answer, &rows) {
            ("ok", Some(rows)) => !rows.contains(' ') && (values.is_empty() || values == rows),
            ("ok", None) | ("40001", Some(_)) => false,
            _ => true,
        };
        ensure_rows!(is_true, "a client got {line:?}, but {rows:?} is stored");
        *counts.entry(answer.to_owned()).or_default() += 1;
    }
    ensure_rows!(stored.is_empty(), "no client has an answer for {stored:?}");
    Ok(())
}
