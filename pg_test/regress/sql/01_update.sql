-- The update from 0.4.0 changes the columns of type oid in place, and hides the errors that were stored before it.
CREATE EXTENSION pg_ha VERSION '0.4.0';
CREATE ROLE regress_watcher IN ROLE pg_monitor;
INSERT INTO ha.dead_row_entries VALUES ('pg_class'::regclass, '\x01', 0, '2020-01-01', 2);
INSERT INTO ha.subscription_tables (nspname, relname, last_error) VALUES ('public', 't', 'bad "anna" [SQLSTATE 22P02]');
INSERT INTO ha.ddl_log VALUES (1, now(), 'n1', 'app', 'UPDATE', $$UPDATE t SET mail = 'anna' WHERE id = 7$$, 'applied', '');
CREATE TABLE t (mail text PRIMARY KEY);
UPDATE pg_index SET indisvalid = false WHERE indrelid = 't'::regclass;
INSERT INTO ha.ddl_job_catalog VALUES ('t_pkey'::regclass, 'build', 'failed', 1, NULL, '22P02', 'bad "anna"');
CREATE TABLE stored AS
    SELECT oid, relfilenode, relacl::text FROM pg_class WHERE relnamespace = 'ha'::regnamespace;
CREATE VIEW mine AS SELECT relation FROM ha.unsent_changes;
\set SHOW_CONTEXT never
ALTER EXTENSION pg_ha UPDATE;
DROP VIEW mine;
ALTER EXTENSION pg_ha UPDATE;
TABLE stored EXCEPT SELECT oid, relfilenode, relacl::text FROM pg_class;
SELECT error FROM ha.copy_errors;
SELECT command FROM ha.ddl_history;
SELECT index_name, error FROM ha.ddl_jobs;
SET ROLE regress_watcher;
SELECT index_name, error FROM ha.ddl_jobs;
SELECT relation, key, origin FROM ha.dead_rows;
SELECT last_error FROM ha.subscription_tables;
SELECT error FROM ha.copy_errors;
SELECT command FROM ha.ddl_history;
RESET ROLE;
DROP ROLE regress_watcher;
DROP EXTENSION pg_ha;
