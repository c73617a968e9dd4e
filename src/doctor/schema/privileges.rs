//! The check for roles that hold privileges on the whole of schema `ha`.

use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::spi;

/// Nobody grants these two objects by name. A privilege on one comes from a grant on all tables or functions.
const GRANTEES: &str = "
SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
  FROM (SELECT relacl, relowner FROM pg_class WHERE oid = 'ha.node_catalog'::regclass
        UNION ALL
        SELECT proacl, proowner FROM pg_proc WHERE oid = 'ha.node_exchange(jsonb)'::regprocedure) o (acl, owner),
       aclexplode(o.acl) a
 WHERE a.grantee <> o.owner
   AND NOT EXISTS (SELECT FROM pg_roles r WHERE r.oid = a.grantee AND pg_has_role(r.oid, 'ha_replication', 'USAGE'))
 ORDER BY 1";

/// A failed check if there are such roles.
pub(super) fn check() -> SqlResult<Option<Check>> {
    let roles: Vec<String> = spi::read(GRANTEES, &[], |row| row.get(1))?;
    Ok((!roles.is_empty()).then(|| {
        Check::new(
            "privileges in schema ha",
            false,
            format!("granted to {}", roles.join(", ")),
            "no privilege on ha.node_catalog or ha.node_exchange(), except for nodes",
            "Such a role may get the nodes' passwords and the power of a superuser. Run: REVOKE ALL ON ALL TABLES IN \
             SCHEMA ha FROM <role>; REVOKE ALL ON ALL FUNCTIONS IN SCHEMA ha FROM <role>. For PUBLIC, revoke \
             only what was granted.",
        )
    }))
}
