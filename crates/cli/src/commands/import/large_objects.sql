-- For each large object, the statements that give it its owner, privileges and comment.
SELECT concat_ws('; ',
           format('ALTER LARGE OBJECT %s OWNER TO %s', oid, lomowner::regrole),
           CASE WHEN lomacl IS NOT NULL THEN format('REVOKE ALL ON LARGE OBJECT %s FROM %s', oid, lomowner::regrole) END,
           (SELECT string_agg(format('SET LOCAL ROLE %s; GRANT %s ON LARGE OBJECT %s TO %s%s; SET LOCAL ROLE NONE',
                                     grantor::regrole, privilege_type, oid, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
                                     CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END), '; ' ORDER BY ordinality)
              FROM aclexplode(lomacl) WITH ORDINALITY),
           format('COMMENT ON LARGE OBJECT %s IS ', oid) || quote_literal(obj_description(oid, 'pg_largeobject')))
  FROM pg_largeobject_metadata
