//! Realignment: makes a copy's schema equal to the source's new one, and keeps the tables whose rows are not affected.
//!
//! The [model](super::model) has the wanted schema, prepared for rows as the copy is. So no change has to be understood:
//! what only the copy's dump has is dropped, and what only the model's has is created. In between, the stream passes the
//! changes that were made under earlier schemas. Every step starts from what it finds, so a run can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::sql::{lexer, quote_identifier};
use serde::Deserialize;

use super::schema::{self, Schema};
use super::{deferred, stream};
use crate::cluster::connection::Connection;
use crate::host::programs::Programs;
use crate::import::entries::{Dump, Entry, Object};
use crate::import::group::{self, ROLE};
use crate::import::record::CopyState;
use crate::import::source::publication::Publication;
use crate::import::source::tables;
use crate::import::sql;
use crate::terminal::error::{Error, Result};

/// A drop can leave a table without a column, which the next round then drops.
const ROUNDS: usize = 8;
/// How often the new objects are tried. The subscription or autovacuum can be in the way.
const ATTEMPTS: usize = 3;

/// The OIDs of `pg_class` and `pg_default_acl`.
const RELATIONS: u32 = 1259;
const DEFAULT_PRIVILEGES: u32 = 826;

/// The ordinary tables: each with its name as in a dump, its columns, whether it has a key for the stream, and whether it
/// has values such as those of `regclass`.
const TABLES: &str = "\
    SELECT c.oid::bigint, format('\"%s\".\"%s\"', replace(nspname, '\"', '\"\"'), replace(relname, '\"', '\"\"')) AS name, nspname AS schema, \
           ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS columns, \
           EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND (indisprimary OR indisreplident)) AS has_key, \
           EXISTS (SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_type inner_type \
                       ON inner_type.oid IN (t.oid, t.typelem, t.typbasetype) \
                    WHERE attrelid = c.oid AND inner_type.oid < 16384 AND inner_type.typname ~ '^_?reg') AS names_objects \
      FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384 AND nspname <> 'ha'";

#[derive(Deserialize)]
struct Table {
    oid: u32,
    name: String,
    schema: String,
    columns: Vec<String>,
    has_key: bool,
    names_objects: bool,
}

/// A row of `removal.sql`.
#[derive(Deserialize)]
struct Removal {
    statement: Option<String>,
    holder: Option<u32>,
}

/// A row of `privileges.sql`.
#[derive(Deserialize)]
struct Privileges {
    object: String,
    revocation: String,
    /// Each after its grantor, unless that is the owner.
    grants: Vec<(Option<String>, String)>,
}

pub(crate) struct Realignment<'a> {
    /// The copy's database.
    pub(crate) here: &'a Connection,
    /// The source's database.
    pub(crate) there: &'a Connection,
    pub(crate) publication: &'a Publication,
    pub(crate) programs: &'a Programs,
    pub(crate) model: &'a Connection,
    /// The model's, with a verbose dump.
    pub(crate) wanted: Schema,
}

impl Realignment<'_> {
    /// Drops what is no longer wanted, and the `replaced` tables. The stream can then go on.
    pub(crate) fn clear(&self, replaced: &[String]) -> Result<()> {
        let Realignment {
            here, publication, ..
        } = *self;
        self.add_enum_labels()?;
        let before: Vec<Table> = sql::rows(here, TABLES, &[])?;
        let published = publication.tables()?;
        // An object that is created again has another OID.
        let replaced = before
            .iter()
            .filter(|table| table.names_objects || replaced.contains(&table.name));
        self.drop_tables(&replaced.map(|table| table.oid).collect())?;
        self.drop_other_extensions()?;
        self.amend()?;
        self.drop_surplus()?;
        // The stream could not find their rows.
        let mut keyless: Vec<Table> = sql::rows(here, TABLES, &[])?;
        keyless
            .retain(|table| !table.has_key && before.iter().any(|old| old.oid == table.oid && old.has_key));
        self.drop_tables(&keyless.iter().map(|table| table.oid).collect())?;
        let mut known: Vec<Table> = sql::rows(self.there, TABLES, &[])?;
        known.retain(|table| {
            published.contains(&table.name) || before.iter().any(|old| old.name == table.name)
        });
        known.extend(before);
        self.create_sinks(&known)
    }

    /// Creates what is missing, apart from what must wait for the rows. The stream has passed all earlier changes.
    pub(crate) fn complete(&self, copy: &mut CopyState) -> Result<()> {
        let here = self.here;
        let present = self.drop_surplus()?.digests();
        copy.deferred.clear();
        let mut known = present.clone();
        for (digest, entry) in deferred::entries(&self.wanted.dump, &self.deferrable(&present)?) {
            known.insert(digest);
            copy.deferred.push(entry);
        }
        let subscribed = stream::tables(here)?;
        copy.followed.retain(|table, _| subscribed.contains(table));
        let mut attempts = 1;
        while let Some(error) = sql::failure(sql::transaction(here, || self.create(&known, copy)))? {
            if attempts == ATTEMPTS {
                return Err(error);
            }
            attempts += 1;
        }
        // A new object may be dumped with other words than its model, as after any restore.
        let created: BTreeSet<String> = self.wanted.dump.beyond(&known).map(Entry::label).collect();
        let result = self.dump()?;
        let mut unwanted = result.beyond(&self.wanted.digests).map(Entry::label);
        let labels: BTreeSet<String> = result.entries.iter().map(Entry::label).collect();
        let lost = self
            .wanted
            .dump
            .entries
            .iter()
            .filter(|entry| present.contains(&entry.digest()))
            .map(Entry::label);
        let mut missing = created
            .iter()
            .cloned()
            .chain(lost)
            .filter(|label| !labels.contains(label));
        if let Some(label) = unwanted
            .find(|label| !created.contains(label))
            .or_else(|| missing.next())
        {
            return Err(unsure(&label));
        }
        Ok(())
    }

    fn dump(&self) -> Result<Dump> {
        schema::read_here(self.programs, self.here)
    }

    /// An enum only grows in place: a pending row may have the new label. The source's OIDs show that no label has taken
    /// the name of a renamed one.
    fn add_enum_labels(&self) -> Result<()> {
        let labels = "SELECT coalesce(json_agg(l), '[]') FROM ( \
                          SELECT enumtypid::regtype AS type, enumlabel AS label, oid AS id, enumsortorder AS place FROM pg_enum) l";
        let additions = "\
            WITH labels AS ( \
                SELECT l.*, t.oid AS enum, EXISTS (SELECT FROM pg_enum WHERE (enumtypid, enumlabel) = (t.oid, label)) AS is_present \
                  FROM json_to_recordset($1) AS l (type text, label name, id oid, place real) JOIN pg_type t ON t.oid::regtype::text = type \
                 WHERE typtype = 'e') \
            SELECT format('ALTER TYPE %s ADD VALUE %L', type, label) \
                   || coalesce((SELECT format(' BEFORE %L', label) FROM labels next \
                                 WHERE enum = l.enum AND is_present AND place > l.place ORDER BY place LIMIT 1), '') \
              FROM labels l WHERE NOT is_present AND id > ALL (SELECT id FROM labels WHERE enum = l.enum AND is_present) \
             ORDER BY enum, place";
        let here = self.here;
        sql::execute_all(here, here.column(additions, &[&self.there.value(labels, &[])?])?)
    }

    /// No dump shows an extension's version.
    fn drop_other_extensions(&self) -> Result<()> {
        let wanted = self.model.value(
            "SELECT json_object_agg(extname, extversion) FROM pg_extension",
            &[],
        )?;
        let query = "SELECT format('DROP EXTENSION IF EXISTS %I CASCADE', extname) FROM pg_extension \
                      WHERE extversion <> $1::json ->> extname AND extname NOT IN ('pg_ha', 'plpgsql')";
        let here = self.here;
        here.column(query, &[&wanted])?
            .iter()
            .try_for_each(|statement| group::as_restore(here, statement, None))
    }

    /// Where an object is created as before, it runs the entry's other statements, such as the one for a new owner.
    fn amend(&self) -> Result<()> {
        let present = self.dump()?;
        let digests = present.digests();
        let creations: BTreeSet<&String> = present
            .entries
            .iter()
            .filter_map(|entry| entry.statements().first())
            .collect();
        for entry in self
            .wanted
            .dump
            .beyond(&digests)
            .filter(|entry| entry.object.is_some())
        {
            let [creation, rest @ ..] = entry.statements() else {
                continue;
            };
            for statement in rest.iter().filter(|_| creations.contains(creation)) {
                // An object that stays different is dropped.
                sql::failure(group::as_restore(self.here, statement, None))?;
            }
        }
        Ok(())
    }

    /// Drops the objects whose entries are not wanted, and returns the dump of what is left. Privileges stay.
    fn drop_surplus(&self) -> Result<Dump> {
        let here = self.here;
        let mut first = String::new();
        for _ in 0..ROUNDS {
            let present = self.dump()?;
            let surplus: Vec<&Entry> = present
                .beyond(&self.wanted.digests)
                .filter(|entry| !entry.is_of_type("ACL"))
                .collect();
            let Some(entry) = surplus.first() else {
                return Ok(present);
            };
            first = entry.label();
            let objects: BTreeMap<u32, Object> = present
                .entries
                .iter()
                .filter_map(|entry| Some((entry.number, entry.object?)))
                .collect();
            let mut tables = BTreeSet::new();
            let mut holders = BTreeSet::new();
            let mut has_dropped = false;
            for entry in surplus.iter().rev() {
                let Some(Removal { statement, holder }) = self.removal(entry, &objects)? else {
                    continue;
                };
                let Some(statement) = statement else {
                    tables.extend(holder);
                    continue;
                };
                has_dropped |= sql::failure(group::as_restore(here, &statement, None))?.is_none();
                holders.extend(holder);
            }
            // Some objects go only with their table, such as the sequence of an identity column.
            let is_stuck = !has_dropped && tables.is_empty();
            self.drop_tables(if is_stuck { &holders } else { &tables })?;
        }
        Err(unsure(&first))
    }

    /// `objects` are those of the entry's dump, by their entries' numbers.
    fn removal(&self, entry: &Entry, objects: &BTreeMap<u32, Object>) -> Result<Option<Removal>> {
        let here = self.here;
        let statement = |text| Removal {
            statement: Some(text),
            holder: None,
        };
        if entry.is_of_type("COMMENT") {
            return Ok(entry
                .statements()
                .first()
                .and_then(|text| without_comment(text))
                .map(statement));
        }
        if entry.is_of_type("ROW SECURITY") {
            let start = entry
                .statements()
                .first()
                .and_then(|text| text.strip_suffix("ENABLE ROW LEVEL SECURITY;"));
            return Ok(start.map(|start| statement(format!("{start}DISABLE ROW LEVEL SECURITY"))));
        }
        // What adds to an object, such as the attachment of a partition, goes with that object.
        let extended = entry.dependencies.first().and_then(|number| objects.get(number));
        let attached = here.value("SELECT to_regclass($1)::oid", &[&entry.attached()])?;
        let attached = attached.and_then(|oid| Some((RELATIONS, oid.parse().ok()?)));
        let Some((class, oid)) = entry.object.or(attached).or(extended.copied()) else {
            return Ok(None);
        };
        if class == DEFAULT_PRIVILEGES {
            let query = format!(
                "SELECT removal FROM ({}) all_rows WHERE oid = $1",
                include_str!("default_privileges.sql")
            );
            return Ok(here.value(&query, &[&oid.to_string()])?.map(statement));
        }
        Ok(sql::rows(
            here,
            include_str!("removal.sql"),
            &[&class.to_string(), &oid.to_string()],
        )?
        .pop())
    }

    /// Takes these tables out of the stream, together with those that are gone here, and drops them.
    fn drop_tables(&self, oids: &BTreeSet<u32>) -> Result<()> {
        let Realignment {
            here, publication, ..
        } = *self;
        let with_partitions = "WHERE c.oid IN (SELECT coalesce(relid, listed::regclass) FROM json_array_elements_text($1), CAST(value AS oid) listed \
                                                 LEFT JOIN pg_partition_tree(listed) ON true)";
        let dropped = here.column(
            &format!("{} {with_partitions}", tables::NAMES),
            &[&sql::json(oids)],
        )?;
        let mut kept = stream::tables(here)?;
        kept.retain(|table| !dropped.contains(table));
        publication.retain(&kept)?;
        stream::refresh(here)?;
        for table in &dropped {
            group::as_restore(here, &format!("DROP TABLE IF EXISTS {table} CASCADE"), None)?;
        }
        Ok(())
    }

    /// The subscription skips the pending changes of a table that has left it, but only if it finds a table with their
    /// columns. A table may have been renamed, so each sink gets the columns of all.
    fn create_sinks(&self, known: &[Table]) -> Result<()> {
        let here = self.here;
        let present: Vec<Table> = sql::rows(here, TABLES, &[])?;
        let gone: Vec<&Table> = known
            .iter()
            .filter(|table| present.iter().all(|other| other.name != table.name))
            .collect();
        let columns: BTreeSet<&String> = gone.iter().flat_map(|table| &table.columns).collect();
        let columns: Vec<String> = columns
            .iter()
            .map(|column| quote_identifier(column) + " text")
            .collect();
        for table in gone {
            let schema = quote_identifier(&table.schema);
            let statements = [
                format!("CREATE SCHEMA IF NOT EXISTS {schema}"),
                format!("GRANT USAGE ON SCHEMA {schema} TO {ROLE}"),
                format!(
                    "CREATE TABLE IF NOT EXISTS {} ({})",
                    table.name,
                    columns.join(", ")
                ),
                // So that no wanted table has the same entry.
                format!("ALTER TABLE {} OWNER TO {ROLE}", table.name),
            ];
            sql::execute_all(here, statements)?;
        }
        Ok(())
    }

    /// The missing indexes and foreign keys that wait for the rows. A new partition needs its parent's indexes at once.
    fn deferrable(&self, present: &BTreeSet<u64>) -> Result<Vec<deferred::Deferrable>> {
        let missing: BTreeSet<Object> = self
            .wanted
            .dump
            .beyond(present)
            .filter_map(|entry| entry.object)
            .collect();
        let mut candidates = deferred::candidates(self.model, true, &[])?;
        candidates.retain(|candidate| missing.contains(&candidate.object));
        let roots = candidates.iter().filter(|candidate| candidate.removal.is_some());
        let roots: BTreeSet<Option<u32>> = roots.map(|candidate| candidate.root).collect();
        candidates.retain(|candidate| roots.contains(&candidate.root));
        Ok(candidates)
    }

    /// Creates the entries that are not `known`, and gives every object the model's privileges. In a transaction.
    fn create(&self, known: &BTreeSet<u64>, copy: &CopyState) -> Result<()> {
        let here = self.here;
        self.wanted.restore(self.model, here, known, false)?;
        let wanted: Vec<Privileges> = sql::rows(self.model, include_str!("privileges.sql"), &[])?;
        let wanted: BTreeMap<&String, &Privileges> = wanted.iter().map(|it| (&it.object, it)).collect();
        for present in sql::rows::<Privileges>(here, include_str!("privileges.sql"), &[])? {
            let Some(wanted) = wanted
                .get(&present.object)
                .filter(|wanted| wanted.grants != present.grants)
            else {
                continue;
            };
            here.execute(&present.revocation, &[])?;
            for (grantor, grant) in &wanted.grants {
                sql::execute_all(here, grantor.iter().map(|role| format!("SET LOCAL ROLE {role}")))?;
                here.execute(grant, &[])?;
                sql::execute_all(here, grantor.iter().map(|_| "SET LOCAL ROLE NONE"))?;
            }
        }
        copy.save(here)
    }
}

fn unsure(label: &str) -> Error {
    sql::error(sql::UNSUPPORTED, format!("{label} cannot be changed in place"))
}

/// Turns `COMMENT ON … IS 'text';` into the statement that removes the comment.
fn without_comment(statement: &str) -> Option<String> {
    let tokens: Vec<_> = lexer::tokens(statement.as_bytes(), true).collect();
    let [.., text, _semicolon] = tokens.as_slice() else {
        return None;
    };
    let start = text.text.as_ptr().addr() - statement.as_ptr().addr();
    Some(format!("{}NULL", statement.get(..start)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_is_removed_whatever_it_says() {
        let removal = without_comment("COMMENT ON TABLE \" IS \" IS 'it''s IS ''; --';");
        assert_eq!(removal.unwrap(), "COMMENT ON TABLE \" IS \" IS NULL");
    }
}
