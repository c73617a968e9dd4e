//! Statements that run first, and take the DDL lock afterwards. They take long, and block no table on one server.
//!
//! Each passes through the lock before it runs, so it sees all earlier DDL; a query need not if another session of this
//! node has the lock. Its own table locks then keep what it uses.
//! Other groups build or drop a concurrent index as [`jobs`], for which the session waits.
//!
//! A concurrent drop is logged in its first transaction, which makes the index invalid. So no group keeps it if the drop fails.

use pg_ha_replication::ddl::give_way::TurnTimeout;
use pg_ha_replication::ddl::text;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;
use pgrx::spi::quote_qualified_identifier;

use super::effects::{self, concurrent_index};
use super::freeze;
use super::lock::{self, Turn};
use super::{entries, rows};
use crate::logical::catalog::ddl_log::{self, Action, Entry, Names, Run, TableName};
use crate::logical::catalog::{ddl_jobs, ddl_locks};
use crate::logical::ddl::protocol::{Reply, Request};
use crate::logical::ddl::replay::jobs;
use crate::logical::ddl::settings::{self, DEFAULT_TABLESPACE};
use crate::logical::ddl::statement::{self, Facts};
use crate::logical::ddl::targets::Scope;
use crate::logical::ddl::waits::{BLOCKER_CHECK_INTERVAL, Deadline};
use crate::logical::ddl::{links, local_identity, private, privileged, transaction};
use crate::pg::error::{Report, SqlResult};
use crate::pg::lock::TableLock;
use crate::pg::{self, index_build, latch, relation, session, spi, xact};

/// Why a statement is deferred.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// CREATE TABLE AS, or CREATE MATERIALIZED VIEW.
    Query,
    /// The first try of a REFRESH. If other DDL is in its way, the utility hook runs it again, and it is not deferred then.
    Refresh,
    /// VALIDATE CONSTRAINT, whose result other groups trust.
    Validation,
    Build {
        is_unique: bool,
    },
    Drop {
        index: Oid,
    },
}

/// A deferred statement that is running.
#[derive(Clone)]
pub(super) struct Deferred {
    pub(super) kind: Kind,
    /// The DDL position at its start.
    position: i64,
    /// The DDL position at which its names were looked up.
    names_position: i64,
    /// Otherwise another session of this node had the lock, and its requirements are not checked yet.
    pub(super) began_under_lock: bool,
    /// The view of a REFRESH, with the name that it had at the start.
    refreshed: Option<(Oid, TableName)>,
}

impl Kind {
    /// `commits`: the statement is a transaction of its own. Needs a superuser.
    pub(super) fn of(tag: &str, facts: &Facts, commits: bool) -> SqlResult<Option<Kind>> {
        if facts.builds_concurrently {
            let is_unique = facts.scope.needs_freeze;
            return Ok(commits.then_some(Kind::Build { is_unique }));
        }
        Ok(match (tag, facts.subjects.first()) {
            ("DROP INDEX", Some((_, index))) if facts.concurrently && commits => {
                (!may_be_key(*index)?).then_some(Kind::Drop { index: *index })
            }
            ("ALTER TABLE", Some((_, table))) if !facts.only_validates.is_empty() => {
                hold_everywhere(*table, &facts.only_validates)?.then_some(Kind::Validation)
            }
            _ => None,
        })
    }

    pub(super) fn runs_query(self) -> bool {
        matches!(self, Kind::Query | Kind::Refresh)
    }

    pub(super) fn is_concurrent(self) -> bool {
        matches!(self, Kind::Build { .. } | Kind::Drop { .. })
    }
}

/// Whether appliers may find rows by this index. All groups must then lose it at the same point.
fn may_be_key(index: Oid) -> SqlResult<bool> {
    let sql = "SELECT FROM pg_index i WHERE indexrelid = $1 AND indisunique AND indisvalid \
                  AND (indisreplident OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = i.indrelid AND indisprimary))";
    Ok(spi::read_one(sql, &[index.into()], |_| Ok(()))?.is_some())
}

/// Whether these constraints hold in all groups if they do here. They were added under a freeze, and each group has
/// checked its writes since. So that is true if all groups have the same rows, or check their private ones in a trial.
fn hold_everywhere(table: Oid, constraints: &[String]) -> SqlResult<bool> {
    let sql = "SELECT confrelid FROM pg_constraint c \
                WHERE conrelid = $1 AND conname::text = ANY ($2) AND contype IN ('c', 'f') \
                  AND NOT EXISTS (SELECT FROM pg_constraint WHERE conparentid = c.oid)";
    let referenced: Vec<Oid> = spi::read(sql, &[table.into(), constraints.to_vec().into()], |row| {
        row.get(1)
    })?;
    if referenced.len() < constraints.len() {
        return Ok(false);
    }
    if private::can_validate_unfrozen(&private::validated_tables(table, constraints)?) {
        return Ok(true);
    }
    let sql = "WITH RECURSIVE family (oid) AS (SELECT unnest($1) UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid) \
               SELECT oid FROM family JOIN pg_class USING (oid) WHERE relkind <> 'p'";
    for table in spi::read(sql, &[[referenced, vec![table]].concat().into()], |row| {
        row.get(1)
    })? {
        if !rows::is_sent_whole(table)? {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Deferred {
    /// Under the DDL lock, unless it runs a query.
    pub(super) fn new(kind: Kind, facts: &Facts) -> SqlResult<Deferred> {
        if kind == (Kind::Build { is_unique: true }) {
            // Its validation will need every group, so a missing one is reported before the build.
            links::with(|links| {
                links
                    .iter_mut()
                    .try_for_each(|link| link.ask(&Request::Status).map(drop))
            })?;
        }
        let refreshed = facts.subjects.first().filter(|_| kind == Kind::Refresh);
        Ok(Deferred {
            kind,
            position: ddl_log::position(),
            names_position: ddl_log::position(),
            began_under_lock: transaction::is_held(),
            refreshed: refreshed.and_then(|(_, view)| Some((*view, pg::server::relation_name(*view)?))),
        })
    }

    /// Notes the position before it waited for the lock. The server has analysed a query by then.
    pub(super) fn parsed_at(&mut self, position: i64) {
        if self.kind == Kind::Query {
            self.names_position = position;
        }
    }

    /// Right before the statement runs.
    pub(super) fn begin(&self, entry: &Entry, run: &Run) {
        match self.kind {
            // In the first of its transactions. The server releases the table before the last one ends.
            Kind::Build { .. } => xact::before_commit(|| {
                let index =
                    transaction::with_concurrent(|it| it.observed.relations.first().copied()).flatten();
                let Some((index, table)) =
                    index.and_then(|index| Some((index, index_build::table_of(index)?)))
                else {
                    return Ok(());
                };
                pg::lock::hold_against_ddl(table);
                transaction::with_concurrent(|it| it.locked = Some(table));
                privileged(|| Ok(ddl_jobs::add_own(index, false)?))
            }),
            Kind::Drop { index } => self.begin_drop(index, entry.clone(), run.clone()),
            _ => {}
        }
    }

    /// The server wants the drop to be its transaction's first write. So the lock is taken before that, and the entry follows.
    fn begin_drop(&self, index: Oid, mut entry: Entry, mut run: Run) {
        let (this, first) = (self.clone(), entry.clone());
        let lock = move |dropped: Oid| {
            if dropped == index {
                this.resume(&first, None).map(drop)
            } else {
                Err(concurrent_ddl("Another index has got its name.".to_owned()))
            }
        };
        transaction::with_concurrent(|it| it.before_drop = Some(Box::new(lock)));
        xact::before_commit(move || {
            privileged(|| {
                let Some(found) = relation::by_oid(index)?.filter(|_| transaction::is_held()) else {
                    return Ok(());
                };
                run.dropped_index = concurrent_index(&found)?;
                (entry.command, entry.action) =
                    (text::with_if_exists(&entry.command), Action::Run(Box::new(run)));
                let id = entries::append(entry)?;
                transaction::with_concurrent(|it| it.logged = Some(id));
                Ok(ddl_jobs::add_own(index, true)?)
            })
        });
    }

    /// Takes the DDL lock after the statement has run. `created`: its first new relation. False if it has done nothing.
    pub(super) fn resume(&self, entry: &Entry, created: Option<Oid>) -> SqlResult<bool> {
        if created.is_none() && matches!(self.kind, Kind::Query | Kind::Build { .. }) {
            return Ok(false);
        }
        if let (Kind::Build { is_unique: true }, Some(index)) = (self.kind, created) {
            index_build::set_valid(index, false);
            let job = privileged(|| Ok(ddl_jobs::of_index(index)?))?;
            if let Some(failure) = job.and_then(|job| job.failure) {
                return Err(ddl_jobs::error_in_group(failure, &local_identity()?.group_name));
            }
        }
        if self.kind == Kind::Refresh {
            lock::acquire_or_yield()?;
        } else if let Err(error) = lock::acquire(None) {
            let is_deadlock = error.code() == Code::ERRCODE_T_R_DEADLOCK_DETECTED;
            return Err(
                match created
                    .filter(|_| is_deadlock)
                    .and_then(pg::server::relation_name)
                {
                    Some((_, name)) if privileged(|| Ok(ddl_locks::replay_waits_for_row()?))? => {
                        name_is_taken(&name)
                    }
                    _ => error,
                },
            );
        }
        session::accept_catalog_changes();
        if let (Kind::Build { is_unique }, Some(index)) = (self.kind, created) {
            privileged(|| {
                if is_being_dropped(index)? {
                    let message = "another group has taken the name of the index";
                    return Err(report!(ERRCODE_DUPLICATE_TABLE, message)
                        .detail(
                            "It has created or dropped a relation of that name while the index was built.",
                        )
                        .hint("See ha.ddl_history."));
                }
                if !is_unique {
                    ddl_jobs::delete(index)?;
                }
                Ok(())
            })?;
        }
        let user = session::current_user();
        match privileged(|| self.conflict(entry, &user, created.unwrap_or_default()))? {
            None => Ok(true),
            Some(detail) => Err(concurrent_ddl(detail)),
        }
    }

    /// Describes DDL that has committed meanwhile, if the statement would now fail on the other nodes or have another
    /// result there. `user`: the present name of its role, and whether that is a superuser.
    fn conflict(&self, entry: &Entry, user: &(String, bool), created: Oid) -> SqlResult<Option<String>> {
        if (&user.0, user.1) != (&entry.role, entry.superuser) {
            return Ok(Some(format!("Role \"{}\" was altered while it ran.", entry.role)));
        }
        let has_its_name =
            |(view, name): &(Oid, TableName)| pg::server::relation_name(*view).as_ref() == Some(name);
        if self.kind == Kind::Refresh && !self.refreshed.as_ref().is_some_and(has_its_name) {
            return Ok(Some("The view was renamed or replaced while it ran.".to_owned()));
        }
        let sql = "WITH used (class, object) AS ( \
                       SELECT refclassid, refobjid FROM pg_depend \
                        WHERE (classid, objid) IN (SELECT 'pg_class'::regclass::oid, $2 UNION ALL \
                                                   SELECT tableoid, oid FROM pg_rewrite WHERE ev_class = $2)) \
                   SELECT command_tag FROM ha.ddl_log \
                    WHERE ddl_id > $1 \
                      AND (command_tag = 'SET SCHEMA MODE' OR command_tag = 'ALTER DEFAULT PRIVILEGES' AND $3 \
                           OR starts_with(command_tag, 'DROP ') \
                              AND EXISTS (SELECT FROM used WHERE pg_describe_object(class, object, 0) IS NULL) \
                           OR NOT starts_with(command_tag, 'CREATE ') \
                              AND (SELECT NOT has_schema_privilege($4::name, relnamespace, 'CREATE') \
                                          OR NOT pg_has_role($4::name, relowner, 'USAGE') FROM pg_class WHERE oid = $2) \
                           OR starts_with(command_tag, 'REVOKE') \
                              AND EXISTS (SELECT FROM used, pg_identify_object(class, object, 0) o \
                                           WHERE NOT has_schema_privilege($4::name, to_regnamespace(o.schema)::oid, 'USAGE') \
                                              OR class = 'pg_type'::regclass \
                                                 AND NOT has_type_privilege($4::name, object, 'USAGE'))) \
                    ORDER BY ddl_id DESC LIMIT 1";
        let arguments = [
            self.position.into(),
            created.into(),
            (self.kind == Kind::Query).into(),
            entry.role.as_str().into(),
        ];
        let tag = spi::read_one(sql, &arguments, |row| row.get::<String>(1))?;
        Ok(tag.map(|tag| format!("{tag} has committed while it ran.")))
    }

    /// Spells a new index or materialized view as it is now, since what it uses may have been renamed meanwhile. Needs a
    /// superuser.
    pub(super) fn revise(&self, entry: &mut Entry, run: &mut Run) -> SqlResult<()> {
        if ddl_log::position() == self.names_position {
            return Ok(());
        }
        if let Some((schema, name)) = run
            .results
            .view
            .as_ref()
            .or(run.local_view.as_ref())
            .filter(|_| self.kind == Kind::Query)
            && let Some(view) = session::find_relation(schema, name)
        {
            entry.command = effects::definition(view, i32::MAX)?;
            settings::note_composed_text(run);
        }
        if let Some(index) = run.concurrent_index.as_ref().and_then(jobs::find) {
            entry.command = definition(index, run)?;
            settings::note_composed_text(run);
        }
        Ok(())
    }

    /// After the entry is logged: commits it, and waits for the other groups' jobs. If one fails, all lose the index.
    pub(super) fn conclude(&self, entry: &Entry) -> SqlResult<()> {
        if !matches!(self.kind, Kind::Build { .. }) {
            return Ok(());
        }
        let id = ddl_log::position();
        let built = entry.run().and_then(|run| run.concurrent_index.as_ref());
        let built = privileged(|| Ok(built.and_then(jobs::find)))?;
        let unique = built.filter(|_| self.kind == Kind::Build { is_unique: true });
        if let Some(index) = unique {
            privileged(|| Ok(ddl_jobs::set_entry(index, id, &entry.to_json()?)?))?;
        }
        let mut failure = await_jobs(id, unique.is_some())?;
        if let Some(index) = unique.filter(|_| failure.is_none()) {
            failure = lock::with_lock(|turn_timeout| {
                privileged(|| validate(index, id, entry, turn_timeout)).map(Turn::Keep)
            })?;
        }
        let Some(failure) = failure else { return Ok(()) };
        let Some(index) = built else {
            failure.hint("See ha.ddl_jobs there.").warn();
            return Ok(());
        };
        lock::acquire(None)?;
        if let Some(id) = privileged(|| remove(index, entry))? {
            await_jobs(id, false)?;
        }
        Err(failure.hint("The index was removed from all groups."))
    }
}

/// Waits until the other groups have dropped the index of an entry.
pub(super) fn conclude_drop(id: i64) -> SqlResult<()> {
    if let Some(failure) = await_jobs(id, false)? {
        failure.hint("See ha.ddl_jobs there.").warn();
    }
    Ok(())
}

fn is_being_dropped(index: Oid) -> SqlResult<bool> {
    Ok(ddl_jobs::of_index(index)?.is_some_and(|job| job.is_drop))
}

/// An index that this session has built, unless another statement has dropped or replaced it since.
fn still_there(index: Oid) -> SqlResult<Option<relation::Relation>> {
    Ok(if is_being_dropped(index)? {
        None
    } else {
        relation::by_oid(index)?
    })
}

fn concurrent_ddl(detail: String) -> Report {
    report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not replicate the statement due to concurrent DDL"
    )
    .detail(detail)
    .hint("Retry the statement.")
}

fn name_is_taken(name: &str) -> Report {
    report!(ERRCODE_DUPLICATE_TABLE, "relation \"{name}\" already exists")
        .detail("Another group has created it while the statement ran.")
        .hint("See ha.ddl_history.")
}

/// The CREATE INDEX for an index. It names no tablespace, so that becomes a setting of `run`.
fn definition(index: Oid, run: &mut Run) -> SqlResult<String> {
    let sql = "SELECT pg_get_indexdef(c.oid), spcname::text FROM pg_class c \
                 LEFT JOIN pg_tablespace t ON t.oid = reltablespace WHERE c.oid = $1";
    let found = spi::read_one(sql, &[index.into()], columns!(_, Option<String>))?;
    let (definition, tablespace) = found.unwrap_or_default();
    run.settings
        .extend(tablespace.map(|name| (DEFAULT_TABLESPACE.to_owned(), name)));
    Ok(definition)
}

/// Commits, and waits for the job of an entry in each group. Returns the error of one that has failed. Unless all are
/// `required`, a group that is down or does not apply changes is left to do it later.
fn await_jobs(id: i64, required: bool) -> SqlResult<Option<Report>> {
    let own = local_identity()?.group_name;
    let is_wanted = |link: &&mut links::Link| required || !link.has_failed_recently();
    let others: Vec<String> = links::with(|links| {
        links
            .iter_mut()
            .filter(is_wanted)
            .map(|link| link.group.clone())
            .collect()
    });
    for group in [own.clone()].into_iter().chain(others) {
        let ask = || {
            if group == own {
                jobs::status(id)
            } else {
                links::with(|links| {
                    let link = links.iter_mut().find(|link| link.group == group);
                    link.map_or(Ok(Reply::Done), |link| link.ask(&Request::Job { position: id }))
                })
            }
        };
        let mut deadline = if required {
            Deadline::configured()
        } else {
            Deadline::while_progressing()
        };
        let outcome = loop {
            // A build waits for the snapshots of all transactions, and so it would for a long one of this session.
            xact::commit_and_begin();
            let waited = match privileged(ask) {
                Ok(Reply::Failed(failure)) => return Ok(Some(ddl_jobs::error_in_group(failure, &group))),
                Ok(reply) => match reply.awaited() {
                    Some((wait, reason)) => {
                        deadline.check(wait, || format!("Group \"{group}\" is waiting for {reason}."))
                    }
                    None => break Ok(()),
                },
                Err(error) => Err(error),
            };
            match waited {
                Ok(()) if group == own => latch::pause(BLOCKER_CHECK_INTERVAL),
                Ok(()) => {}
                Err(error) => break Err(error),
            }
        };
        match outcome {
            Err(error) if required || error.code() == Code::ERRCODE_QUERY_CANCELED => return Err(error),
            Err(error) => report!(
                ERRCODE_SUCCESSFUL_COMPLETION,
                "group \"{group}\" will apply the statement later"
            )
            .detail(error.detail_text().unwrap_or(error.message()))
            .notice(),
            Ok(()) => {}
        }
    }
    Ok(None)
}

/// A further entry of the session that has logged `first`.
fn sequel(first: &Entry, tag: &str, command: String, run: Run) -> Entry {
    Entry {
        tag: tag.to_owned(),
        command,
        action: Action::Run(Box::new(run)),
        ..first.clone()
    }
}

fn context_of(first: &Entry) -> Run {
    let first = first.run().cloned().unwrap_or_default();
    Run {
        sets: first.sets,
        settings: first.settings,
        session_user: first.session_user,
        custom_settings: first.custom_settings,
        ..Run::default()
    }
}

/// Makes a unique index valid in all groups, or returns the error of one where a duplicate has arrived. Each has checked
/// its own rows and those that it has received, and after the freeze none is on its way.
fn validate(index: Oid, id: i64, first: &Entry, turn_timeout: &mut TurnTimeout) -> SqlResult<Option<Report>> {
    let tables = index_build::table_of(index).map(|table| TableLock {
        table,
        exclusive: false,
    });
    let scope = Scope {
        tables: tables.into_iter().collect(),
        ..Scope::default()
    };
    freeze::freeze(&scope.targets(statement::is_new)?, true, turn_timeout)?;
    let Some(found) = still_there(index)? else {
        return Err(report!(
            ERRCODE_UNDEFINED_OBJECT,
            "the index was dropped while other groups built it"
        )
        .detail("Another statement has dropped or rebuilt it, or changed the type of its column.")
        .hint("See ha.ddl_history."));
    };
    let mut replies = vec![(local_identity()?.group_name, privileged(|| jobs::status(id))?)];
    links::with(|links| {
        links.iter_mut().try_for_each(|link| {
            let reply = link.ask_until(
                &Request::Job { position: id },
                &mut Deadline::after(links::REQUEST_WAIT),
            )?;
            replies.push((link.group.clone(), reply));
            SqlResult::Ok(())
        })
    })?;
    for (group, reply) in replies {
        if let Reply::Failed(failure) = reply {
            return Ok(Some(ddl_jobs::error_in_group(failure, &group)));
        }
    }
    index_build::set_valid(index, true);
    ddl_jobs::delete(index)?;
    let mut run = Run {
        needs_freeze: transaction::held().is_some_and(|held| held.needs_freeze),
        validated_index: concurrent_index(&found)?,
        names: Some(Names {
            relations: vec![effects::name_of(&found)],
            ..Names::default()
        }),
        ..context_of(first)
    };
    // For a node that has joined since the first entry, or knows no jobs.
    let command = definition(index, &mut run)?.replacen("INDEX ", "INDEX IF NOT EXISTS ", 1);
    entries::append(sequel(first, "CREATE INDEX", command, run)).map(|_| None)
}

/// Has all groups drop an index, and returns the entry's id. Under the DDL lock.
fn remove(index: Oid, first: &Entry) -> SqlResult<Option<i64>> {
    let Some(found) = still_there(index)? else {
        return Ok(None);
    };
    let command = format!(
        "DROP INDEX IF EXISTS {}",
        quote_qualified_identifier(&found.schema, &found.name)
    );
    let run = Run {
        dropped_index: concurrent_index(&found)?,
        ..context_of(first)
    };
    let entry = sequel(first, "DROP INDEX", command, run);
    let id = entries::append(entry.clone())?;
    jobs::drop_later(index, id, &entry).map(|()| Some(id))
}
