-- For each large object, the statements that give it its owner, privileges and comment. The parameter lists the renames.
WITH roles (id, name) AS (
    SELECT oid, quote_ident(coalesce("new", rolname))
      FROM pg_roles LEFT JOIN json_to_recordset($1) AS renames ("old" name, "new" name) ON "old" = rolname
    UNION ALL SELECT 0, 'PUBLIC')
SELECT concat_ws('; ',
           format('ALTER LARGE OBJECT %s OWNER TO %s', oid, owner.name),
           CASE WHEN lomacl IS NOT NULL THEN format('REVOKE ALL ON LARGE OBJECT %s FROM %s', oid, owner.name) END,
           (SELECT string_agg(format('SET LOCAL ROLE %s; GRANT %s ON LARGE OBJECT %s TO %s%s; SET LOCAL ROLE NONE',
                                     giver.name, privilege_type, oid, taker.name,
                                     CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END), '; ' ORDER BY ordinality)
              FROM aclexplode(lomacl) WITH ORDINALITY JOIN roles giver ON giver.id = grantor JOIN roles taker ON taker.id = grantee),
           format('COMMENT ON LARGE OBJECT %s IS ', oid) || quote_literal(obj_description(oid, 'pg_largeobject')))
  FROM pg_largeobject_metadata JOIN roles owner ON owner.id = lomowner
