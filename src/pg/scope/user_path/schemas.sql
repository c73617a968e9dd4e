-- For each of the schemas $2, in their order: its OID, its quoted name, whether less privileged roles than $1 can create
-- objects in it, and whether it is safe to search all the same. The role pg_database_owner only stands for the database's
-- owner, which is checked itself.
WITH others AS MATERIALIZED (
    SELECT oid, rolname FROM pg_roles
     WHERE NOT pg_has_role(oid, $1, CASE WHEN current_setting('server_version_num')::int >= 160000
                                         THEN 'SET, USAGE' ELSE 'MEMBER' END)
), names (name, schema, owner) AS NOT MATERIALIZED (
    -- A call with one argument can also mean a cast, so functions and types compete.
    SELECT proname, pronamespace, proowner FROM pg_proc
     UNION ALL
    SELECT typname, typnamespace, typowner FROM pg_type
     UNION ALL
    SELECT relname, relnamespace, relowner FROM pg_class WHERE relkind = 'S'
), schemas AS MATERIALIZED (
    SELECT n.oid, n.nspname, s.position,
           EXISTS (SELECT FROM others r WHERE rolname <> 'pg_database_owner'
                                          AND has_schema_privilege(r.oid, n.oid, 'CREATE')) AS is_open,
           -- A schema's owner can drop any object in it.
           EXISTS (SELECT FROM others r WHERE rolname <> 'pg_database_owner'
                                          AND pg_has_role(r.oid, n.nspowner, 'MEMBER')) AS is_theirs
      FROM unnest($2) WITH ORDINALITY s (oid, position) JOIN pg_namespace n USING (oid) WHERE n.nspname <> 'pg_catalog')
SELECT s.oid, quote_ident(nspname), is_open,
       CASE WHEN is_theirs THEN false
            WHEN NOT is_open THEN true
            ELSE NOT EXISTS (SELECT FROM pg_operator WHERE oprnamespace = s.oid AND oprowner IN (SELECT oid FROM others))
                 AND NOT EXISTS (
                     SELECT FROM names theirs
                      WHERE theirs.schema = s.oid AND theirs.owner IN (SELECT oid FROM others)
                        AND EXISTS (SELECT FROM names meant
                                     WHERE meant.name = theirs.name AND meant.owner <> theirs.owner
                                       AND meant.schema::regnamespace::text NOT IN ('ha', 'information_schema') OFFSET 0)
                     OFFSET 0) END
  FROM schemas s ORDER BY position
