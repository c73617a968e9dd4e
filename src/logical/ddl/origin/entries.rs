//! The entries that this session adds to the log.

use pg_ha_replication::ddl::text;

use crate::logical::catalog::ddl_log::{self, Action, ENTRY_MESSAGE, Entry, Run, State};
use crate::logical::ddl::settings::{self, DEFAULT_TABLESPACE};
use crate::logical::ddl::{local_identity, roles, transaction, versions};
use crate::pg::error::SqlResult;
use crate::pg::{origin, server, session};

/// The state of the session that gives a statement its meaning.
pub(super) fn run_of(tag: &str, command: &str, sets: Vec<String>) -> Run {
    let mut settings = settings::of_session();
    let creates_storage = matches!(
        tag,
        "CREATE TABLE"
            | "CREATE TABLE AS"
            | "SELECT INTO"
            | "ALTER TABLE"
            | "CREATE INDEX"
            | "CREATE MATERIALIZED VIEW"
            | "CREATE SCHEMA"
    );
    // A server's own default may differ between nodes.
    if creates_storage && session::has_own_value(c"default_tablespace") {
        settings
            .extend(server::setting(DEFAULT_TABLESPACE).map(|name| (DEFAULT_TABLESPACE.to_owned(), name)));
    }
    Run {
        sets,
        settings,
        session_user: Some(session::session_user()),
        is_restored: crate::pg::restore::is_running(),
        major_version: Some(versions::own()),
        written_search_path: server::setting("search_path").filter(|_| text::has_word(command, "current")),
        ..Run::default()
    }
}

/// An entry of the current user, without its place in the log.
pub(crate) fn new(tag: &str, command: String, action: Action) -> SqlResult<Entry> {
    let (role, superuser) = session::current_user();
    Ok(Entry {
        id: None,
        attempt: None,
        times: session::start_times(),
        origin: local_identity()?.node_name,
        role,
        superuser,
        tag: tag.to_owned(),
        command,
        action,
    })
}

/// Gives an entry its place in the log, stores it and sends it. Returns its id. Needs a superuser.
pub(crate) fn append(mut entry: Entry) -> SqlResult<i64> {
    let held = transaction::held();
    let id = ddl_log::position().max(held.as_ref().map_or(0, |held| held.position)) + 1;
    if let Some(held) = held {
        (entry.id, entry.attempt) = (Some(id), Some(held.attempt.id));
        let classes = roles::record(id, &entry)?;
        if let Action::Run(run) = &mut entry.action {
            run.after = roles::dependencies(&classes);
            if held.groups > 0 {
                transaction::remember(entry.clone());
            }
        }
    }
    ddl_log::append(Some(id), &entry, State::Applied)?;
    origin::log_message(ENTRY_MESSAGE, &entry.to_json()?, true);
    Ok(id)
}
