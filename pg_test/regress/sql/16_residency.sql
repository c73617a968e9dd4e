-- Residency rules on one group: wrong use, privileges, and how rules follow DDL.
CREATE EXTENSION pg_ha;
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
SELECT ha.ddl_start_at(0, 'dormant');
\set SHOW_CONTEXT never
CREATE TABLE people (region text, id int, name text NOT NULL, email text, PRIMARY KEY (region, id));
CREATE TABLE parted (LIKE people INCLUDING ALL) PARTITION BY LIST (region);
CREATE TABLE parted_eu PARTITION OF parted FOR VALUES IN ('eu');
CREATE TABLE parted_us PARTITION OF parted FOR VALUES IN ('us');
CREATE VIEW v AS SELECT 1 AS one;
CREATE SCHEMA "It's";

-- Wrong use.
SELECT ha.table_set_residency(NULL, 'local');
SELECT ha.table_set_residency('people', 'partial');
SELECT ha.table_set_residency('v', 'local');
SELECT ha.table_set_residency('people', 'local', 'id > 0');
SELECT ha.table_set_residency('people', 'shared', 'true); DROP TABLE people; --');
SELECT ha.table_set_residency('people', 'shared', 'email IS NULL');
SELECT ha.table_set_residency('people', 'shared', columns => '{id,name}');
SELECT ha.table_set_residency('people', 'shared', columns => '{region,id}');
SELECT ha.table_set_residency('parted_eu', 'shared', columns => '{region,id,name}');
SELECT ha.schema_set_residency('ha', 'local');
SELECT ha.share_private_rows('n1');
SET ROLE pg_monitor;
SELECT ha.table_set_residency('people', 'local');
SELECT ha.schema_set_residency('public', 'local');
RESET ROLE;

-- DDL after which the rule could not hold.
SELECT ha.table_set_residency('people', 'shared', $$region = 'shared'$$, '{region,id,name}');
\set VERBOSITY sqlstate
ALTER TABLE people ALTER email SET NOT NULL;
ALTER TABLE people ADD phone text NOT NULL;
ALTER TABLE people ADD CHECK (email IS NOT NULL);
ALTER TABLE people ADD CHECK (email IS NOT NULL OR id > 0);
ALTER TABLE people ADD phone text DEFAULT '' UNIQUE;
ALTER TABLE people ADD lower text GENERATED ALWAYS AS (lower(email)) STORED NOT NULL;
ALTER TABLE people DROP CONSTRAINT people_pkey;
ALTER TABLE people RENAME region TO area;
ALTER TABLE people SET UNLOGGED;
CREATE DOMAIN phone AS text;
CREATE FUNCTION unknown() RETURNS text RETURN '?';
ALTER TABLE people ADD phone phone UNIQUE, ADD city text NOT NULL DEFAULT unknown(), ADD CHECK (email ~ '@');
ALTER DOMAIN phone SET NOT NULL;
ALTER TABLE people ALTER city DROP DEFAULT;
DROP FUNCTION unknown CASCADE;
\set VERBOSITY terse

-- Rules follow their objects. A column that comes back is private.
ALTER TABLE people ALTER region TYPE varchar(9) USING region::varchar(9), DROP name;
ALTER TABLE people ADD name text;
ALTER TABLE people RENAME id TO number;
SELECT ha.schema_set_residency('"It''s"', 'local');
ALTER TABLE parted_eu SET SCHEMA "It's";
ALTER SCHEMA "It's" RENAME TO eu;
CREATE TABLE eu.notes (id int);
CREATE TABLE eu.prices (id int);
SELECT ha.table_set_residency('eu.prices', 'shared');
SELECT relation, residency, replicated, reason FROM ha.tables ORDER BY relation::text;
SELECT effect, object FROM ha.explain_join() WHERE effect = 'leaves' OR description ~ '^Local';
SELECT ha.table_set_residency('parted', 'local');
ALTER TABLE parted DETACH PARTITION parted_us CONCURRENTLY;
SET client_min_messages = warning;
DROP SCHEMA eu CASCADE;
SELECT * FROM ha.residency_rules ORDER BY relation::text;
SELECT count(*), ha.cluster_state() FROM ha.local_schemas;

-- A partial table cannot be strict, and a local one needs no token.
SELECT ha.set_consistency('strict');
DROP TABLE people;
CREATE TABLE orders (id int PRIMARY KEY);
SELECT ha.set_consistency('strict');
SELECT ha.table_set_residency('orders', 'shared', 'id > 0');
SELECT relation, residency, consistency FROM ha.tables ORDER BY relation::text;
SELECT ha.node_drop('n1');
