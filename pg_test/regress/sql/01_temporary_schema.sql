-- A type in the temporary schema never stands in for a built-in one in pg_ha's queries.
CREATE EXTENSION pg_ha;
SELECT ha.cluster_create('n1', :'dsn') > 0 AS created;
CREATE ROLE shadow_owner IN ROLE pg_monitor;
CREATE SCHEMA app AUTHORIZATION shadow_owner;
SET ROLE shadow_owner;
CREATE TABLE app.t (id integer PRIMARY KEY, n integer);
CREATE TABLE app.u (id integer PRIMARY KEY);
INSERT INTO app.u VALUES (1);
CREATE DOMAIN app.d AS integer;
CREATE FUNCTION pg_temp.who() RETURNS boolean LANGUAGE plpgsql AS $$
    BEGIN RAISE WARNING 'the check runs as %', current_user; RETURN true; END $$;
CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (pg_temp.who());
\set SHOW_CONTEXT never
SELECT 'its own query'::text AS shadowed;
SELECT ha.table_set_residency('app.t', 'shared', columns => '{id}');
ALTER TABLE app.u ADD at timestamptz DEFAULT now();
ALTER DOMAIN app.d ADD CHECK (VALUE > 0);
SELECT count(*) > 0 AS has_checks FROM ha.doctor();
SELECT count(*) FROM ha.schema_diff();
RESET ROLE;
SET client_min_messages = warning;
DROP OWNED BY shadow_owner CASCADE;
DROP ROLE shadow_owner;
