//! The superusers of members that do not replay a change of roles at once: a witness, and a delayed standby. A superuser can
//! read the group's secrets there, so its login must end when it does on the primary.
//!
//! The primary keeps its superusers in an [entry](crate::node::entries). A worker of the witness applies that, and a delayed
//! standby compares each login with it.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::Conninfo;
use pg_ha_model::group::{DELAYED, Entries};
use pg_ha_model::sql::{quote_identifier, quote_literal};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::membership;
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::node::release;
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::{self, bgworker, server, spi, wal};
use crate::shmem;
use crate::shmem::mailbox::request;

/// The entry's key. Only a group with such a member has it.
pub(super) const ENTRY: &str = "superusers";

const SUPERUSERS: &str = "\
    SELECT rolname::text, coalesce(rolpassword, ''), \
           greatest(least(floor(extract(epoch FROM rolvaliduntil)), $1), 0)::bigint, oid = 10 \
      FROM pg_catalog.pg_authid WHERE rolsuper AND rolcanlogin ORDER BY oid";

/// The expiry of a password that has none: the last second of the year 9999.
const NEVER: i64 = 253_402_300_799;

/// A superuser that can log in.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Superuser {
    name: String,
    /// The stored form of its password; empty without one.
    verifier: String,
    /// When that password expires, as a Unix time in seconds.
    valid_until: i64,
}

/// The entry's value.
#[derive(Serialize, Deserialize)]
struct Logins {
    superusers: Vec<Superuser>,
    /// The roles of the members' connection strings. Their passwords must change together with those strings.
    link_roles: Vec<String>,
}

impl Logins {
    fn stored() -> Option<Logins> {
        serde_json::from_str(&entries::get(ENTRY)?).ok()
    }

    /// The newest superusers are left out if there is no room for all. Those cannot log in to such a member then.
    fn into_entry(mut self) -> String {
        loop {
            let text = serde_json::to_string(&self).unwrap_or_default();
            if Entries::of([(ENTRY.to_owned(), text.clone())]).is_ok() || self.superusers.pop().is_none() {
                return text;
            }
        }
    }
}

/// This server's superusers without the `link_roles`, and for each whether `initdb` has made it.
fn own_superusers(link_roles: &[String]) -> SqlResult<Vec<(Superuser, bool)>> {
    let mut found = spi::read(SUPERUSERS, &[NEVER.into()], |row| {
        let superuser = Superuser {
            name: row.get(1)?,
            verifier: row.get(2)?,
            valid_until: row.get(3)?,
        };
        Ok((superuser, row.get::<bool>(4)?))
    })?;
    found.retain(|(superuser, _)| !link_roles.contains(&superuser.name));
    Ok(found)
}

fn has_witness() -> bool {
    shmem::area().is_some_and(|area| {
        area.group.read(|group| {
            let mut members = group.members.iter().take(group.count as usize);
            members.any(|member| member.role.as_str() == "witness")
        })
    })
}

fn has_delayed_standby() -> bool {
    entries::all()
        .keys()
        .any(|key| Entries::is_member_key(key, DELAYED))
}

/// Makes the entry agree with the primary's roles. For its supervisor, outside a transaction.
pub(crate) fn publish() -> SqlResult<()> {
    let stored = entries::get(ENTRY);
    // A primary of `Release::PREVIOUS` would let the entry grow stale, and is gone once the catalog has been updated.
    let is_wanted = has_witness() || has_delayed_standby();
    if stored.is_none() && !(is_wanted && release::is_group_updated()) {
        return Ok(());
    }
    let members = request::members()?;
    let dsns = members
        .iter()
        .filter_map(|member| Conninfo::parse(&member.dsn).ok());
    let mut link_roles = Vec::from_iter(dsns.filter_map(|mut dsn| dsn.remove("user")));
    link_roles.sort();
    link_roles.dedup();
    let own = bgworker::read(|| own_superusers(&link_roles))?;
    let logins = Logins {
        superusers: own.into_iter().map(|(superuser, _)| superuser).collect(),
        link_roles,
    };
    // The members' roles are not in shared memory yet just after a start.
    let is_wanted = is_wanted || members.iter().any(|member| member.is_witness);
    let wanted = is_wanted.then(|| logins.into_entry());
    if wanted == stored {
        return Ok(());
    }
    entries::set(ENTRY, wanted.as_deref())
}

/// The main function of the witness's worker.
pub(crate) fn follow() {
    bgworker::connect_to_template();
    // The statements have verifiers.
    bgworker::set(c"log_min_error_statement", c"panic");
    let Some(logins) = Logins::stored() else { return };
    let followed = bgworker::read(|| apply(&logins)).and_then(|changed| {
        if changed.is_empty() {
            return Ok(());
        }
        let names = quoted_list(changed.iter().map(String::as_str));
        let message = format!("this witness has taken its group's login of {names}");
        events::record("superusers_followed", Severity::Info, &message, json!({}));
        bgworker::read(|| changed.iter().try_for_each(|name| end_sessions(name)))
    });
    match (followed, shmem::area()) {
        (Ok(()), Some(area)) => {
            area.superusers_followed.fetch_add(1, Relaxed);
        }
        (followed, _) => followed.unwrap_or_else(Report::log),
    }
}

/// Returns the names of the roles that it has changed.
fn apply(logins: &Logins) -> SqlResult<Vec<String>> {
    let own = own_superusers(&logins.link_roles)?;
    let mut changed = Vec::new();
    for (superuser, is_first) in &own {
        let is_known = logins.superusers.iter().any(|it| it.name == superuser.name);
        // The server's own user needs the first one, on the Unix socket.
        if is_known || *is_first && superuser.verifier.is_empty() {
            continue;
        }
        let login = if *is_first { "LOGIN" } else { "NOLOGIN" };
        spi::run_script(&format!(
            "ALTER ROLE {} {login} PASSWORD NULL",
            quote_identifier(&superuser.name)
        ))?;
        changed.push(superuser.name.clone());
    }
    for wanted in &logins.superusers {
        if own.iter().all(|(superuser, _)| superuser != wanted) {
            put(wanted)?;
            changed.push(wanted.name.clone());
        }
    }
    Ok(changed)
}

fn put(superuser: &Superuser) -> SqlResult<()> {
    let sql = "SELECT true FROM pg_catalog.pg_authid WHERE rolname::text = $1";
    let exists = spi::read_one(sql, &[superuser.name.as_str().into()], |row| row.get::<bool>(1))?.is_some();
    let verb = if exists { "ALTER" } else { "CREATE" };
    let password = match superuser.verifier.as_str() {
        "" => "NULL".to_owned(),
        verifier => quote_literal(verifier),
    };
    let sql = "SELECT coalesce(pg_catalog.to_timestamp(nullif($1, $2)), 'infinity')::text";
    let valid_until = spi::read_one(sql, &[superuser.valid_until.into(), NEVER.into()], |row| {
        row.get::<String>(1)
    })?;
    Ok(spi::run_script(&format!(
        "{verb} ROLE {} LOGIN SUPERUSER PASSWORD {password} VALID UNTIL {}",
        quote_identifier(&superuser.name),
        quote_literal(&valid_until.unwrap_or_default())
    ))?)
}

/// A witness that was cut off may have admitted them with a password that had been withdrawn.
fn end_sessions(role: &str) -> SqlResult<()> {
    let sql = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity \
                WHERE usename::text = $1 AND client_addr IS NOT NULL";
    spi::read(sql, &[role.into()], |row| row.get::<bool>(1))?;
    Ok(())
}

/// Whether this server is a witness that may have missed a change while it was down. Asked when it starts.
pub(crate) fn may_be_outdated() -> bool {
    matches!(membership::load(), Ok(Some(member)) if member.witness.is_some()) && Logins::stored().is_some()
}

/// Refuses the login of a superuser from the network until such a witness has heard from its group.
pub(crate) fn check_login(role: impl FnOnce() -> Option<String>) -> SqlResult<()> {
    if !shmem::area().is_some_and(|area| area.awaits_superusers.load(Relaxed)) {
        return Ok(());
    }
    match role().zip(Logins::stored()) {
        Some((role, logins)) if logins.superusers.iter().any(|it| it.name == role) => Err(report!(
            ERRCODE_CANNOT_CONNECT_NOW,
            "the witness has not heard from its group yet"
        )
        .detail("The password of this role may have changed while the witness was down.")
        .hint("Start a member with data, or connect through the Unix socket.")),
        _ => Ok(()),
    }
}

/// Whether this server is a delayed standby, which must ask [`check_delayed_login`].
pub(crate) fn is_delayed() -> bool {
    wal::has_apply_delay() && server::in_recovery()
}

/// Refuses a superuser of a delayed standby that the primary would no longer admit with the password that it has here.
pub(crate) fn check_delayed_login(role: &str, verifier: &str) -> SqlResult<()> {
    let now = pg::unix_time(pg::now()) / 1_000_000;
    let is_same = |it: &Superuser| {
        it.name == role && it.verifier == verifier && (verifier.is_empty() || now < it.valid_until)
    };
    let admits = |logins: Logins| {
        logins.link_roles.iter().any(|it| it == role) || logins.superusers.iter().any(is_same)
    };
    if Logins::stored().is_none_or(admits) {
        return Ok(());
    }
    Err(report!(
        ERRCODE_INVALID_AUTHORIZATION_SPECIFICATION,
        "the login of superuser \"{role}\" has changed on the primary"
    )
    .detail("This delayed standby has not replayed the change yet.")
    .hint("Until then, connect through the Unix socket."))
}
