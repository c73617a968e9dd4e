//! Statements on foreign data whose text is not sent as it is.

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::Oid;
use pgrx::spi::quote_literal;

use crate::logical::catalog::ddl_log::{Entry, Run};
use crate::pg::error::SqlResult;
use crate::pg::relation::Relation;
use crate::pg::spi;

/// The options of a user mapping that are no secrets. Each wrapper has its own names for the others.
const PUBLIC_OPTIONS: [&str; 2] = ["user", "password_required"];

/// Keeps the secrets of a user mapping out of the stored entry. They are sent like a role's password.
pub(super) fn hide_secrets(entry: &mut Entry, run: &mut Run) {
    if let Some(masked) = text::mask_options(&entry.command, &PUBLIC_OPTIONS) {
        run.with_verifier = Some(std::mem::replace(&mut entry.command, masked));
        run.has_password = true;
    }
}

/// One statement that creates the tables which IMPORT FOREIGN SCHEMA has made. Other nodes must not ask the foreign server:
/// they may not reach it, or find other tables by then.
pub(super) fn definitions(imported: &[Relation]) -> SqlResult<String> {
    let options = |array: &str| {
        format!(
            "(SELECT ' OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' \
                FROM pg_options_to_table({array}))"
        )
    };
    let sql = format!(
        "SELECT format('CREATE FOREIGN TABLE %s (%s) SERVER %I%s;', ftrelid::regclass, \
                       (SELECT string_agg(concat(quote_ident(attname), ' ', format_type(atttypid, atttypmod), {}, \
                                                 ' COLLATE ' || nullif(attcollation, typcollation)::regcollation, \
                                                 CASE attgenerated WHEN '' THEN ' DEFAULT ' || expression \
                                                      ELSE format(' GENERATED ALWAYS AS (%s)%s', expression, \
                                                                  CASE attgenerated WHEN 's' THEN ' STORED' END) END, \
                                                 CASE WHEN attnotnull THEN ' NOT NULL' END), ', ' ORDER BY attnum) \
                          FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
                          LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum), \
                               pg_get_expr(adbin, adrelid) expression \
                         WHERE attrelid = ftrelid AND attnum > 0 AND NOT attisdropped), \
                       srvname, {}) \
           FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver WHERE ftrelid = ANY ($1) ORDER BY ftrelid",
        options("attfdwoptions"),
        options("ftoptions"),
    );
    let tables: Vec<Oid> = imported.iter().map(|table| table.oid).collect();
    let statements = spi::read(&sql, &[tables.into()], |row| row.get::<String>(1))?;
    Ok(format!(
        "DO {}",
        quote_literal(format!("BEGIN\n{}\nEND", statements.join("\n")))
    ))
}
