//! The model: a scratch server with the group's roles, which gets the source's roles and schemas. The rehearsal runs on
//! it, and it renames roles in a schema: they have the source's names during the restore, and their own afterwards.

use std::collections::BTreeSet;

use pg_ha_model::sql::quote_identifier;

use super::schema::{self, Schema};
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::host::machine;
use crate::host::programs::Programs;
use crate::host::settings::Settings;
use crate::import::group::{self, ROLE};
use crate::import::record::{Choices, Record};
use crate::import::roles::{access, renames};
use crate::import::sql;
use crate::setup::scratch::Scratch;
use crate::terminal::error::Result;

/// A second superuser, since no session can rename its own role.
const RENAMER: &str = "ha_import renamer";

pub(crate) struct Model<'a> {
    first: Connection,
    programs: &'a Programs,
    /// The record of an import into the model.
    record: Record,
    _scratch: Scratch,
}

/// A database of the model that has got a schema.
pub(crate) struct Restored {
    pub(crate) connection: Connection,
    /// The statements that have failed, with their errors.
    pub(crate) failures: Vec<String>,
    /// How its dump differs from the source's, apart from the renames, if that was asked.
    pub(crate) differences: Vec<String>,
}

impl<'a> Model<'a> {
    /// It has the group's libraries and their settings, and no more room for locks than the group.
    pub(crate) fn start(group: &Connection, programs: &'a Programs, choices: &Choices) -> Result<Self> {
        machine::refuse_root()?;
        let superuser = group.value("SELECT pg_get_userbyid(10)", &[])?;
        let scratch = Scratch::create(programs, superuser.unwrap_or_default())?;
        let query = "SELECT name, setting FROM pg_settings \
                      WHERE name IN ('shared_preload_libraries', 'max_locks_per_transaction', 'max_connections') \
                         OR source = 'configuration file' AND name ~ '[.]' AND name !~ '^(pg_)?ha[.]'";
        let mut settings = Settings::default();
        for row in group.query(query, &[])?.iter() {
            settings.set(row.text("name"), row.text("setting"));
        }
        scratch.start(settings)?;
        let first = group::connect(&scratch.connect("template1", &scratch.superuser)?, "template1")?;
        // The source may have a database of this name, with another locale.
        first.execute("DROP DATABASE postgres", &[])?;
        Ok(Model {
            first,
            programs,
            record: Record {
                choices: choices.clone(),
                ..Record::default()
            },
            _scratch: scratch,
        })
    }

    /// Creates a database like the one that `there` is connected to.
    pub(crate) fn add_database(&mut self, there: &Connection) -> Result<()> {
        roles::create_database_like(&self.first, there)?;
        group::connect(&self.first, &there.database())?.execute("CREATE EXTENSION pg_ha", &[])?;
        self.record.databases.push(there.database());
        Ok(())
    }

    pub(crate) fn databases(&self) -> &[String] {
        &self.record.databases
    }

    /// Takes over the group's roles, and then the source's. Returns how they differ from the source's. It needs a database.
    pub(crate) fn add_roles(&mut self, group: &Connection, there: &Connection) -> Result<Vec<String>> {
        let reserved = access::reserved_roles(group)?;
        let query = "SELECT rolname, rolsuper FROM pg_roles WHERE rolname !~ '^pg_' UNION SELECT $1, false";
        for row in group.query(query, &[&ROLE])?.iter() {
            let name = row.text("rolname").to_owned();
            // The reserved ones are reserved there too.
            let attributes = match row.text("rolsuper") {
                "t" => "SUPERUSER",
                _ if name != ROLE && reserved.contains(&name) => "IN ROLE ha_replication",
                _ => "",
            };
            if !roles::exists(&self.first, &name)? {
                self.first.execute(
                    &format!("CREATE ROLE {} {attributes}", quote_identifier(&name)),
                    &[],
                )?;
            }
        }
        self.first
            .execute(&format!("CREATE ROLE \"{RENAMER}\" LOGIN SUPERUSER"), &[])?;
        sql::transaction(&self.first, || {
            access::synchronize(there, &self.first, group, &mut self.record)
        })
    }

    /// Restores the schema of the database that `there` is connected to, as far as that is possible. The
    /// differences take another dump.
    pub(crate) fn restore(
        &self,
        schema: &Schema,
        there: &Connection,
        lists_differences: bool,
    ) -> Result<Restored> {
        let connection = group::connect(&self.first, &there.database())?;
        let renamer = connection.again_with(&[("user", RENAMER)])?;
        let mut renames = Vec::new();
        for (number, rename) in self.record.choices.renames.iter().enumerate() {
            if roles::exists(&renamer, &rename.old)? {
                renames.push((rename.old.clone(), format!("{RENAMER} {number}")));
            }
            if roles::exists(&renamer, &rename.new)? {
                renames.push((rename.new.clone(), rename.old.clone()));
            }
        }
        for (from, to) in &renames {
            rename_role(&renamer, from, to)?;
        }
        let outcome = sql::transaction(&connection, || {
            schema.restore(there, &connection, &BTreeSet::new(), true)
        })
        .and_then(|failures| {
            if !lists_differences {
                return Ok((failures, Vec::new()));
            }
            Ok((
                failures,
                schema.differences(&schema::read_here(self.programs, &renamer)?, there, &renamer)?,
            ))
        });
        for (to, from) in renames.iter().rev() {
            rename_role(&renamer, from, to)?;
        }
        let (failures, differences) = outcome?;
        renames::apply_to_functions(&connection, &self.record.choices)?;
        Ok(Restored {
            connection,
            failures,
            differences,
        })
    }
}

fn rename_role(connection: &Connection, from: &str, to: &str) -> Result<()> {
    let statement = format!(
        "ALTER ROLE {} RENAME TO {}",
        quote_identifier(from),
        quote_identifier(to)
    );
    connection.execute(&statement, &[])
}
