//! The cost of writes for a session on one of three nodes, against a session on a plain server with
//! `wal_level = logical`.

use anyhow::{Result, ensure};

use super::{COLUMNS, insert};
use crate::figures::{Row, section};
use crate::kind::Kind;
use crate::mesh::Mesh;
use crate::report::{Page, Section};
use crate::session::Session;
use crate::{DATABASE, Site, cpu};

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    let (bulk, single) = (site.size(100_000), site.size(10_000));
    let schema = format!("CREATE TABLE bulk {COLUMNS}; CREATE TABLE single {COLUMNS}");
    let plain = Mesh::start(site, Kind::Native, "plain", 1, "", &schema)?;
    let ours = Mesh::start(site, Kind::PgHa, "writes", 3, "", &schema)?;
    plain.nodes[0].sql(DATABASE, "DROP PUBLICATION bench")?;
    let [bulk_delete, deletes, updates] = site.alternate([&plain, &ours], |mesh, round| {
        let first = round * bulk;
        let writer = &mesh.nodes[0];
        writer.sql(DATABASE, &insert("bulk", first, bulk))?;
        writer.sql(DATABASE, &insert("single", first, single))?;
        writer.sql(DATABASE, "VACUUM ANALYZE bulk, single")?;
        mesh.settle()?;

        let mut session = Session::open(writer, DATABASE)?;
        // The CPU time of a flush would hide the difference.
        let backend = session
            .query(
                "SET synchronous_commit = off; PREPARE remove (bigint) AS DELETE FROM single WHERE id = $1; \
                 PREPARE change (bigint) AS UPDATE single SET part = part + 1 WHERE id = $1; SELECT pg_backend_pid()",
            )?
            .parse()?;
        let mut microseconds = |statements: String, rows: usize| {
            let before = cpu::seconds(backend)?;
            // Otherwise the subscribers would share the cores and their caches with this backend.
            mesh.with_senders_stopped(|| session.query(&format!("{statements}\nSELECT 1")).map(drop))?;
            let used = cpu::seconds(backend)? - before;
            mesh.settle()?;
            anyhow::Ok(used * 1e6 / rows as f64)
        };
        let each = |name: &str| {
            let lines: Vec<String> = (first..first + single).map(|id| format!("EXECUTE {name}({id});")).collect();
            lines.join("\n")
        };
        let updates = microseconds(each("change"), single)?;
        mesh.check_all("SELECT count(*), sum(part) FROM single")?;
        let deletes = microseconds(each("remove"), single)?;
        let bulk_delete = microseconds("DELETE FROM bulk;".to_owned(), bulk)?;
        for node in &mesh.nodes {
            let left = node.sql(DATABASE, "SELECT count(*) FROM (TABLE bulk UNION ALL TABLE single) t")?;
            ensure!(left == "0", "{} still has {left} rows", node.name);
        }
        // Otherwise the next round's statement would also scan this round's dead rows.
        writer.sql(DATABASE, "VACUUM bulk, single")?;
        Ok([bulk_delete, deletes, updates])
    })?;
    let row = |work, samples| Row::new(work, "µs/row", "plain server", samples);
    let rows = [
        row("`DELETE` of 100,000 rows", bulk_delete),
        row("Single-row deletes", deletes),
        row("Single-row updates", updates),
    ];
    let method = "CPU of the writing backend, with prepared statements and `synchronous_commit` off. The plain server has \
                  `wal_level = logical` and no subscriber, and the nodes send their changes afterwards.";
    Ok(section(Page::MultiMaster, "writes", "Writes", method, &rows))
}
