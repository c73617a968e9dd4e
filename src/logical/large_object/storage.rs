//! Storage: reads and creates the server's own large objects. The caller is a superuser.

use pgrx::pg_sys::Oid;

use super::chunks;
use crate::pg::error::SqlResult;
use crate::pg::large_object::{self as native, PAGE_SIZE};
use crate::pg::{encoding, memory, session, spi};

/// The unit in which objects are read and sent. Chunk `n` starts at `n` times this.
pub(super) const CHUNK_SIZE: i64 = 1 << 20;

/// The query for all objects.
pub(crate) const ALL: &str = "SELECT oid FROM pg_largeobject_metadata";

/// The SQL expression for the size of an object.
pub(super) fn size_of(object: &str) -> String {
    format!(
        "coalesce((SELECT p.pageno::bigint * {PAGE_SIZE} + octet_length(p.data) FROM pg_largeobject p \
                    WHERE p.loid = {object} ORDER BY p.pageno DESC LIMIT 1), 0)"
    )
}

/// The SQL expression for the chunk of a row `page` in the object `$1`. A truncation can leave an empty last page, which
/// counts for the chunk with the last byte.
pub(super) fn chunk_of_page() -> String {
    let size = size_of("$1");
    format!("(least(page.pageno::bigint * {PAGE_SIZE}, {size} - 1) / {CHUNK_SIZE})::integer")
}

/// Everything about an object but its contents.
pub(super) struct Access {
    /// Quoted.
    pub(super) owner: String,
    /// As an `aclitem[]` prints. None: the default privileges.
    pub(super) acl: Option<String>,
    pub(super) comment: Option<String>,
}

/// Creates an empty object. Unlike GRANT, this keeps the grantor of each privilege.
pub(super) fn create(object: Oid, access: &Access) -> SqlResult<()> {
    native::create(object);
    let roles = spi::write(
        "UPDATE pg_largeobject_metadata SET lomowner = $2::regrole, lomacl = nullif($3, '{}')::aclitem[] WHERE oid = $1 \
         RETURNING lomowner, ARRAY(SELECT DISTINCT role FROM aclexplode(lomacl), unnest(ARRAY[grantor, grantee]) role \
                                    WHERE role NOT IN (0, lomowner))",
        &[
            object.into(),
            access.owner.as_str().into(),
            access.acl.as_deref().into(),
        ],
        columns!(Oid, Vec<Oid>),
    )?;
    for (owner, others) in roles {
        native::depend_on_roles(object, owner, &others);
    }
    if let Some(comment) = &access.comment {
        native::set_comment(object, &encoding::c_string(comment).unwrap_or_default());
    }
    session::next_command();
    // The server cannot read an empty ACL that was made from its text.
    if access.acl.as_deref() == Some("{}") {
        let (number, owner) = (object.to_u32(), &access.owner);
        spi::execute(&format!("REVOKE ALL ON LARGE OBJECT {number} FROM {owner}"), &[])?;
    }
    Ok(())
}

/// Calls `each` for the OIDs in ascending order. `query` selects them as its column `oid`.
pub(super) fn for_each(query: &str, mut each: impl FnMut(Oid) -> SqlResult<()>) -> SqlResult<()> {
    let query = format!("SELECT oid FROM ({query}) o WHERE oid > $1::oid ORDER BY oid LIMIT 1000");
    // Not an `Oid`, whose 0 would be passed as null.
    let mut after = 0_i64;
    loop {
        let objects = spi::read(&query, &[after.into()], |row| row.get::<Oid>(1))?;
        let Some(last) = objects.last() else {
            return Ok(());
        };
        after = last.to_u32().into();
        for object in objects {
            memory::with_temporary(|| each(object))?;
        }
    }
}

/// Removes the objects that `query` selects as its column `oid`.
pub(crate) fn unlink_each(query: &str) -> SqlResult<()> {
    for_each(query, |object| {
        if native::exists(object) {
            native::unlink(object);
        }
        Ok(())
    })
}

/// The query for the objects that other nodes do not receive.
pub(crate) fn unreplicated() -> &'static str {
    if !chunks::is_replicated() {
        return ALL;
    }
    "SELECT oid FROM pg_largeobject_metadata \
      WHERE NOT EXISTS (SELECT FROM ha.large_object_chunks WHERE large_object = oid AND chunk = 0)"
}

/// How many those are, and the first few of their OIDs.
pub(crate) fn count_unreplicated() -> SqlResult<(i64, Vec<String>)> {
    let query = format!(
        "WITH o AS MATERIALIZED ({}) SELECT (SELECT count(*) FROM o), ARRAY(SELECT oid::text FROM o ORDER BY o.oid LIMIT 5)",
        unreplicated()
    );
    Ok(spi::read_one(&query, &[], columns!(_, _))?.unwrap_or_default())
}
