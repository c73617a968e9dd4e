//! What an import stores in `ha.import_state`: its record in the first database, and the state of each database's copy in
//! that database. Each is written in the transaction of the step that it describes, so a failover keeps or loses both.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::sql;
use crate::cluster::connection::Connection;
use crate::terminal::error::Result;

/// The server would cut a longer name short.
const LONGEST_NAME: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rename {
    pub(crate) old: String,
    pub(crate) new: String,
}

impl FromStr for Rename {
    type Err = &'static str;

    /// Only the old name can have an equals sign.
    fn from_str(text: &str) -> std::result::Result<Rename, Self::Err> {
        let (old, new) = text.rsplit_once('=').ok_or("it must have the form OLD=NEW")?;
        for name in [old, new] {
            if name.is_empty() || name.len() > LONGEST_NAME {
                return Err("a role's name has 1 to 63 bytes");
            }
            if name.starts_with("pg_") || ["public", "none"].contains(&name) {
                return Err("PostgreSQL reserves that name");
            }
        }
        Ok(Rename {
            old: old.to_owned(),
            new: new.to_owned(),
        })
    }
}

// What the first run was allowed and asked to do. It holds for all later ones, which can only trust more roles.
#[derive(Debug, Default, Clone, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub(crate) struct Choices {
    /// Import only this database; can be repeated [default: all that the source's role owns]
    #[arg(long = "database", value_name = "NAME")]
    pub(crate) databases: Vec<String>,
    /// Leave this schema out, such as one of the provider's; can be repeated
    #[arg(long = "exclude-schema", value_name = "NAME")]
    pub(crate) excluded_schemas: Vec<String>,
    /// Leave out the objects that cannot be created here, and name them
    #[arg(long)]
    pub(crate) skip_failed: bool,
    /// Give the source's tables without a key REPLICA IDENTITY FULL meanwhile, so that the cut-over need not copy them
    #[arg(long)]
    pub(crate) replica_identity_full: bool,
    /// Copy all rows during the pause of --finish, so that the source needs no logical replication
    #[arg(long, conflicts_with = "replica_identity_full")]
    #[serde(default)]
    pub(crate) offline: bool,
    /// Give a role of the source another name here, such as postgres=owner; can be repeated
    #[arg(long = "rename-role", value_name = "OLD=NEW")]
    #[serde(default)]
    pub(crate) renames: Vec<Rename>,
    /// Run this role's code although it could reach other roles' data or gain rights here, and keep its name in texts; can be repeated
    #[arg(long = "trust-role", value_name = "ROLE")]
    pub(crate) trusted_roles: Vec<String>,
}

impl Choices {
    /// The name that a role of the source has here.
    pub(crate) fn role_here<'a>(&'a self, role: &'a str) -> &'a str {
        let rename = self.renames.iter().find(|rename| rename.old == role);
        rename.map_or(role, |rename| &rename.new)
    }

    pub(crate) fn roles_here(&self, roles: &[String]) -> Vec<String> {
        roles.iter().map(|role| self.role_here(role).to_owned()).collect()
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    #[default]
    Copying,
    Canceling,
    /// From here on there is only the way forward.
    Decided,
    /// Clients can connect. What the import has created for itself is still to be removed.
    Opened,
    Finished,
}

/// The databases that finished imports have moved, by the address of their source.
pub(crate) type Moved = BTreeMap<String, Vec<String>>;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) stage: Stage,
    /// The source's host and port.
    pub(crate) address: String,
    /// The [login](super::source::login). It has a column of its own, which only superusers can read.
    #[serde(skip)]
    pub(crate) source_dsn: Option<String>,
    pub(crate) choices: Choices,
    pub(crate) databases: Vec<String>,
    /// The databases that earlier imports have moved from the same address.
    #[serde(default)]
    pub(crate) earlier_databases: Vec<String>,
    /// The databases that earlier imports have moved from other addresses.
    #[serde(default)]
    pub(crate) other_sources: Moved,
    /// Whether the last import was canceled. The record then only keeps what the earlier ones have moved.
    #[serde(default)]
    pub(crate) is_canceled: bool,
    pub(crate) created_databases: Vec<String>,
    pub(crate) created_roles: Vec<String>,
    /// Whether the databases exist, and are closed.
    pub(crate) is_prepared: bool,
    /// The statements that take back what roles and databases have got from the source, the last one first.
    pub(crate) undo: Vec<String>,
    /// The statements that let the clients in.
    pub(crate) opening: Vec<String>,
    /// The stored forms of the passwords that roles get with the opening.
    pub(crate) verifiers: BTreeMap<String, String>,
    /// The digests of the stored passwords that the source has shown last.
    #[serde(default)]
    pub(crate) source_passwords: BTreeMap<String, u64>,
    /// The source's databases that get the [seal](super::source::seal).
    #[serde(rename = "with_shared_role")]
    pub(crate) to_seal: Vec<String>,
    /// The databases to seal that have no slot any more, and may have the seal already.
    #[serde(default, rename = "closed_for_all")]
    pub(crate) sealed: Vec<String>,
}

/// A statement that must wait until the rows are complete.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LateStatement {
    pub(crate) text: String,
    /// Quoted.
    pub(crate) owner: Option<String>,
}

/// An entry of a dump that has yet to run.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Deferred {
    /// The index or constraint, as `pg_identify_object()` names it. `None` for an addition to one, which can be repeated.
    pub(crate) name: Option<String>,
    pub(crate) statement: LateStatement,
    /// The table's OID, if this is one of the [late keys](super::copy::keys).
    #[serde(default)]
    pub(crate) key_of: Option<u32>,
}

/// What the group's history says about lost commits.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// It grows with each forced promotion.
    pub(crate) generation: i64,
    /// It grows with each change of primary. One that began as a switchover may have ended as a failover.
    pub(crate) epoch: i64,
    pub(crate) is_async: bool,
}

impl History {
    pub(crate) const QUERY: &str = "\
        SELECT coalesce(max(generation), 0) AS generation, \
               coalesce(max(epoch), 0) AS epoch, \
               EXISTS (SELECT FROM ha.config WHERE (option, value) = ('sync_policy', 'async')) AS is_async \
          FROM ha.history";

    pub(crate) fn may_have_lost_commits(self, now: History) -> bool {
        let has_new_primary = now.epoch > self.epoch;
        now.generation != self.generation || has_new_primary && (self.is_async || now.is_async)
    }
}

/// The file nodes of a table of the source, and of the sequences that it owns.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(crate) struct Files {
    pub(crate) table: u32,
    pub(crate) sequences: Vec<u32>,
}

impl Files {
    /// `TRUNCATE … RESTART IDENTITY` replaces both. Only the sequences' owner could apply it here.
    pub(crate) fn show_restart(&self, now: &Files) -> bool {
        self.table != now.table && self.sequences != now.sequences
    }
}

/// A database has this from the moment that it has the source's schema.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct CopyState {
    pub(crate) history: History,
    /// The digests of the entries of the source's dump.
    pub(crate) entries: BTreeSet<u64>,
    /// How the dump here differs, once that was compared.
    pub(crate) differences: Option<Vec<String>>,
    pub(crate) late: Vec<LateStatement>,
    #[serde(default)]
    pub(crate) deferred: Vec<Deferred>,
    /// The tables whose changes arrive, each with its signature on the source.
    pub(crate) followed: BTreeMap<String, String>,
    /// Their files on the source before they were copied.
    #[serde(default)]
    pub(crate) files: BTreeMap<String, Files>,
    /// Whether the subscription has all of the followed tables.
    pub(crate) is_subscribed: bool,
    pub(crate) is_analyzed: bool,
    /// Whether a realignment has begun, so that the schema here may be neither the old one nor the new one.
    #[serde(default)]
    pub(crate) is_changing: bool,
    /// The followed tables in which a cut-over's comparison has found other rows than the source's.
    #[serde(default)]
    pub(crate) differing: BTreeSet<String>,
}

fn load<T: DeserializeOwned>(connection: &Connection, kind: &str) -> Result<Option<T>> {
    let state = connection.value("SELECT state FROM ha.import_state WHERE kind = $1", &[&kind])?;
    state.map(|state| sql::parse(&state)).transpose()
}

fn save(connection: &Connection, kind: &str, state: String, source_dsn: Option<&str>) -> Result<()> {
    let statement = "INSERT INTO ha.import_state VALUES ($1, $2, $3) \
                     ON CONFLICT (kind) DO UPDATE SET state = excluded.state, source_dsn = excluded.source_dsn";
    connection.execute(statement, &[&kind, &state, &source_dsn])
}

impl Record {
    pub(crate) fn load(first: &Connection) -> Result<Option<Record>> {
        let record: Option<Record> = load(first, "import")?;
        let source_dsn = first.value(
            "SELECT source_dsn FROM ha.import_state WHERE kind = 'import'",
            &[],
        )?;
        Ok(record
            .filter(|record| !record.is_canceled)
            .map(|record| Record { source_dsn, ..record }))
    }

    pub(crate) fn save(&self, first: &Connection) -> Result<()> {
        save(first, "import", sql::json(self), self.source_dsn.as_deref())
    }

    /// The record of a new import, which remembers what the earlier ones have moved. None may be under way.
    pub(crate) fn next(first: &Connection, address: String) -> Result<Record> {
        let last: Option<Record> = load(first, "import")?;
        Ok(Record::after(last.unwrap_or_default().moved(), address))
    }

    fn after(mut moved: Moved, address: String) -> Record {
        Record {
            earlier_databases: moved.remove(&address).unwrap_or_default(),
            other_sources: moved,
            address,
            ..Record::default()
        }
    }

    /// What the earlier imports have moved, and this one if it is finished.
    pub(crate) fn moved(&self) -> Moved {
        let mut names = self.earlier_databases.clone();
        if self.stage == Stage::Finished {
            names.extend_from_slice(&self.databases);
        }
        let mut moved = self.other_sources.clone();
        if !names.is_empty() {
            moved.insert(self.address.clone(), names);
        }
        moved
    }

    pub(crate) fn moved_from(&self, address: &str) -> Vec<String> {
        self.moved().remove(address).unwrap_or_default()
    }

    /// What is kept of an import that has ended.
    pub(crate) fn finished(&self) -> Record {
        Record {
            stage: Stage::Finished,
            address: self.address.clone(),
            databases: self.databases.clone(),
            earlier_databases: self.earlier_databases.clone(),
            other_sources: self.other_sources.clone(),
            ..Record::default()
        }
    }

    fn canceled(&self) -> Record {
        Record {
            databases: Vec::new(),
            is_canceled: true,
            ..self.finished()
        }
    }

    /// Forgets this import, but not the earlier ones.
    pub(crate) fn cancel(&self, first: &Connection) -> Result<()> {
        if self.moved().is_empty() {
            return first.execute("DELETE FROM ha.import_state WHERE kind = 'import'", &[]);
        }
        self.canceled().save(first)
    }
}

impl CopyState {
    pub(crate) fn load(here: &Connection) -> Result<Option<CopyState>> {
        // A new database has no extension yet.
        if here.exists("SELECT WHERE to_regclass('ha.import_state') IS NOT NULL", &[])? {
            load(here, "copy")
        } else {
            Ok(None)
        }
    }

    pub(crate) fn save(&self, here: &Connection) -> Result<()> {
        save(here, "copy", sql::json(self), None)
    }

    /// Changes nothing else, since another run may be at work.
    pub(crate) fn set_analyzed(here: &Connection) -> Result<()> {
        here.execute("UPDATE ha.import_state SET state = jsonb_set(state, '{is_analyzed}', 'true') WHERE kind = 'copy'", &[])
    }

    pub(crate) fn remove(here: &Connection) -> Result<()> {
        here.execute("DELETE FROM ha.import_state WHERE kind = 'copy'", &[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_databases_outlast_cancels_and_other_sources() {
        let begin = |last: &Record, address: &str, database: &str| Record {
            databases: vec![database.to_owned()],
            ..Record::after(last.moved(), address.to_owned())
        };
        let mut last = begin(&Record::default(), "a", "shop").finished();
        last = begin(&last, "a", "blog").canceled();
        last = begin(&last, "b", "mail").finished();
        last = begin(&last, "c", "news").canceled();
        last = begin(&last, "a", "wiki").finished();
        assert_eq!(last.moved_from("a"), ["shop", "wiki"]);
        assert_eq!(last.moved_from("b"), ["mail"]);
        assert!(last.moved_from("c").is_empty());
    }

    #[test]
    fn a_rename_has_two_names_that_a_role_can_have() {
        let rename: Rename = "a=b=c d".parse().unwrap();
        assert_eq!([rename.old, rename.new], ["a=b", "c d"]);
        let long = format!("a={}", "é".repeat(32));
        for text in [
            "",
            "a",
            "a=",
            "=b",
            "a=pg_x",
            "pg_monitor=a",
            "a=public",
            "a=none",
            &long,
        ] {
            assert!(text.parse::<Rename>().is_err(), "{text}");
        }
    }
}
