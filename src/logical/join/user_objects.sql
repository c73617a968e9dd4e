-- Event triggers come first, so that they do not fire when the rest is dropped. Functions and operators come before the
-- types in their names.
SELECT o.type, o.identity
  FROM (SELECT 1, tableoid, oid FROM pg_event_trigger
         UNION SELECT 2, tableoid, oid FROM pg_cast
         UNION SELECT 3, classid, objid FROM pg_depend
                WHERE refclassid = 'pg_namespace'::regclass AND refobjid = to_regnamespace('public') AND deptype = 'n'
                  AND classid NOT IN ('pg_extension'::regclass, 'pg_type'::regclass)
         UNION SELECT 4, tableoid, oid FROM pg_type t
                WHERE typnamespace = to_regnamespace('public') AND typtype <> 'm'
         UNION SELECT 5, tableoid, oid FROM pg_extension WHERE extname <> 'pg_ha'
         UNION SELECT 6, tableoid, oid FROM pg_namespace WHERE nspname NOT IN ('public', 'information_schema')
                                                            AND nspname !~ '^pg_'
         UNION SELECT 7, tableoid, oid FROM pg_foreign_data_wrapper
         UNION SELECT 7, tableoid, oid FROM pg_am
         UNION SELECT 7, tableoid, oid FROM pg_language) AS found (rank, class, object),
       pg_identify_object(class, object, 0) o
 WHERE object >= 16384 AND o.identity <> 'plpgsql'
   AND NOT EXISTS (SELECT FROM pg_depend d
                    WHERE d.classid = class AND d.objid = object AND d.objsubid = 0 AND d.deptype IN ('e', 'i'))
 ORDER BY rank, object DESC
