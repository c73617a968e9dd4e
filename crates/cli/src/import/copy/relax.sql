-- What must change so that role $1 can write the source's rows: a statement for now, and those that take it back. The
-- privileges go with the role.
WITH schemas AS (
    SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'ha')),
relations AS (
    SELECT oid, relkind, relowner, oid::regclass AS name FROM pg_class
     WHERE relnamespace IN (TABLE schemas) AND relkind IN ('r', 'p')),
functions AS (
    SELECT p.*, lanpltrusted,
           EXISTS (SELECT FROM pg_depend d
                    WHERE (refclassid, refobjid) = ('pg_proc'::regclass, p.oid)
                      AND classid IN ('pg_constraint'::regclass, 'pg_class'::regclass, 'pg_attrdef'::regclass,
                                      'pg_statistic_ext'::regclass, 'pg_operator'::regclass)) AS is_used_by_table,
           EXISTS (SELECT FROM pg_depend
                    WHERE (refclassid, refobjid, classid) = ('pg_proc'::regclass, p.oid, 'pg_rewrite'::regclass)) AS is_used_by_view
      FROM pg_proc p JOIN pg_language l ON l.oid = prolang WHERE pronamespace IN (TABLE schemas))
-- Old rows may violate a check that is NOT VALID.
SELECT format('ALTER %s DROP CONSTRAINT %I', object, conname) AS now,
       array_remove(ARRAY[format('ALTER %s ADD CONSTRAINT %I %s', object, conname, pg_get_constraintdef(c.oid)),
                          format('COMMENT ON CONSTRAINT %I ON %s IS ', conname, regexp_replace(object, '^TABLE ', ''))
                              || quote_literal(obj_description(c.oid, 'pg_constraint'))], NULL) AS later,
       coalesce(r.relowner, t.typowner)::regrole AS owner
  FROM pg_constraint c LEFT JOIN relations r ON r.oid = conrelid LEFT JOIN pg_type t ON t.oid = contypid,
       coalesce('TABLE ' || r.name, 'DOMAIN ' || t.oid::regtype) AS object
 WHERE NOT convalidated AND contype IN ('c', 'n') AND coninhcount = 0 AND object IS NOT NULL
UNION ALL
-- The subscription evaluates the default of a column that the source has dropped.
SELECT format('ALTER TABLE ONLY %s ALTER %I DROP DEFAULT', name, attname),
       ARRAY[format('ALTER TABLE ONLY %s ALTER %I SET DEFAULT %s', name, attname, pg_get_expr(adbin, adrelid))], relowner::regrole
  FROM pg_attrdef JOIN relations r ON r.oid = adrelid JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
 WHERE attgenerated = ''
   AND EXISTS (SELECT FROM regexp_matches(adbin::text, ':(?:op)?funcid (\d+)', 'g') AS found WHERE found[1]::oid NOT IN (TABLE harmless))
UNION ALL
-- What these triggers and rules have done on the source arrives as rows.
SELECT format('ALTER TABLE ONLY %s ENABLE %s %I', name, kind, fired),
       ARRAY[format('ALTER TABLE ONLY %s ENABLE %s %s %I', name, CASE mode WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END, kind, fired)],
       relowner::regrole
  FROM (SELECT 'TRIGGER', tgrelid, tgname, tgenabled FROM pg_trigger
        UNION ALL SELECT 'RULE', ev_class, rulename, ev_enabled FROM pg_rewrite) AS listed (kind, relation, fired, mode)
  JOIN relations ON oid = relation
 WHERE mode IN ('A', 'R') AND relkind = 'r'
UNION ALL
-- A subscription has no search path, which the functions of checks, indexes and generated columns may rely on. A refresh
-- would lack the schemas of other owners.
SELECT format('ALTER FUNCTION %s SET search_path = %s, pg_temp', f.oid::regprocedure, path.elements),
       ARRAY[format('ALTER FUNCTION %s RESET search_path', f.oid::regprocedure)], NULL
  FROM functions f,
       LATERAL (SELECT coalesce((SELECT substr(item, length('search_path=') + 1) FROM pg_db_role_setting, unnest(setconfig) item
                                  WHERE starts_with(item, 'search_path=') AND setrole IN (0, f.proowner)
                                    AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                                  ORDER BY setrole DESC, setdatabase DESC LIMIT 1), '"$user", public')) AS setting (value),
       LATERAL (SELECT string_agg(quote_literal(CASE element WHEN '$user' THEN pg_get_userbyid(f.proowner)::text ELSE element END), ', ')
                  FROM regexp_matches(setting.value, '"((?:[^"]|"")*)"|([^", ]+)', 'g') AS found,
                       coalesce(replace(found[1], '""', '"'), lower(found[2])) AS element) AS path (elements)
 WHERE (is_used_by_table OR is_used_by_view) AND lanpltrusted AND prosqlbody IS NULL AND path.elements IS NOT NULL
   AND NOT EXISTS (SELECT FROM unnest(proconfig) item WHERE starts_with(item, 'search_path='))
UNION ALL
SELECT format('GRANT USAGE ON SCHEMA %s TO %I', oid::regnamespace, $1::name), '{}', NULL
  FROM schemas WHERE NOT has_schema_privilege($1, oid, 'USAGE')
UNION ALL
SELECT format('GRANT SELECT, INSERT, UPDATE, DELETE, TRUNCATE ON %s TO %I', string_agg(name::text, ', '), $1), '{}', NULL
  FROM relations WHERE NOT has_table_privilege($1, oid, 'TRUNCATE')
 GROUP BY oid::bigint / 1000
UNION ALL
SELECT format('GRANT EXECUTE ON FUNCTION %s TO %I', oid::regprocedure, $1), '{}', NULL
  FROM functions
 WHERE prokind = 'f' AND (is_used_by_table OR lanpltrusted AND NOT prosecdef) AND NOT has_function_privilege($1, oid, 'EXECUTE')
