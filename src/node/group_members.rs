//! The local group's rows of `ha.node_catalog`, for processes in other databases.
//!
//! Each supervisor keeps those of its database in the file `members`. Members are registered in the first database alone,
//! and each further one follows that file. Like the catalog, it has passwords.

use std::sync::atomic::Ordering::{Acquire, Release};

use pg_ha_model::{Conninfo, uid};
use serde_json::json;

use super::catalog::Node;
use super::state_dir::{self, Error, database_directory, read_sealed, write_sealed};
use crate::shmem::{self, databases};

const FILE: &str = "members";

/// The option of a member in a further database: its address in the first one, when its DSN was last set.
const FIRST_ADDRESS: &str = "first_address";

/// Stores those of this database, for its supervisor. The first database tells the others of a change.
pub(crate) fn save(members: &[Node]) -> Result<(), Error> {
    let Some(own) = shmem::database() else {
        return Ok(());
    };
    let path = state_dir::ensure_own_directory()?.join(FILE);
    // Rows of the catalog always serialize.
    let payload = serde_json::to_vec(members).unwrap_or_default();
    if read_sealed(&path).ok().flatten().as_ref() != Some(&payload) {
        own.has_saved_members.store(false, Release);
        write_sealed(&path, &payload)?;
    }
    if !own.has_saved_members.swap(true, Release) && !databases::is_further() {
        databases::others().for_each(|other| other.note_catalog_change());
    }
    Ok(())
}

/// The members of a further database, or of the first. None unless its supervisor has stored them since the server started.
pub(crate) fn load(further: Option<u32>) -> Result<Option<Vec<Node>>, Error> {
    let database = further.map_or_else(databases::first, databases::of);
    if !database.is_some_and(|database| database.has_saved_members.load(Acquire)) {
        return Ok(None);
    }
    let payload = read_sealed(&database_directory(further).join(FILE))?;
    Ok(payload.and_then(|payload| serde_json::from_slice(&payload).ok()))
}

/// Whether a row is that of a member in a further database.
pub(crate) fn is_of_further_database(node: &Node) -> bool {
    node.options.get(FIRST_ADDRESS).is_some()
}

/// A member's row in a further database, given that of the first and the one that it has there already.
///
/// A new member gets `dsn` with its own address. The address that a user has given here stays until the one in the first
/// database changes.
pub(crate) fn in_further_database(first: &Node, existing: Option<&Node>, dsn: &str, salt: u64) -> Node {
    let parse = |dsn: &str| Conninfo::parse(dsn).unwrap_or_default();
    let address = Conninfo::default().with_address_of(&parse(&first.dsn));
    let mut options = first.options.clone();
    options[FIRST_ADDRESS] = json!(address.to_conninfo());
    Node {
        node_uid: uid::salted(&first.node_uid, salt),
        dsn: match existing {
            // It has only a database of its own.
            _ if first.kind == "witness" => first.dsn.clone(),
            Some(known) if known.options[FIRST_ADDRESS] == options[FIRST_ADDRESS] => known.dsn.clone(),
            known => parse(known.map_or(dsn, |known| &known.dsn))
                .with_address_of(&address)
                .to_conninfo(),
        },
        info: existing.and_then(|known| known.info.clone()),
        options,
        ..first.clone()
    }
}
