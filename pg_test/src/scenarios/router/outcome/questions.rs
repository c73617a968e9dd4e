//! The question itself, which any role can ask: this client poses as a router.

use std::fs;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, bail, ensure};

use super::super::unconfirmed::await_waiting;
use super::super::wire::{SYNC, Wire, message, query, startup};
use super::Shop;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// The fields of a bookmark.
const NONCE: usize = 0;
const LINEAGE: usize = 2;
const TIMELINE: usize = 3;
const POSITION: usize = 4;

/// A backend that takes its client for a router.
struct Backend {
    wire: Wire,
    /// As its first report has it; empty if it has none.
    bookmark: Vec<String>,
    pid: u32,
}

/// Reads up to ReadyForQuery. Returns the value of a parameter, or the SQLSTATE of an error.
fn parameter(wire: &mut Wire, name: &str) -> Result<String> {
    let mut found = String::new();
    loop {
        let (tag, body) = wire.receive()?.context("the connection ended")?;
        let text = String::from_utf8_lossy(&body);
        let mut fields = text.split('\0');
        match tag {
            b'S' if fields.next() == Some(name) => found = fields.next().unwrap_or_default().to_owned(),
            b'K' => wire.key.clone_from(&body),
            b'E' => {
                return Ok(format!(
                    "ERROR {}",
                    fields
                        .find_map(|field| field.strip_prefix('C'))
                        .unwrap_or_default()
                ));
            }
            b'Z' => return Ok(found),
            _ => {}
        }
    }
}

impl Backend {
    fn open(node: &Node, user: &str, database: &str) -> Result<Backend> {
        let mut wire = Wire::open(node.port)?;
        wire.send(&[&startup(
            0,
            &[
                ("user", user),
                ("database", database),
                ("ha.router_backend", "1"),
                ("pg_ha.client_version", env!("CARGO_PKG_VERSION")),
            ],
        )])?;
        let report = parameter(&mut wire, "ha.router")?;
        let bookmark = report
            .split_once(" !")
            .map(|(_, bookmark)| bookmark.split(',').map(str::to_owned).collect());
        let pid = u32::from_be_bytes(*wire.key.first_chunk::<4>().with_context(|| report.clone())?);
        Ok(Backend {
            wire,
            bookmark: bookmark.unwrap_or_default(),
            pid,
        })
    }

    /// Its question, with one field of the bookmark replaced.
    fn question(&self, change: Option<(usize, &str)>) -> String {
        let mut bookmark = self.bookmark.clone();
        if let Some((field, value)) = change {
            bookmark[field] = value.to_owned();
        }
        format!("outcome {} {:x}", bookmark.join(","), self.pid)
    }

    fn ask(mut self, question: &str, wanted: &str) -> Result<()> {
        let payload = format!("{question:width$}", width = question.len().next_multiple_of(4));
        let count = (payload.len() as u16 / 4).to_be_bytes();
        let head = b"pg_ha_router_directive\0DISCARD SEQUENCES /*pg_ha directive*/\0";
        let directive = message(b'P', &[head, &count, payload.as_bytes()]);
        for _ in 0..60 {
            self.wire.send(&[&directive, SYNC])?;
            let answer = parameter(&mut self.wire, "ha.router_outcome")?;
            if answer != "later" {
                ensure!(
                    answer.starts_with(wanted),
                    "expected {wanted:?} for {question}, got {answer:?}"
                );
                return Ok(());
            }
        }
        bail!("no answer to {question}")
    }
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let (cluster, primary) = (&shop.cluster, shop.cluster.node(1)?);
    primary.exec("CREATE ROLE other LOGIN")?;
    let open = |user: &str| Backend::open(primary, user, &cluster.database);
    let ask = |question: String, wanted: &str| open("shop")?.ask(&question, wanted);

    // A backend that lives can still commit. Only its own role can end it, and only with its nonce.
    let mut running = open("shop")?;
    running
        .wire
        .send(&[&query("SELECT place_order(1), pg_sleep(600)")])?;
    await_waiting(primary, "PgSleep", 1)?;
    open("other")?.ask(&running.question(None), "unknown Its backend is still running")?;
    ask(running.question(Some((NONCE, "1"))), "not_committed")?;
    await_waiting(primary, "PgSleep", 1)?;
    ask(running.question(None), "not_committed")?;
    running.wire.expect("ERROR 57P01")?;

    // The transaction in which an exiting backend drops its temporary tables is not the client's.
    let mut temporary = open("shop")?;
    temporary.wire.run("CREATE TEMP TABLE t ()")?;
    let position = primary.text("SELECT to_hex((pg_current_wal_flush_lsn() - '0/0')::bigint)")?;
    ask(temporary.question(Some((POSITION, &position))), "not_committed")?;

    // A commit that writes only unlogged tables waits for no standby, and has no tag.
    primary.exec("CREATE UNLOGGED TABLE cache (a int); GRANT ALL ON cache TO shop")?;
    let mut unlogged = open("shop")?;
    unlogged.wire.run("INSERT INTO cache VALUES (1)")?;
    ask(
        unlogged.question(None),
        "unknown It may have written only unlogged",
    )?;
    primary.exec("DROP TABLE cache")?;

    // A tag is found across segments, but never past damage.
    let mut writer = open("shop")?;
    let switch = "SELECT place_order(2); SELECT pg_walfile_name(pg_switch_wal())";
    primary.exec(switch)?;
    primary.exec("SELECT place_order(2)")?;
    let segment = primary
        .data()
        .join("pg_wal")
        .join(primary.text("SELECT pg_walfile_name(pg_switch_wal())")?);
    writer.wire.run("SELECT place_order(3)")?;
    ask(writer.question(None), "committed")?;
    ask(
        writer.question(Some((LINEAGE, "1"))),
        "unknown The primary was promoted by force",
    )?;
    ask(
        writer.question(Some((TIMELINE, "9"))),
        "unknown The primary was promoted by force",
    )?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM orders WHERE client = 3", "1"))?;
    let intact = fs::read(&segment)?;
    let file = fs::OpenOptions::new().write(true).open(&segment)?;
    file.write_all_at(&[255; 64], 64)?;
    ask(writer.question(None), "unknown The primary could not read")?;
    file.write_all_at(&intact, 0)?;
    let away = segment.with_extension("away");
    fs::rename(&segment, &away)?;
    ask(writer.question(None), "ERROR 58P01")?;
    fs::rename(&away, &segment)?;
    ask(writer.question(None), "committed")?;

    // The search ends after 1 GB, and says nothing about a tag beyond that.
    primary.exec("ALTER SYSTEM SET wal_keep_size = '2GB'")?;
    primary.exec("SELECT pg_reload_conf()")?;
    let mut late = open("shop")?;
    let switches = "FOR i IN 0..64 LOOP PERFORM place_order(4), pg_switch_wal(); COMMIT; END LOOP";
    primary.exec(&format!("DO $$ BEGIN {switches}; END $$"))?;
    late.wire.run("SELECT place_order(5)")?;
    ask(late.question(None), "unknown More than 1 GB")?;

    // Without a synchronous standby the history can change again.
    primary.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    wait::until("a new backend writes no tags", TIMEOUT, || {
        Ok(Probe::when(
            open("shop")?.bookmark.is_empty(),
            "it has a bookmark",
        ))
    })?;
    ask(
        writer.question(None),
        "unknown The primary has no synchronous standby",
    )?;

    // So it can after a forced promotion, whatever standbys there are then.
    primary.exec("SELECT ha.config_set('sync_policy', 'quorum')")?;
    group::wait_complete(cluster)?;
    let forced = cluster.node(3)?;
    primary.kill_server()?;
    cluster.node(2)?.kill_server()?;
    wait::until("the standby is promoted by force", TIMEOUT, || {
        forced.exec("SELECT ha.promote(force => true)").map(Probe::Ready)
    })?;
    group::primary(cluster)?;
    let asked = Backend::open(forced, "shop", &cluster.database)?;
    asked.ask(
        &writer.question(None),
        "unknown The primary was promoted by force",
    )?;
    later_callbacks(stage)
}

/// A library that is loaded before pg_ha may write after the tag.
fn later_callbacks(stage: &Stage) -> Result<()> {
    let cluster = group::start(
        stage,
        group::plan(2).with("shared_preload_libraries", "hstore,pg_ha"),
    )?;
    let backend = Backend::open(cluster.node(1)?, "postgres", &cluster.database)?;
    ensure!(backend.bookmark.is_empty(), "the backend promises tags");
    Ok(())
}
