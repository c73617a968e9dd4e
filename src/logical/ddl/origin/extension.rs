//! What other extensions do outside of captured statements: their scripts, and the tables that their C code creates.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, Oid};

use crate::logical::catalog::dormancy::{self, State};
use crate::logical::catalog::{extensions, repset_tables};
use crate::logical::ddl::{context, privileged, refusal, transaction};
use crate::node::peer::groups;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{datum, relation, server, session, spi};

/// A feature of the utility hook. Each node runs an extension's script, so the rows that it writes to the tables of
/// extensions must not be sent. Those tables leave their sets meanwhile, which no other transaction sees.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let extension = statement.extension()?;
    if extension == "pg_ha" || !context::is_users() || !server::has_extension() {
        return None;
    }
    let members = or_raise(privileged(|| Ok(repset_tables::take_of_extensions()?)));
    let put_back = move || {
        session::next_command();
        for (set, member) in &members {
            if relation::by_oid(member.relation)?.is_some() {
                repset_tables::insert(*set, member)?;
            }
        }
        session::log_invalidations();
        Ok(())
    };
    Some(AfterStep::new(move || or_raise(privileged(put_back))))
}

/// Fails if a statement has created or updated an extension that cannot work on several groups. Needs a superuser.
pub(super) fn require_supported(changed: &[Oid]) -> SqlResult<()> {
    let sql = "SELECT extname::text FROM pg_extension WHERE oid = ANY ($1)";
    let names: Vec<String> = spi::read(sql, &[changed.to_vec().into()], |row| row.get(1))?;
    match names
        .iter()
        .find(|name| extensions::UNSUPPORTED.contains(&name.as_str()))
    {
        Some(name) if !groups::others()?.is_empty() => Err(refusal(
            &format!("extension \"{name}\""),
            extensions::WHY_UNSUPPORTED,
            "Use it in a database that has only one group.",
        )),
        _ => Ok(()),
    }
}

/// Fails if C code is creating a table without a statement that other nodes could replay.
pub(crate) fn relation_created(relation: Oid) -> SqlResult<()> {
    if transaction::is_capturing() || !context::would_replicate() {
        return Ok(());
    }
    let Some(name) = lasting_table(relation) else {
        return Ok(());
    };
    if !context::is_automatic_for_session()
        || dormancy::state() == State::Dormant
        || privileged(groups::others)?.is_empty()
    {
        return Ok(());
    }
    Err(refusal(
        &format!("the creation of table \"{name}\" by an extension"),
        "The extension's code creates it without a statement, so other groups would have neither the table nor its rows.",
        "If it is meant for this group alone, repeat the call after SET ha.replicate_ddl = off.",
    ))
}

/// The name of a relation that is being created, if it is a table that is neither temporary nor a part of a rewrite.
fn lasting_table(relation: Oid) -> Option<String> {
    // SAFETY: the catalogs do not show the relation yet, but its creator has it in the cache. It is closed again.
    unsafe {
        let open = pg_sys::RelationIdGetRelation(relation);
        let class = &*open.as_ref()?.rd_rel;
        let is_lasting = matches!(
            class.relkind as u8,
            pg_sys::RELKIND_RELATION | pg_sys::RELKIND_PARTITIONED_TABLE
        ) && class.relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP
            && class.relrewrite == pg_sys::InvalidOid;
        let name = is_lasting.then(|| datum::identifier(class.relname.data.as_ptr()));
        pg_sys::RelationClose(open);
        name
    }
}
