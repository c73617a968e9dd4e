-- What is done for each statement or large object: event triggers that have no work do not run, and queries keep their plans.
\set VERBOSITY terse
CREATE EXTENSION pg_ha;
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
CREATE VIEW compiled AS
    SELECT ident FROM pg_backend_memory_contexts WHERE name = 'PL/pgSQL function' AND ident LIKE 'ha.%' ORDER BY 1;
CREATE TABLE former (id int PRIMARY KEY);
SELECT ha.repset_add_table('default', 'former');
DROP TABLE former;

-- no trigger runs, although a set has had a table
\connect
CREATE TABLE plain (id int PRIMARY KEY);
ALTER TABLE plain ADD note text;
DROP TABLE plain;
TABLE compiled;

-- they see a table that their own transaction has added to a set, and a new partition
BEGIN;
CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id);
SELECT ha.repset_add_table('default', 'parted');
COMMIT;
CREATE TABLE part_1 PARTITION OF parted FOR VALUES FROM (0) TO (10);
CREATE TABLE part_2 (id int PRIMARY KEY);
ALTER TABLE parted ATTACH PARTITION part_2 FOR VALUES FROM (10) TO (20);
SELECT tgrelid::regclass FROM pg_trigger WHERE tgfoid = 'ha.remember_delete'::regproc ORDER BY 1;
BEGIN;
CREATE TABLE brief (id int PRIMARY KEY);
DROP TABLE parted;
SELECT ha.repset_add_table('default', 'brief');
DROP TABLE brief;
SELECT count(*) FROM ha.replication_set_tables;
COMMIT;

-- the library skips ha.forget_dropped_tables() while these are empty, so a new one must be added to its list
SELECT DISTINCT c.relname FROM pg_proc p, regexp_matches(p.prosrc, 'ha\.(\w+)', 'g') m, pg_class c
 WHERE p.oid = 'ha.forget_dropped_tables'::regproc AND c.relnamespace = p.pronamespace AND c.relname = m[1] ORDER BY 1;

-- a plan that was made for an empty table is not used for a large one
SELECT ha.replicate_large_objects();
VACUUM ANALYZE ha.large_object_chunks;
\connect
DO $$ BEGIN FOR n IN 1..30 LOOP PERFORM lo_from_bytea(n, ''); COMMIT; PERFORM lo_unlink(n); COMMIT; END LOOP; END $$;
SELECT count(*) > 0 AS has_plans FROM pg_backend_memory_contexts WHERE name = 'CachedPlan' AND ident ~ 'large_object_chunks';
SELECT count(lo_from_bytea(n, sha512(int4send(n)))) FROM generate_series(1, 3000) n;
BEGIN;
SELECT pg_stat_get_xact_numscans('ha.large_object_chunks'::regclass) AS scans \gset
SELECT count(lo_put(n, 0, 'x')) FROM generate_series(1, 20) n;
SELECT pg_stat_get_xact_numscans('ha.large_object_chunks'::regclass) - :scans AS sequential_scans;
COMMIT;

-- the plans do not outlive the extension's objects
SELECT ha.replicate_large_objects(false);
SELECT ha.node_drop('n1');
DROP EXTENSION pg_ha;
CREATE EXTENSION pg_ha;
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
SELECT ha.replicate_large_objects();
SELECT count(*) FROM ha.large_object_chunks;
SELECT ha.replicate_large_objects(false);
SELECT ha.node_drop('n1');
DROP EXTENSION pg_ha;
