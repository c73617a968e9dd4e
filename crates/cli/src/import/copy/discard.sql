-- The statements that remove all but pg_ha and the default privileges from a database.
SELECT format('DROP %s IF EXISTS %s CASCADE', kind, (pg_identify_object(class, object, 0)).identity)
  FROM (SELECT 'EXTENSION', tableoid, oid FROM pg_extension WHERE extname NOT IN ('plpgsql', 'pg_ha')
        UNION ALL SELECT 'SCHEMA', tableoid, oid FROM pg_namespace
                   WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'ha')
        UNION ALL SELECT 'FOREIGN DATA WRAPPER', tableoid, oid FROM pg_foreign_data_wrapper
        UNION ALL SELECT 'LANGUAGE', tableoid, oid FROM pg_language WHERE oid >= 16384 AND lanname <> 'plpgsql'
        UNION ALL SELECT 'ACCESS METHOD', tableoid, oid FROM pg_am WHERE oid >= 16384
        UNION ALL SELECT 'CAST', tableoid, oid FROM pg_cast WHERE oid >= 16384
        UNION ALL SELECT 'TRANSFORM', tableoid, oid FROM pg_transform) AS listed (kind, class, object)
 WHERE kind = 'EXTENSION' OR NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (class, object, 'e'))
