//! The role, the session user, the settings and the time of another node's statement.

use pgrx::pg_sys::Oid;

use crate::logical::catalog::ddl_log::{Entry, Run};
use crate::logical::ddl::settings;
use crate::pg::error::SqlResult;
use crate::pg::scope::Scope;
use crate::pg::search_path::Path;
use crate::pg::session;

/// The role that ran the statement. It must not have more rights here than it had there.
pub(super) fn require_role(entry: &Entry) -> SqlResult<Oid> {
    let name = &entry.role;
    let hint = "Give the role the same attributes on all nodes, after SET ha.replicate_ddl = off.";
    match session::find_role(name) {
        Some((role, superuser)) if entry.superuser || !superuser => Ok(role),
        Some(_) => Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "role \"{name}\" is a superuser here, but not on the origin"
        )
        .hint(hint)),
        None => Err(
            report!(ERRCODE_UNDEFINED_OBJECT, "role \"{name}\" does not exist")
                .hint("Create the role on this node, after SET ha.replicate_ddl = off."),
        ),
    }
}

/// The schemas that the origin has searched.
pub(super) fn path_of(entry: &Entry) -> Path {
    let schemas = entry.run().and_then(|run| run.settings.get(Run::SCHEMAS));
    Path::of(schemas.map_or("", String::as_str))
}

/// The origin's settings, as far as this server has them.
pub(super) fn settings_of<'a>(entry: &'a Entry, path: &'a Path) -> Vec<(&'a str, &'a str)> {
    let sent = entry.run().into_iter().flat_map(|run| &run.settings);
    sent.filter(|(name, _)| settings::is_sent(name))
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .chain([path.setting()])
        .collect()
}

/// Gives a scope the origin's session user. A login role may exist on the origin alone.
pub(super) fn with_session_user(scope: Scope, entry: &Entry) -> Scope {
    let login = entry.run().and_then(|run| run.session_user.as_ref());
    let mut names = login.into_iter().chain([&entry.role]);
    match names.find_map(|name| session::find_role(name)) {
        Some(user) => scope.session_of(user),
        None => scope,
    }
}

/// Runs `work` with the session user and the settings of an entry, and at its time.
pub(super) fn in_session_of<R>(entry: &Entry, run: &Run, work: impl FnOnce() -> R) -> R {
    let path = path_of(entry);
    let mut settings = settings_of(entry, &path);
    // The origin has checked the body, perhaps against temporary tables.
    let is_function = matches!(entry.tag.as_str(), "CREATE FUNCTION" | "CREATE PROCEDURE");
    settings.push(("check_function_bodies", if is_function { "off" } else { "on" }));
    settings.extend([
        ("max_parallel_maintenance_workers", "0"),
        ("session_replication_role", "replica"),
    ]);
    let custom: Vec<_> = run
        .custom_settings
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let work = || crate::pg::restore::replay(run.is_restored, work);
    let work = || session::with_user_settings(&custom, || session::with_start_times(entry.times, work));
    session::with_any_settings(&settings, || {
        with_session_user(Scope::unchanged(), entry).inlining().run(work)
    })
}
