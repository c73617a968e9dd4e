-- Dormant multi-master: what leaves it dormant, what wakes it, and ha.cluster_dissolve().
CREATE EXTENSION pg_ha;
SELECT ha.cluster_dissolve();
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
SELECT ha.cluster_state();
SELECT ha.cluster_create();
SELECT ha.set_schema_mode('automatic');
CREATE TABLE orders (id serial PRIMARY KEY, total int);
INSERT INTO orders DEFAULT VALUES;
INSERT INTO orders DEFAULT VALUES RETURNING id;
-- As a repair would bring it.
INSERT INTO orders VALUES (50);
SELECT ha.cluster_dissolve();
CREATE VIEW state AS
    SELECT ha.cluster_state(), ha.schema_mode(),
           ARRAY(SELECT relation::text FROM ha.replication_set_tables ORDER BY 1) AS members,
           ARRAY(SELECT tgrelid::regclass::text FROM pg_trigger WHERE tgname ~ '^ha_' ORDER BY 1) AS triggers,
           ARRAY(SELECT sequencename || ' ' || increment_by FROM pg_sequences WHERE schemaname = 'public' ORDER BY 1) AS sequences;
TABLE state;
INSERT INTO orders DEFAULT VALUES RETURNING id;
SELECT ha.cluster_dissolve();

-- Statements that multi-master refuses.
CREATE TEMPORARY TABLE model (v int);
CREATE TABLE keyless (LIKE model);
DO $$ BEGIN EXECUTE 'EXPLAIN ANALYZE CREATE TABLE explained AS SELECT 1'; END $$;
DROP TABLE explained;
CREATE FOREIGN DATA WRAPPER wrapper;
CREATE SERVER server FOREIGN DATA WRAPPER wrapper;
CREATE USER MAPPING FOR PUBLIC SERVER server OPTIONS (password 'secret');
CREATE SEQUENCE tiny MAXVALUE 5;
CREATE UNLOGGED TABLE scratch (v int);
CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES FROM (0) TO (10);

-- What the user keeps local is remembered, and wakes nothing.
SET ha.replicate_ddl = off;
CREATE TABLE private (id int PRIMARY KEY);
RESET ha.replicate_ddl;
CREATE TABLE removed (id int PRIMARY KEY);
CREATE TABLE filtered (id int PRIMARY KEY);
CREATE TABLE twice (id int PRIMARY KEY);
SELECT ha.repset_remove_table('default', 'removed'), ha.repset_remove_table('default', 'filtered');
SELECT ha.repset_remove_table('default', 'removed');
SELECT ha.repset_add_table('default', 'filtered', row_filter => 'id > 0');
SELECT ha.repset_add_table('default', 'orders');
SELECT ha.repset_add_table('default_insert_only', 'twice');
SELECT ha.set_consistency('eventual'), ha.set_schema_mode('automatic');
CREATE VIEW sets AS SELECT relation::text, set_name, replicated FROM ha.tables ORDER BY 1, 2;
TABLE sets;
TABLE state;
SELECT check_name FROM ha.doctor() WHERE NOT ok AND check_name LIKE 'sequences%';
SELECT effect, left(description, 50) AS description, object FROM ha.explain_join();

-- A refusal changes nothing.
SELECT ha.cluster_create();
SELECT ha.column_set_merge('orders', 'id', 'delta');
DROP SEQUENCE tiny;
SELECT ha.set_consistency('strict');
SELECT ha.table_set_consistency('private', 'strict');
SELECT ha.table_set_consistency('filtered', 'eventual');
SELECT ha.cluster_state();

-- Within a transaction block it wakes for that transaction, whose later DDL is captured.
BEGIN;
CREATE TABLE before (id serial PRIMARY KEY);
SELECT ha.table_set_consistency('before', 'strict');
CREATE TABLE after (id serial PRIMARY KEY);
TABLE state;
ROLLBACK;
TABLE state;

SELECT ha.cluster_create('n1', :'dsn') > 0 AS woken;
TABLE state;
TABLE sets;
INSERT INTO orders DEFAULT VALUES RETURNING id;
SELECT ha.cluster_create() > 0 AS again;
SELECT ha.cluster_create('n1', :'dsn');

-- Dissolving keeps the user's choices, also for the next waking.
SELECT ha.set_consistency('strict');
SELECT ha.cluster_dissolve();
TABLE state;
TABLE sets;
SELECT count(*) AS write_sets FROM ha.write_sets;
SELECT ha.column_set_merge('orders', 'total', 'delta');
TABLE state;
SELECT ha.column_set_merge('orders', 'total', 'last_update');
SET client_min_messages = warning;
SELECT ha.cluster_dissolve();
SELECT ha.table_set_consistency('filtered', 'eventual');
SELECT ha.set_consistency('strict');
SELECT ha.cluster_state(), consistency FROM ha.tables WHERE relation = 'orders'::regclass;
SELECT ha.set_consistency('eventual');
SELECT ha.cluster_dissolve();
ALTER TABLE orders ALTER total SET (log_old_value = true);
SELECT ha.cluster_state();
ALTER TABLE orders ALTER total RESET (log_old_value);

-- Mode manual begins with the tables in their sets. Dissolving it makes the sequences plain.
SELECT ha.cluster_dissolve();
SELECT ha.set_schema_mode('manual');
TABLE state;
SELECT ha.cluster_dissolve();
TABLE state;
SELECT ha.node_drop('n1');
