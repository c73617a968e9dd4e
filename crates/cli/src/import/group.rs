//! The group, as the target of an import: its primary, its databases, and the role that writes the rows.

use std::time::Duration;

use pg_ha_model::sql::{quote_identifier, quote_literal};

use super::record::{History, Record};
use super::sql;
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{access_rules, binding, dormancy, primary, roles, superuser};
use crate::host::password;
use crate::setup::join;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// It owns the subscriptions, and so runs the owners' checks and index functions. It is never a superuser meanwhile.
pub(crate) const ROLE: &str = "ha_import";

/// How often work is repeated after an outage in which the primary has stayed the same.
const ATTEMPTS: u32 = 10;

/// The keys of advisory locks: of the record, and of a database's copy.
const RECORD_LOCK: i64 = 0x7067_6861_696d_7001;
const COPY_LOCK: i64 = RECORD_LOCK + 1;

pub(crate) struct Group<'s> {
    pub(crate) session: &'s Session,
    /// In the first database of the primary.
    pub(crate) first: Connection,
    /// The system identifier, which tells this group's objects on the source from another one's.
    pub(crate) id: String,
}

/// Does `work` on the primary, and again on the next one if a failover interrupts it.
pub(crate) fn on_primary<T>(
    session: &mut Session,
    mut work: impl FnMut(&Group<'_>) -> Result<T>,
) -> Result<T> {
    let mut failures = 0;
    loop {
        primary::follow(session)?;
        let error = match Group::claim(session).and_then(|group| work(&group)) {
            Err(error) => error,
            done => return done,
        };
        if primary::is_primary(&session.connection) {
            failures += 1;
            if !error.is_transient() || failures == ATTEMPTS {
                return Err(error);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        output::warn(&format!("retrying after: {}", error.message));
    }
}

/// A superuser's session in another database of the same server, with the settings of an import.
pub(crate) fn connect(base: &Connection, database: &str) -> Result<Connection> {
    let options = sql::options(base.parameter("options"));
    let here = base.again_with(&[
        ("dbname", database),
        ("application_name", sql::APPLICATION),
        ("options", &options),
    ])?;
    superuser::require(&here)?;
    // Statements have the source's password in their text. Those of a killed command end soon, and free its locks.
    let settings = "SELECT set_config(name, value, false) FROM (VALUES \
                        ('log_statement', 'none'), ('log_min_error_statement', 'panic'), ('log_min_duration_statement', '-1'), \
                        ('log_min_duration_sample', '-1'), ('log_transaction_sample_rate', '0'), ('track_activities', 'off'), \
                        ('pg_stat_statements.track_utility', 'off'), ('pgaudit.log', 'none'), ('auto_explain.log_min_duration', '-1'), \
                        ('client_connection_check_interval', '1s'), \
                        ('client_min_messages', 'error'), ('synchronous_commit', 'on'), ('jit', 'off')) AS setting (name, value) \
                     WHERE current_setting(name, true) IS NOT NULL";
    here.execute(settings, &[]).map(|()| here)
}

/// Waits until no other run is at work, nor the last statement of one that was killed.
fn lock(connection: &Connection, key: i64) -> Result<()> {
    let locked = sql::transaction(connection, || {
        sql::execute_all(
            connection,
            [
                "SET LOCAL lock_timeout = '30s'",
                &format!("SELECT pg_advisory_lock({key})"),
            ],
        )
    });
    locked.map_err(|error| match error.sqlstate() {
        "55P03" => Error::new("another \"pg_ha import\" is at work").hint("Wait for it, or end it."),
        _ => error,
    })
}

/// Keeps other runs from changing a database's copy during `work`.
pub(crate) fn with_copy_lock<T>(here: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    lock(here, COPY_LOCK)?;
    let outcome = work();
    let unlocked = here.execute(&format!("SELECT pg_advisory_unlock({COPY_LOCK})"), &[]);
    outcome.and_then(|value| unlocked.map(|()| value))
}

impl<'s> Group<'s> {
    /// `session` is on the primary.
    pub(crate) fn claim(session: &'s Session) -> Result<Group<'s>> {
        let group = Group::watch(session)?;
        group.reclaim().map(|()| group)
    }

    /// The same without the lock, for a run that changes nothing.
    pub(crate) fn watch(session: &'s Session) -> Result<Group<'s>> {
        let first = connect(&session.connection, &session.connection.database())?;
        let id = first.value("SELECT system_identifier FROM pg_control_system()", &[])?;
        Ok(Group {
            session,
            first,
            id: id.unwrap_or_default().replace('-', ""),
        })
    }

    pub(crate) fn reclaim(&self) -> Result<()> {
        lock(&self.first, RECORD_LOCK)
    }

    /// Lets other runs work, while this one only watches.
    pub(crate) fn release(&self) -> Result<()> {
        self.first.execute("SELECT pg_advisory_unlock_all()", &[])
    }

    pub(crate) fn connect(&self, database: &str) -> Result<Connection> {
        connect(&self.session.connection, database)
    }

    /// A session for changes to a database's copy.
    pub(crate) fn claim_database(&self, database: &str) -> Result<Connection> {
        let here = self.connect(database)?;
        lock(&here, COPY_LOCK).map(|()| here)
    }

    pub(crate) fn history(&self) -> Result<History> {
        sql::row(&self.first, History::QUERY, &[])
    }

    /// Fails unless the rows of a native subscription reach every member.
    pub(crate) fn require_plain(&self) -> Result<()> {
        let state = self
            .first
            .value("SELECT ha.cluster_state()", &[])?
            .unwrap_or_default();
        if self.session.groups().len() == 1 && state == "dormant" {
            return Ok(());
        }
        Err(Error::new("cannot import into a cluster whose multi-master is not dormant")
            .detail("The rows of a native subscription would stay on one group.")
            .hint("Import into a new group, and join the others afterwards. A group that is alone becomes dormant with: SELECT ha.cluster_dissolve();"))
    }

    /// Stores a new record, and creates [`ROLE`] with it.
    pub(crate) fn begin(&self, record: &Record) -> Result<()> {
        let settings = sql::SETTINGS.iter().chain(&[
            ("session_replication_role", "replica"),
            ("default_transaction_isolation", "read committed"),
        ]);
        let settings = settings.chain((self.first.major() >= 17).then_some(&("transaction_timeout", "0")));
        sql::transaction(&self.first, || {
            self.first
                .execute(&format!("CREATE ROLE {ROLE} LOGIN BYPASSRLS"), &[])?;
            sql::execute_all(
                &self.first,
                settings.map(|(name, value)| format!("ALTER ROLE {ROLE} SET {name} = '{value}'")),
            )?;
            record.save(&self.first)
        })
    }

    /// Does what `pg_ha database add` does, with the encoding and locale of the database that `there` is connected to.
    pub(crate) fn add_database(&self, there: &Connection) -> Result<()> {
        let name = there.database();
        access_rules::admit_database(self.session, &name)?;
        roles::create_database_like(&self.first, there)?;
        let here = self.claim_database(&name)?;
        if !roles::is_node(&here)? {
            self.first.execute("SELECT ha.database_check(0)", &[])?;
            let [node, dsn] = join::prepare_database(&self.first, &here)?;
            dormancy::create_cluster(&here, &node, &dsn, None)?;
        }
        here.execute(
            &format!("GRANT CONNECT ON DATABASE {} TO {ROLE}", quote_identifier(&name)),
            &[],
        )
    }

    pub(crate) fn drop_database(&self, name: &str) -> Result<()> {
        if !roles::has_database(&self.first, name)? {
            return Ok(());
        }
        // A DROP DATABASE that was interrupted leaves one that accepts no session.
        if self.first.exists(
            "SELECT FROM pg_database WHERE datname = $1 AND datconnlimit <> -2",
            &[&name],
        )? {
            let here = self.claim_database(name)?;
            if roles::is_node(&here)? {
                here.execute(
                    "SELECT ha.node_drop(node_name) FROM ha.nodes WHERE node_name = $1",
                    &[&self.session.name],
                )?;
            }
        }
        self.first.execute(
            &format!("DROP DATABASE IF EXISTS {} WITH (FORCE)", quote_identifier(name)),
            &[],
        )
    }

    /// Gives [`ROLE`] a new password, and returns it.
    pub(crate) fn new_login(&self) -> Result<String> {
        let password = password::generate()?;
        let verifier = quote_literal(&self.first.verifier(ROLE, &password)?);
        self.first
            .execute(&format!("ALTER ROLE {ROLE} PASSWORD {verifier}"), &[])?;
        Ok(password)
    }

    /// A session of [`ROLE`]. A function can undo `SET ROLE`, but not a login.
    pub(crate) fn log_in_as_role(&self, database: &str, password: &str) -> Result<Connection> {
        let node = self.session.node(&self.session.name)?;
        let login = [("user", ROLE), ("password", password), ("dbname", database)];
        let address = [
            ("host", node.host()),
            ("hostaddr", node.dsn.get("hostaddr").unwrap_or_default()),
            ("port", node.port()),
        ];
        let session = self
            .first
            .again_with(&[&login, &address, binding::waiver_of(&node.dsn).as_slice()].concat())
            .or_else(|error| self.first.again_with(&login).map_err(|_| error))?;
        sql::execute_all(&session, ["SET client_min_messages = error", "SET jit = off"]).map(|()| session)
    }

    /// Removes [`ROLE`] from these databases, and then from the server, together with the last step on the record.
    pub(crate) fn drop_role(
        &self,
        databases: &[String],
        last_step: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        for name in databases {
            if roles::has_database(&self.first, name)? {
                let here = self.claim_database(name)?;
                as_restore(&here, &format!("DROP OWNED BY {ROLE} CASCADE"), None)?;
            }
        }
        sql::transaction(&self.first, || {
            self.first.execute(&format!("DROP ROLE {ROLE}"), &[])?;
            last_step()
        })
    }
}

/// Runs a statement with a superuser's rights, and the expressions that it evaluates with those of their author.
pub(crate) fn as_restore(here: &Connection, statement: &str, owner: Option<&str>) -> Result<()> {
    here.execute("SELECT ha.restore_statement($1, $2)", &[&statement, &owner])
}

/// Outside a transaction, since each takes a lock.
pub(crate) fn remove_large_objects(here: &Connection) -> Result<()> {
    while here.exists(
        "SELECT lo_unlink(oid) FROM (SELECT oid FROM pg_largeobject_metadata LIMIT 1000) some_objects",
        &[],
    )? {}
    Ok(())
}
