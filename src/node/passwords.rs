//! The passwords of stored connection strings: out of the database on the way into a catalog, and back on the way out.
//! [`pg_ha_model::group::passwords`] has the rules.
//!
//! Everything else sees whole connection strings: workers, the group's log and the nodes' handshake.

pub(crate) use pg_ha_model::group::passwords::Place;
use pg_ha_model::group::passwords::{self, Change, Passwords};

use super::{entries, identity};
use crate::pg::error::SqlResult;
use crate::pg::{server, spi};

/// What gives a group a password that it has lost.
pub(crate) const REPLACE_LOST: &str =
    "Run \"pg_ha rotate-password\", or give ha.node_set() each connection string with its password.";

/// A stored connection string with its secrets. Those that the state directory lacks stay masked.
pub(crate) fn reveal(place: Place, stored: &str) -> String {
    if server::in_recovery() && passwords::secrets(stored).is_some() {
        // A delayed standby's catalog may have a password that has since been changed, and has left the catalog.
        let current = Passwords::of(entries::all()).reveal(place, &passwords::conceal(stored));
        return passwords::fill(&current, stored);
    }
    let entries = passwords::is_concealed(stored).then(entries::all);
    Passwords::of(entries.unwrap_or_default()).reveal(place, stored)
}

/// A connection string that a user has passed. It may be made from a stored one, and so have a mask.
pub(crate) fn complete(given: String) -> SqlResult<String> {
    if !passwords::is_concealed(&given) {
        return Ok(given);
    }
    let whole = reveal(Place::Node, &given);
    if !passwords::is_concealed(&whole) {
        return Ok(whole);
    }
    Err(report!(
        ERRCODE_INVALID_PARAMETER_VALUE,
        "connection string has a masked password"
    )
    .detail("This server's state directory has no password for its role.")
    .hint("Pass the password itself. If it is lost, run \"pg_ha rotate-password\"."))
}

/// Stores the secrets of a connection string, and returns what a catalog keeps of it. A rollback leaves them stored.
pub(crate) fn conceal(place: Place, dsn: &str) -> SqlResult<String> {
    if !is_worth_concealing(dsn)? {
        return Ok(dsn.to_owned());
    }
    let known = Passwords::of(entries::all());
    // After the loss of the state directory, another group's password is the best guess at this group's.
    if stored_dsns()?
        .iter()
        .any(|stored| known.lacks_role_of(dsn, stored))
    {
        apply(known.adopt(dsn, &[]))?;
    }
    apply(Passwords::of(entries::all()).store(place, dsn))?;
    Ok(passwords::conceal(dsn))
}

/// Makes the password of the local node's connection string that of every further one with its role. The `others` keep
/// theirs.
pub(crate) fn adopt(own: &str, others: &[(Place, String)]) -> SqlResult<()> {
    if !is_worth_concealing(own)? {
        return Ok(());
    }
    apply(Passwords::of(entries::all()).adopt(own, others))
}

/// A connection string for the WAL: masked if [`reveal`] can undo that.
pub(crate) fn mask_if_stored(dsn: &str) -> String {
    let masked = passwords::conceal(dsn);
    if reveal(Place::Node, &masked) == dsn {
        masked
    } else {
        dsn.to_owned()
    }
}

/// A password that the catalog has already is in the backups too. It stays, so that the doctor reports it until it is
/// changed.
fn is_worth_concealing(dsn: &str) -> SqlResult<bool> {
    let Some(secrets) = passwords::secrets(dsn) else {
        return Ok(false);
    };
    Ok(stored_dsns()?
        .iter()
        .all(|dsn| passwords::secrets(dsn).as_ref() != Some(&secrets)))
}

fn stored_dsns() -> Result<Vec<String>, spi::Error> {
    spi::read("SELECT dsn FROM ha.node_catalog", &[], |row| row.get(1))
}

fn apply(changes: impl IntoIterator<Item = Change>) -> SqlResult<()> {
    for (key, value) in changes {
        if identity::is_pending() {
            entries::set_before_bootstrap(key, value)?;
        } else {
            entries::set(&key, value.as_deref())?;
        }
    }
    Ok(())
}
