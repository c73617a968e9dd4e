//! Unknown keys: those whose equal values may have different [normal forms](super::normal_key), or the reverse. A tombstone
//! of such a key can miss the row that it is for.

use pgrx::pg_sys::Oid;

use super::normal_key::KeyType;
use crate::logical::catalog::row_identity;
use crate::pg::spi::{Error, Row, look_up, read};

/// The columns of unique indexes, except those of the common types, in the tables `$1` or in all.
const COLUMNS: &str = "\
    SELECT i.indrelid, i.indexrelid, a.atttypid, a.atttypmod, k.collation_oid, k.class, \
           format('column %I of %s (%s, operator class %I)', a.attname, i.indrelid::regclass, \
                  format_type(a.atttypid, a.atttypmod), o.opcname) \
      FROM pg_index i JOIN pg_class c ON c.oid = i.indrelid AND c.relkind IN ('r', 'p') AND c.relpersistence = 'p' \
     CROSS JOIN unnest(i.indkey::int2[], i.indcollation::oid[], i.indclass::oid[]) k (attnum, collation_oid, class) \
      JOIN pg_opclass o ON o.oid = k.class JOIN pg_attribute a ON (a.attrelid, a.attnum) = (i.indrelid, k.attnum) \
     WHERE i.indisunique AND i.indrelid >= 16384 \
       AND (o.oid >= 16384 OR o.opcintype <> ALL ('{int2, int4, int8, uuid, text, date, timestamp, timestamptz}'::regtype[]))";

/// A column of a table's key.
pub(crate) struct UnknownKey {
    pub(crate) table: Oid,
    pub(crate) description: String,
}

/// The unknown keys of these tables, or of all. Needs a superuser.
pub(crate) fn find(tables: Option<&[Oid]>) -> Result<Vec<UnknownKey>, Error> {
    let column = |row: &Row<'_>| {
        let key = UnknownKey {
            table: row.get(1)?,
            description: row.get(7)?,
        };
        let key_type = KeyType::new(row.get(3)?, row.get(4)?, row.get(5)?);
        Ok((key, row.get::<Oid>(2)?, key_type, row.get::<Oid>(6)?))
    };
    let columns = match tables {
        Some([]) => Vec::new(),
        Some(tables) => {
            let sql = format!("{COLUMNS} AND i.indrelid = ANY ($1) ORDER BY 7");
            look_up(&sql, &[tables.to_vec().into()], column)?
        }
        None => read(
            &format!("{COLUMNS} AND NOT c.relispartition ORDER BY 7"),
            &[],
            column,
        )?,
    };
    let mut found = Vec::new();
    for (key, index, key_type, class) in columns {
        if !key_type.agrees_with(class)? && row_identity::key_index_of(key.table) == index {
            found.push(key);
        }
    }
    Ok(found)
}
