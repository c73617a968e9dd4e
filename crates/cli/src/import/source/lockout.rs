//! The lockout, which keeps all writers out of a database of the source:
//!
//! - Only the import's role keeps CONNECT, and its other sessions are read-only by default.
//! - The existing sessions are ended.
//! - A session holds a lock on every table, against superusers and against clients that use the import's role.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use pg_ha_model::sql::quote_literal;

use super::publication::{Changes, Publication};
use super::reopening::Reopening;
use super::tables::{self, Kind, Relation};
use crate::cluster::connection::Connection;
use crate::host::password;
use crate::host::programs::{self, Programs};
use crate::import::roles::access::{self, Closing};
use crate::import::sql;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::poll::Poll;
use crate::terminal::report::Report;

/// The advisory lock under which a lockout begins and ends.
const LOCK: i64 = 0x7067_6861_696d_7003;
/// How long sessions may take to end, or to release a table.
const SESSION_LIMIT: Duration = Duration::from_secs(10);

/// The sessions in the database, except the import's and the readers of slots.
const OTHERS: &str = "FROM pg_stat_activity a JOIN pg_roles r ON r.oid = usesysid \
                      WHERE datname = current_database() AND NOT (usename = session_user AND application_name = 'pg_ha import') \
                        AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = a.pid)";
const CAN_END: &str = "(current_setting('is_superuser')::boolean \
                        OR NOT rolsuper AND (pg_has_role(r.oid, 'USAGE') OR pg_has_role('pg_signal_backend', 'USAGE')))";

pub(crate) const SIGNAL_ADVICE: &str =
    "Stop their clients before the cut-over, or grant pg_signal_backend to the import's role.";
const PREPARED_ADVICE: &str = "End them with COMMIT PREPARED or ROLLBACK PREPARED.";

/// The roles that can write, and whose sessions the import cannot end.
pub(crate) fn unreachable_writers(there: &Connection) -> Result<Vec<String>> {
    there.column(include_str!("writers.sql"), &[])
}

fn with_sessions(there: &Connection, roles: &[String]) -> Result<Vec<String>> {
    there.column(
        &format!("SELECT DISTINCT usename {OTHERS} AND usename IN (SELECT json_array_elements_text($1))"),
        &[&sql::json(roles)],
    )
}

fn prepared(there: &Connection, age: &str) -> Result<Vec<String>> {
    there.column("SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND prepared <= now() - $1::interval", &[&age])
}

/// Reports what would make a lockout fail.
pub(crate) fn check(there: &Connection, report: &mut Report) -> Result<()> {
    let writers = with_sessions(there, &unreachable_writers(there)?)?;
    report.obstacle(
        "These roles can write, and have sessions that the import cannot end",
        &writers,
        SIGNAL_ADVICE,
    );
    report.obstacle(
        "These transactions are prepared",
        &prepared(there, "2 s")?,
        PREPARED_ADVICE,
    );
    Ok(())
}

/// The statement that ends the lockout which these changes describe, and no later one.
fn release_statement(publication: &Publication, changes: &Changes) -> Option<String> {
    let (attempt, steps) = changes.lockout.as_ref()?;
    let database = publication.there.database();
    let statements: Vec<String> = steps.iter().map(|step| step.statement(&database)).collect();
    let mut after = changes.clone();
    after.lockout = None;
    let body = format!(
        "BEGIN PERFORM pg_advisory_xact_lock({LOCK}); IF {}::json #>> '{{lockout, 0}}' = {} THEN {}; \
         BEGIN {note}; EXCEPTION WHEN syntax_error_or_access_rule_violation THEN PERFORM {}; {note}; END; END IF; END",
        publication.comment(),
        quote_literal(attempt),
        statements.join("; "),
        publication.path_setting(),
        note = publication.note(&after)
    );
    Some(format!("DO {}", quote_literal(&body)))
}

/// Lets the writers back in, if they are kept out.
pub(crate) fn release(publication: &Publication) -> Result<()> {
    let statement = publication
        .changes()?
        .and_then(|changes| release_statement(publication, &changes));
    sql::execute_all(&publication.there, statement)
}

fn closings(there: &Connection) -> Result<Vec<Closing>> {
    let query = "SELECT format('GRANT CONNECT ON DATABASE %I TO %I', datname, session_user) AS close, \
                        format('REVOKE CONNECT ON DATABASE %I FROM %I', datname, session_user) AS open \
                   FROM pg_database d WHERE datname = current_database() \
                    AND NOT EXISTS (SELECT FROM aclexplode(coalesce(datacl, acldefault('d', datdba))) \
                                     WHERE privilege_type = 'CONNECT' AND pg_get_userbyid(grantee) = session_user) \
                 UNION ALL \
                 SELECT format('ALTER DATABASE %I SET default_transaction_read_only = on', datname), \
                        format('ALTER DATABASE %I %s', datname, coalesce( \
                            (SELECT format('SET default_transaction_read_only = %L', split_part(item, '=', 2)) \
                               FROM pg_db_role_setting, unnest(setconfig) item \
                              WHERE (setdatabase, setrole) = (d.oid, 0) AND starts_with(item, 'default_transaction_read_only=')), \
                            'RESET default_transaction_read_only')) \
                   FROM pg_database d WHERE datname = current_database()";
    let mut all = access::closings(
        there,
        &there.database(),
        "pg_get_userbyid(grantee) = session_user",
    )?;
    all.extend(sql::rows::<Closing>(there, query, &[])?);
    Ok(all)
}

/// A lockout. When it is dropped, or this process dies by whatever signal, the writers are let back in.
pub(crate) struct Lockout {
    /// A shell that runs psql when its input ends without a line.
    releaser: Child,
    /// It holds the tables' locks.
    guard: Connection,
    writers: Vec<String>,
    changes: Changes,
    closings: Vec<Closing>,
}

impl Lockout {
    /// Does all that takes time, and changes nothing yet. `guard` is a second session in the database.
    pub(crate) fn prepare(
        programs: &Programs,
        publication: &Publication,
        guard: Connection,
    ) -> Result<Lockout> {
        let there = &publication.there;
        let (closings, mut changes) = (closings(there)?, publication.changes()?.unwrap_or_default());
        let steps = closings
            .iter()
            .map(|closing| Reopening::try_from(closing.open.clone()));
        let steps = steps.collect::<std::result::Result<_, _>>();
        changes.lockout = Some((
            password::generate()?,
            steps
                .map_err(Error::new)
                .context(|| "could not prepare the lockout".to_owned())?,
        ));
        let mut shell = programs::command(Path::new("/bin/sh"));
        shell
            .args(["-c", "read -r line || exec \"$@\"", "sh"])
            .arg(programs.bindir.join("psql"));
        shell.args([
            "-Xq",
            "-c",
            "SET lock_timeout = '30s'",
            "-c",
            &release_statement(publication, &changes).unwrap_or_default(),
        ]);
        there.pass_to(&mut shell)?;
        let writers = unreachable_writers(there)?;
        let releaser = shell
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Ok(Lockout {
            releaser: releaser.context(|| "could not run /bin/sh".to_owned())?,
            guard,
            writers,
            changes,
            closings,
        })
    }

    /// Keeps new sessions out.
    pub(crate) fn close(&self, publication: &Publication) -> Result<()> {
        let mut statements = vec![format!("SELECT pg_catalog.pg_advisory_xact_lock({LOCK})")];
        statements.extend(self.closings.iter().map(|closing| closing.close.clone()));
        statements.push(publication.note(&self.changes));
        publication.alter(statements)
    }

    /// Ends the sessions, and locks the tables.
    pub(crate) fn drain(&self, there: &Connection, relations: &[Relation]) -> Result<()> {
        end_sessions(there)?;
        let writers = with_sessions(there, &self.writers)?;
        if !writers.is_empty() {
            return Err(
                Error::new(format!("could not end the sessions of {}", writers.join(", ")))
                    .hint(SIGNAL_ADVICE),
            );
        }
        let prepared = prepared(there, "-1 day")?;
        if !prepared.is_empty() {
            return Err(Error::new(format!(
                "these transactions are prepared: {}",
                prepared.join(", ")
            ))
            .hint(PREPARED_ADVICE));
        }
        let lockable = tables::of_kind(relations, Kind::Table).filter(|table| table.is_lockable);
        let names: Vec<String> = lockable.map(|table| format!("ONLY {}", table.name)).collect();
        sql::execute_all(
            &self.guard,
            [
                "BEGIN",
                &format!("SET LOCAL lock_timeout = {}", SESSION_LIMIT.as_millis()),
            ],
        )?;
        let lock = (!names.is_empty()).then(|| format!("LOCK {} IN SHARE MODE", names.join(", ")));
        sql::execute_all(&self.guard, lock).map_err(|error| {
            let hint = "A superuser's transaction, or a vacuum against wraparound, may hold one. See pg_locks there.";
            error.within("could not lock the source's tables").hint(hint)
        })
    }

    /// Fails unless the lockout has held all the time.
    pub(crate) fn verify(&self, publication: &Publication) -> Result<()> {
        self.guard.execute("SELECT", &[])?;
        if publication.changes()?.unwrap_or_default().lockout != self.changes.lockout {
            return Err(Error::new("the writers were let back into the source meanwhile"));
        }
        Ok(())
    }

    /// From now on the writers stay out, whatever becomes of this process.
    pub(crate) fn keep(&mut self) -> Result<()> {
        let dismissed = self
            .releaser
            .stdin
            .take()
            .map_or(Ok(()), |mut input| input.write_all(b"\n"));
        dismissed.context(|| "could not keep the source locked".to_owned())
    }
}

impl Drop for Lockout {
    fn drop(&mut self) {
        let _gone = self.guard.execute("ROLLBACK", &[]);
        // This closes its input first.
        let _gone = self.releaser.wait();
    }
}

/// Waits until a query for the process ids `$1` has no row.
fn await_none(there: &Connection, query: &str, pids: &[String]) -> Result<()> {
    let mut poll = Poll::within(SESSION_LIMIT);
    let pids = sql::json(pids);
    let query = format!("{query} AND pid IN (SELECT json_array_elements_text($1)::integer)");
    while let Some(pid) = there.value(&query, &[&pids])? {
        if !poll.goes_on() {
            return Err(Error::new(format!(
                "the session with process id {pid} does not end on the source"
            )));
        }
    }
    Ok(())
}

/// Ends the other sessions in the database, as far as the import's role may.
pub(crate) fn end_sessions(there: &Connection) -> Result<()> {
    // A session that is starting may have passed the check of its privilege, and is not in pg_stat_activity yet.
    let starting = "SELECT pid FROM pg_locks WHERE classid = 'pg_database'::regclass AND mode = 'RowExclusiveLock' \
                       AND objid = (SELECT oid FROM pg_database WHERE datname = current_database())";
    await_none(there, starting, &there.column(starting, &[])?)?;
    let pids = there.column(&format!("SELECT pid {OTHERS} AND {CAN_END}"), &[])?;
    there.execute(
        "SELECT pg_terminate_backend(pid::integer) FROM json_array_elements_text($1) pid",
        &[&sql::json(&pids)],
    )?;
    await_none(there, "SELECT pid FROM pg_stat_activity WHERE true", &pids)
}
