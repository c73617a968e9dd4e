//! What must hold at the end of a run.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use testkit::command::run;

use super::{DATABASE, GUEST, LONG_TIMEOUT, Run};
use crate::harness::cleanup::{self, Resource};
use crate::harness::node::{Node, free_port};
use crate::harness::region::Region;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe};

/// Every table's rows, as a count and a checksum.
const CONTENTS: &str = "
    SELECT relname, xpath('//s/text()', query_to_xml(format(
               'SELECT count(*) || '' '' || coalesce(sum(hashtext(t::text)), 0) AS s FROM %I t', relname), false, false, ''))
      FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' ORDER BY 1";

/// One row for each thing that a member of one of two healthy groups does not have.
const REMAINS: &str = "
    SELECT 'quarantined ' || e::text FROM ha.exceptions e
    UNION ALL SELECT 'parked ' || w::text FROM ha.waiting_rows w
    UNION ALL SELECT 'DDL ' || state || ': ' || command FROM ha.ddl_history WHERE state IN ('building', 'unfrozen')
    UNION ALL SELECT 'join ' || j::text FROM ha.joins j
    UNION ALL SELECT 'DDL suspended by ' || suspended_by FROM ha.schema_state WHERE suspended_by IS NOT NULL
    UNION ALL SELECT 'node ' || node_name FROM ha.nodes WHERE node_name = 'n7'
    UNION ALL SELECT 'subscriptions ' || string_agg(subscription_name, ' ') FROM ha.subscriptions HAVING count(*) <> 1
    UNION ALL SELECT 'slots ' || string_agg(slot_name, ' ') FROM pg_replication_slots WHERE slot_type = 'logical'
              HAVING count(*) > 1
    UNION ALL SELECT 'prepared ' || gid FROM pg_prepared_xacts
    UNION ALL SELECT 'invalid ' || indexrelid::regclass FROM pg_index WHERE NOT indisvalid
    UNION ALL SELECT 'lock on ' || relname FROM pg_locks JOIN pg_class c ON c.oid = relation
               WHERE relnamespace = 'public'::regnamespace
    UNION ALL SELECT 'finding ' || check_name || ': ' || found FROM ha.doctor() WHERE NOT ok";

/// The schema and the rows.
fn state(node: &Node, port: u16, session: &mut Session) -> Result<String> {
    let mut dump = node.client("pg_dump");
    let dump = run(dump.args([
        "--schema-only",
        "--schema=public",
        "--port",
        &port.to_string(),
        DATABASE,
    ]))?;
    // These lines hold a random key.
    let schema = dump.lines().filter(|line| !line.contains("restrict "));
    Ok(format!(
        "{}\n{}",
        schema.collect::<Vec<_>>().join("\n"),
        sql::show(&session.rows(CONTENTS)?)
    ))
}

fn require_equal(name: &str, found: &str, wanted: &str) -> Result<()> {
    let first = found
        .lines()
        .zip(wanted.lines())
        .find(|(found, wanted)| found != wanted);
    ensure_rows!(
        found == wanted,
        "{name} differs from the first group's primary: {first:?}"
    );
    Ok(())
}

fn wait_for_none(node: &Node, query: &str) -> Result<()> {
    wait::until(&format!("{} is clean", node.name), LONG_TIMEOUT, || {
        let rows = node.rows(query)?;
        Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
    })
}

impl Run<'_> {
    /// `rows` and `migrations` are those that were acknowledged.
    pub(super) fn check(&self, rows: &BTreeSet<i64>, migrations: &[usize]) -> Result<()> {
        let [east, west] = &self.groups;
        for (index, group) in self.groups.iter().enumerate() {
            group.primary()?.exec(&format!(
                "ALTER TABLE written ADD last{index} int NOT NULL DEFAULT 1"
            ))?;
        }
        east.sync(west)?;
        west.sync(east)?;
        let primary = east.primary()?;
        let lost = format!("SELECT unnest(ARRAY{migrations:?}::int[]) EXCEPT TABLE migrations");
        wait_for_none(primary, &lost)?;
        let wanted = state(primary, primary.port, &mut primary.session()?)?;
        for (index, group) in self.groups.iter().enumerate() {
            group.check(rows)?;
            for node in group.nodes()? {
                require_equal(
                    &node.name,
                    &state(node, node.port, &mut node.session()?)?,
                    &wanted,
                )?;
            }
            self.check_backups(index, group, &wanted)?;
        }
        for node in self
            .groups
            .iter()
            .map(Region::nodes)
            .collect::<Result<Vec<_>>>()?
            .concat()
        {
            wait_for_none(node, REMAINS)?;
            let scratch = [
                node.data().join("pg_ha_configuration"),
                node.directory.join("data.ha/verify"),
            ];
            ensure!(
                !scratch.iter().any(|path| path.exists()),
                "{} has one of {scratch:?}",
                node.name
            );
        }
        let held = "SELECT slot_name FROM pg_replication_slots UNION ALL SELECT subscription_name FROM ha.subscriptions";
        wait_for_none(self.cluster.node(GUEST)?, held)
    }

    /// The first backup leads through all faults to the present, and a new one passes its verification.
    fn check_backups(&self, index: usize, group: &Region, wanted: &str) -> Result<()> {
        let id = self.back_up(group)?;
        let primary = group.primary()?;
        primary.exec(&format!("SELECT ha.backup_wait(ha.backup_verify({id}))"))?;
        let label = primary.text("SELECT label FROM ha.backups WHERE backup_id = 1")?;
        let (repository, port) = (self.work.join(format!("repository{index}")), free_port()?);
        let mut names = fs::read_dir(repository.join("base"))?
            .flatten()
            .map(|entry| entry.file_name());
        ensure!(
            !names.any(|name| name.to_string_lossy().ends_with(".partial")),
            "a partial backup is left"
        );

        let (install, data) = (&self.stage.install, self.work.join(format!("restored{index}")));
        let _server = cleanup::guard(Resource::Server(data.clone()));
        let mut restore = install.command("pg_ha", None);
        restore.args([
            "restore",
            "--backup",
            &label,
            "--port",
            &port.to_string(),
            "--from",
        ]);
        run(restore
            .arg(install.inside(&repository))
            .arg("-D")
            .arg(install.inside(&data)))?;
        // Its socket is beside that of the member that took the backup.
        let source = primary.text("SELECT node_name FROM ha.backups WHERE backup_id = 1")?;
        let source = self
            .cluster
            .nodes
            .iter()
            .find(|node| node.name == source)
            .context("no such node")?;
        let mut session = Session::connect(&source.directory, port, DATABASE, "restored")?;
        require_equal(
            &format!("the restore of group {index}"),
            &state(source, port, &mut session)?,
            wanted,
        )
    }
}
