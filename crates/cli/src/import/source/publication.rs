//! The import's objects in a database of the source: a publication and a slot. The publication's comment lists what else
//! was changed there, and is written in the same transaction as each change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_ha_model::sql::quote_literal;
use serde::{Deserialize, Serialize};

use super::reopening::Reopening;
use super::tables::{self, Relation, Route};
use crate::cluster::connection::Connection;
use crate::import::record::Choices;
use crate::import::sql;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long a table may stay too busy for a lock, or a slot in use.
const BUSY_LIMIT: Duration = Duration::from_secs(60);

/// How many tables one statement publishes.
const BATCH: usize = 50;

pub(crate) const FOREIGN_ADVICE: &str =
    "If an import has created it, log in as that role. Otherwise drop the publication on the source.";

/// The publication's comment.
#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Changes {
    /// The tables that have REPLICA IDENTITY FULL instead of DEFAULT.
    full_identity: Vec<u32>,
    /// While the writers are kept out: a value that no other attempt has, and the steps that let them in.
    pub(crate) lockout: Option<(String, Vec<Reopening>)>,
}

/// A snapshot that shows exactly the commits which a new slot does not send. Both last as long as this value, so that an
/// interrupted copy leaves no slot that retains the source's WAL unseen.
pub(crate) struct SlotSnapshot {
    pub(crate) name: String,
    _exporter: Connection,
}

pub(crate) struct Publication {
    pub(crate) there: Connection,
    pub(crate) name: String,
    pub(crate) slot: String,
    group_id: String,
    /// The search path of the role's ordinary sessions, after `pg_catalog`.
    path: String,
}

impl Publication {
    /// It need not exist.
    pub(crate) fn new(there: Connection, group_id: &str) -> Result<Publication> {
        let name = format!("pg_ha_import_{group_id}");
        let database = there.value(
            "SELECT oid FROM pg_database WHERE datname = current_database()",
            &[],
        )?;
        let path = "SELECT substr(item, length('search_path=') + 1) FROM pg_db_role_setting, unnest(setconfig) item \
                     WHERE starts_with(item, 'search_path=') AND setdatabase IN (0, $1) \
                       AND (setrole = 0 OR pg_get_userbyid(setrole) = session_user) ORDER BY setrole DESC, setdatabase DESC";
        let path = there.value(path, &[&database])?;
        Ok(Publication {
            path: format!(
                "pg_catalog, {}, pg_temp",
                path.as_deref().unwrap_or("\"$user\", public")
            ),
            there,
            slot: format!("{name}_{}", database.unwrap_or_default()),
            name,
            group_id: group_id.to_owned(),
        })
    }

    /// A call that sets that path until the transaction ends. The import's own DDL resolves no name by it.
    pub(crate) fn path_setting(&self) -> String {
        format!(
            "pg_catalog.set_config('search_path', {}, true)",
            quote_literal(&self.path)
        )
    }

    /// Runs DDL in a transaction of its own. If an event trigger does not find a name, it gets the role's ordinary path.
    pub(crate) fn alter<S: AsRef<str>>(&self, statements: impl IntoIterator<Item = S>) -> Result<()> {
        let there = &self.there;
        let statements: Vec<S> = statements.into_iter().collect();
        match sql::transaction(there, || sql::execute_all(there, &statements)) {
            Err(error) if error.sqlstate().starts_with("42") => sql::transaction(there, || {
                there.execute(&format!("SELECT {}", self.path_setting()), &[])?;
                sql::execute_all(there, &statements)
            }),
            outcome => outcome,
        }
    }

    fn creation(&self) -> [String; 2] {
        [
            format!("CREATE PUBLICATION {}", self.name),
            self.note(&Changes::default()),
        ]
    }

    /// Why an event trigger of the source would not let the publication be created, if so.
    pub(crate) fn objection(&self) -> Result<Option<Error>> {
        let query = "SELECT FROM pg_event_trigger WHERE evtenabled IN ('O', 'A') \
                        AND NOT EXISTS (SELECT FROM pg_publication WHERE pubname = $1) \
                        AND has_database_privilege(current_database(), 'CREATE')";
        if !self.there.exists(query, &[&self.name])? {
            return Ok(None);
        }
        let rest = [
            format!("DROP PUBLICATION {}", self.name),
            "ROLLBACK AND CHAIN".to_owned(),
        ];
        sql::failure(self.alter(self.creation().into_iter().chain(rest)))
    }

    /// An expression for the comment.
    pub(crate) fn comment(&self) -> String {
        format!(
            "(SELECT obj_description(oid, 'pg_publication') FROM pg_publication WHERE pubname = '{}')",
            self.name
        )
    }

    /// The publication's owner, if that lacks the rights of the import's role. Any owner of the database can create a
    /// publication of this name.
    pub(crate) fn foreign_owner(&self) -> Result<Option<String>> {
        let query = "SELECT pg_get_userbyid(pubowner) FROM pg_publication \
                      WHERE pubname = $1 AND NOT pg_has_role(pubowner, session_user, 'USAGE')";
        self.there.value(query, &[&self.name])
    }

    /// `None` if the publication does not exist.
    pub(crate) fn changes(&self) -> Result<Option<Changes>> {
        let query = "SELECT obj_description(oid, 'pg_publication') FROM pg_publication \
                      WHERE pubname = $1 AND pg_has_role(pubowner, session_user, 'USAGE')";
        if let Some(comment) = self.there.value(query, &[&self.name])? {
            return serde_json::from_str(&comment)
                .context(|| format!("could not read the comment of publication \"{}\"", self.name));
        }
        let Some(owner) = self.foreign_owner()? else {
            return Ok(None);
        };
        let message = format!(
            "publication \"{}\" on the source belongs to role \"{owner}\"",
            self.name
        );
        Err(Error::new(output::printable(&message)).hint(FOREIGN_ADVICE))
    }

    /// The statement that stores them.
    pub(crate) fn note(&self, changes: &Changes) -> String {
        format!(
            "COMMENT ON PUBLICATION {} IS {}",
            self.name,
            quote_literal(&sql::json(changes))
        )
    }

    /// The quoted names of the tables whose replica identity is still the import's.
    fn altered_tables(&self) -> Result<Vec<String>> {
        self.there.column(
            &format!(
                "{} WHERE relreplident = 'f' AND c.oid IN (SELECT json_array_elements_text($1)::oid)",
                tables::NAMES
            ),
            &[&sql::json(&self.changes()?.unwrap_or_default().full_identity)],
        )
    }

    /// The statements that the import's changes add to a dump.
    pub(crate) fn traces(&self) -> Result<Vec<String>> {
        Ok(self
            .altered_tables()?
            .iter()
            .map(|name| format!("ALTER TABLE ONLY {name} REPLICA IDENTITY FULL;"))
            .collect())
    }

    /// The signatures of those of the tables that are published. A table that has left and returned has another one.
    pub(crate) fn signatures(&self, relations: &[Relation]) -> Result<BTreeMap<String, String>> {
        let query = "SELECT prrelid, concat_ws(' ', r.oid, pubinsert, pubupdate, pubdelete, pubtruncate) AS entry \
                       FROM pg_publication p JOIN pg_publication_rel r ON prpubid = p.oid WHERE pubname = $1";
        let rows = self.there.query(query, &[&self.name])?;
        let entries: BTreeMap<&str, &str> = rows
            .iter()
            .map(|row| (row.text("prrelid"), row.text("entry")))
            .collect();
        let signature = |table: &Relation| {
            let entry = entries.get(&*table.oid.to_string())?;
            Some((table.name.clone(), format!("{} {entry}", table.signature)))
        };
        Ok(relations.iter().filter_map(signature).collect())
    }

    /// The published tables, with their names as in a dump.
    pub(crate) fn tables(&self) -> Result<Vec<String>> {
        let query = format!(
            "{} WHERE c.oid IN (SELECT prrelid FROM pg_publication p JOIN pg_publication_rel ON prpubid = p.oid WHERE pubname = $1)",
            tables::NAMES
        );
        self.there.column(&query, &[&self.name])
    }

    /// Takes all other tables out.
    pub(crate) fn retain(&self, kept: &BTreeSet<String>) -> Result<()> {
        let mut others = self.tables()?.into_iter().filter(|table| !kept.contains(table));
        others.try_for_each(|table| {
            self.alter([format!("ALTER PUBLICATION {} DROP TABLE ONLY {table}", self.name)])
        })
    }

    /// Publishes those of the tables whose route is the stream. With `is_in_use`, a subscription reads the publication
    /// already.
    pub(crate) fn publish(&self, tables: &[&Relation], choices: &Choices, is_in_use: bool) -> Result<()> {
        if self.changes()?.is_none() {
            self.alter(self.creation())?;
        }
        let mut changes = self.changes()?.unwrap_or_default();
        let published = BTreeSet::from_iter(self.tables()?);
        let mut plain = Vec::new();
        for table in tables.iter().filter(|table| !published.contains(&table.name)) {
            let add = self.addition(&[&table.name]);
            match table.route(choices) {
                Route::CutOver(_) => {}
                Route::Stream if !is_in_use => plain.push(table.name.as_str()),
                // Older minor releases can skip a table's changes if a transaction that writes it spans its addition.
                Route::Stream => self.with_brief_lock(&table.name, "SHARE ROW EXCLUSIVE", &[add])?,
                Route::StreamWholeRows => {
                    changes.full_identity.push(table.oid);
                    let alter = format!("ALTER TABLE ONLY {} REPLICA IDENTITY FULL", table.name);
                    self.with_brief_lock(
                        &table.name,
                        "ACCESS EXCLUSIVE",
                        &[alter, add, self.note(&changes)],
                    )?;
                }
            }
        }
        plain
            .chunks(BATCH)
            .try_for_each(|tables| self.add_together(tables))
    }

    fn addition(&self, tables: &[&str]) -> String {
        format!(
            "ALTER PUBLICATION {} ADD TABLE ONLY {}",
            self.name,
            tables.join(", ONLY ")
        )
    }

    /// It hardly waits for a lock while it holds others, so that the application's DDL is no victim of a deadlock.
    fn add_together(&self, tables: &[&str]) -> Result<()> {
        let statements = ["SET LOCAL lock_timeout = '10ms'", &self.addition(tables)];
        if sql::failure(self.alter(statements))?.is_none() {
            return Ok(());
        }
        tables
            .iter()
            .try_for_each(|table| self.alter([self.addition(&[table])]))
    }

    /// Runs statements under a strong lock, for which the application's statements never wait long.
    fn with_brief_lock(&self, table: &str, mode: &str, statements: &[String]) -> Result<()> {
        // The first lock makes autovacuum yield, and delays no reader or writer.
        let locks = [
            format!("LOCK ONLY {table} IN SHARE UPDATE EXCLUSIVE MODE"),
            "SET LOCAL lock_timeout = '200ms'".to_owned(),
            format!("LOCK ONLY {table} IN {mode} MODE"),
        ];
        let mut poll = Poll::of_retries(BUSY_LIMIT);
        loop {
            match self.alter(locks.iter().chain(statements)) {
                Err(error) if error.sqlstate() == "55P03" => {
                    if !poll.goes_on() {
                        return Err(Error::new(format!("could not lock table {table} on the source"))
                            .hint("End the long transactions that use it, and run this command again."));
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// Whether the slot exists, and the source still has its WAL.
    pub(crate) fn has_slot(&self) -> Result<bool> {
        let query =
            "SELECT FROM pg_replication_slots WHERE slot_name = $1 AND wal_status IS DISTINCT FROM 'lost'";
        self.there.exists(query, &[&self.slot])
    }

    /// The named slots of tables' copies that are gone, or lack their WAL. The names are without the group's id.
    pub(crate) fn lost_copy_slots(&self, names: &[String]) -> Result<Vec<String>> {
        let query = "SELECT name FROM json_array_elements_text($1) name \
                      WHERE NOT EXISTS (SELECT FROM pg_replication_slots \
                                         WHERE slot_name::text = name || '_' || $2 AND wal_status IS DISTINCT FROM 'lost')";
        self.there.column(query, &[&sql::json(names), &self.group_id])
    }

    fn prepare_slot(&self) -> Result<()> {
        self.drop_slots()?;
        let older =
            "SELECT FROM pg_stat_activity WHERE backend_xid IS NOT NULL AND now() - xact_start > '5 s'";
        if self.there.exists(older, &[])? {
            output::step("  waiting for the source's open transactions to end");
        }
        Ok(())
    }

    pub(crate) fn create_slot(&self) -> Result<()> {
        self.prepare_slot()?;
        self.there.execute("SET lock_timeout = 0", &[])?;
        let create = "SELECT pg_create_logical_replication_slot($1, 'pgoutput')";
        self.there
            .cancelable(|there| there.execute(create, &[&self.slot]))?;
        self.there.execute("SET lock_timeout = '30s'", &[])
    }

    /// This takes a walsender, and the copies of other databases may be using all of them.
    pub(crate) fn create_slot_with_snapshot(&self) -> Result<SlotSnapshot> {
        self.prepare_slot()?;
        let exporter = self.there.again_for_logical_replication()?;
        if exporter.major() >= 17 {
            exporter.command("SET transaction_timeout = 0")?;
        }
        let create = format!(
            "CREATE_REPLICATION_SLOT {} TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT",
            self.temporary_slot()
        );
        let created = exporter.cancelable(|exporter| exporter.command(&create))?;
        Ok(SlotSnapshot {
            name: created.iter().map(|row| row.text("snapshot_name")).collect(),
            _exporter: exporter,
        })
    }

    fn temporary_slot(&self) -> String {
        format!("{}_new", self.slot)
    }

    /// Creates the subscription's slot, at the position of the snapshot.
    pub(crate) fn keep_slot(&self, _snapshot: SlotSnapshot) -> Result<()> {
        let copy = "SELECT pg_copy_logical_replication_slot($1, $2, false)";
        self.there.execute(copy, &[&self.temporary_slot(), &self.slot])
    }

    /// Drops the slot, and those that the copies of single tables have left.
    pub(crate) fn drop_slots(&self) -> Result<()> {
        let ours = "FROM pg_replication_slots WHERE database = current_database() \
                     AND (slot_name IN ($1, $3) OR slot_name ~ ('^pg_[0-9]+_sync_[0-9]+_' || $2 || '$'))";
        let remove = format!(
            "SELECT CASE WHEN active THEN pg_terminate_backend(active_pid)::text ELSE pg_drop_replication_slot(slot_name)::text END {ours}"
        );
        let mut poll = Poll::within(BUSY_LIMIT);
        loop {
            match self
                .there
                .exists(&remove, &[&self.slot, &self.group_id, &self.temporary_slot()])
            {
                Ok(false) => return Ok(()),
                // It has come into use, or is gone.
                Err(error) if !matches!(error.sqlstate(), "55006" | "42704") => return Err(error),
                _ if poll.goes_on() => {}
                _ => {
                    return Err(Error::new(format!(
                        "replication slot \"{}\" is still in use on the source",
                        self.slot
                    )));
                }
            }
        }
    }

    /// Drops the slots and the publication, and puts the replica identities back.
    pub(crate) fn remove(&self) -> Result<()> {
        self.drop_slots()?;
        if self.changes()?.is_none() {
            return Ok(());
        }
        // A published table without an identity would refuse updates.
        self.alter([format!("ALTER PUBLICATION {} SET (publish = '')", self.name)])?;
        for table in self.altered_tables()? {
            self.with_brief_lock(
                &table,
                "ACCESS EXCLUSIVE",
                &[format!("ALTER TABLE ONLY {table} REPLICA IDENTITY DEFAULT")],
            )?;
        }
        self.alter([format!("DROP PUBLICATION {}", self.name)])
    }
}
