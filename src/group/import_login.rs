//! The login to the source of an import. With its password it is an entry of the group, so that every member has it in its
//! state directory. The import's record and subscriptions have it [concealed](Conninfo::concealed).

use std::cell::RefCell;

use pg_ha_model::Conninfo;

use crate::node::entries;
use crate::pg::error::SqlResult;

const KEY: &str = "password.import";

thread_local! {
    /// The login of a rehearsal, which only this session has.
    static OF_SESSION: RefCell<Option<String>> = const { RefCell::new(None) };
}

pub(crate) fn get() -> Option<String> {
    OF_SESSION.with_borrow(Clone::clone).or_else(|| entries::get(KEY))
}

/// Stores the login for the group, or removes it. A rollback does not undo this.
pub(crate) fn set(dsn: Option<&str>) -> SqlResult<()> {
    set_for_session(None);
    if entries::get(KEY).as_deref() == dsn {
        return Ok(());
    }
    entries::set(KEY, dsn)
}

pub(crate) fn set_for_session(dsn: Option<String>) {
    OF_SESSION.set(dsn);
}

/// A subscription's connection string with the secrets of the import's login, if it is a concealed form of that login.
pub(crate) fn reveal(dsn: &str) -> Option<String> {
    let concealed = Conninfo::parse(dsn).ok().filter(Conninfo::is_concealed)?;
    let whole = Conninfo::parse(&get()?).ok()?;
    Some(concealed.revealed(&whole)?.to_conninfo())
}
