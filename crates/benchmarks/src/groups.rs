//! Write capacity (`--parts groups`): the CPU that a transaction costs in the whole cluster, as groups are added.

use anyhow::{Context, Result};
use testkit::command::run as run_command;

use super::figures::figure;
use super::kind::Kind;
use super::mesh::Mesh;
use super::ratio::Ratio;
use super::report::{Page, Section, strings};
use super::site::Rounds;
use super::{DATABASE, Site, cpu};

const PREFACE: &str = "`cargo bench-peers --parts groups`: each group runs an equal share of transactions like TPC-B's, \
    on rows of its own. The others then apply them as a backlog, as saturated groups would. The CPU is that of all \
    servers. The capacity is computed from it, for groups with a machine each, as a multiple of a plain server's.";

const SCHEMA: &str = "CREATE TABLE accounts (id int PRIMARY KEY, balance int, filler char(84));
    INSERT INTO accounts SELECT g, 0, '' FROM generate_series(0, 79999) g;
    CREATE TABLE totals (id int PRIMARY KEY, balance int);
    INSERT INTO totals SELECT g, 0 FROM generate_series(0, 7999) g;
    CREATE TABLE history (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), account int); ANALYZE";

const SCRIPT: &str = "\\set account 10000 * :node + random(0, 9999)
\\set teller 1000 * :node + random(10, 109)
\\set branch 1000 * :node + random(0, 9)
BEGIN;
UPDATE accounts SET balance = balance + 1 WHERE id = :account;
SELECT balance FROM accounts WHERE id = :account;
UPDATE totals SET balance = balance + 1 WHERE id = :teller;
UPDATE totals SET balance = balance + 1 WHERE id = :branch;
INSERT INTO history (account) VALUES (:account);
COMMIT;
";

const SETTINGS: &str = "synchronous_commit = off\nha.apply_workers = 1\n";

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let site = &site.with_rounds(Rounds::exactly(5));
    let plain = Mesh::start(site, Kind::Native, "alone", 1, SETTINGS, SCHEMA)?;
    let mut rows = Vec::new();
    for (groups, word) in [(3, "three"), (5, "five"), (8, "eight")] {
        let ours = Mesh::start(site, Kind::PgHa, word, groups, SETTINGS, SCHEMA)?;
        let [cost] = site.alternate([&plain, &ours], |mesh, _| Ok([microseconds(site, mesh)?]))?;
        let available: Vec<f64> = cost.theirs.iter().map(|alone| groups as f64 * alone).collect();
        let capacity = Ratio::of(&available, &cost.ours).context("the groups have used no CPU")?;
        let [alone, all] = cost.medians().map(figure);
        rows.push(vec![
            groups.to_string(),
            alone,
            all,
            capacity.text(),
            cost.ours.len().to_string(),
        ]);
    }
    Ok(Section {
        page: Page::MultiMaster,
        name: "groups".to_owned(),
        title: "Write capacity".to_owned(),
        preface: PREFACE.to_owned(),
        header: strings([
            "groups",
            "plain server, µs/transaction",
            "all groups, µs/transaction",
            "capacity",
            "rounds",
        ]),
        rows,
        names: 0,
    })
}

fn microseconds(site: &Site<'_>, mesh: &Mesh) -> Result<f64> {
    let each = site.size(12_000) / mesh.nodes.len();
    let script = site.directory.join("groups.sql");
    std::fs::write(&script, SCRIPT)?;
    let used = || {
        mesh.nodes
            .iter()
            .map(|node| cpu::server(node))
            .sum::<Result<f64>>()
    };
    let before = used()?;
    mesh.with_senders_stopped(|| {
        mesh.nodes.iter().enumerate().try_for_each(|(number, node)| {
            let options = [
                "-n",
                "-Mprepared",
                &format!("-t{each}"),
                &format!("-Dnode={number}"),
                "-f",
            ];
            run_command(node.client("pgbench").args(options).arg(&script).arg(DATABASE)).map(drop)
        })
    })?;
    let markers = (0..mesh.nodes.len())
        .map(|node| mesh.mark(node))
        .collect::<Result<Vec<_>>>()?;
    (0..mesh.nodes.len()).try_for_each(|node| mesh.wait_for_markers(node, &markers))?;
    let seconds = used()? - before;
    mesh.check_all("SELECT sum(balance), (SELECT count(*) FROM history) FROM accounts")?;
    Ok(seconds * 1e6 / (each * mesh.nodes.len()) as f64)
}
