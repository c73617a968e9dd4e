-- What a query makes from private rows is local, whichever way the rows take. Multi-master is dormant.
CREATE EXTENSION pg_ha;
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
SELECT ha.ddl_start_at(0, 'dormant');
\set SHOW_CONTEXT never
CREATE TABLE people (id int PRIMARY KEY, email text);
CREATE TABLE accounts (id int PRIMARY KEY, plan text, card text);
CREATE TABLE plain (id int PRIMARY KEY);
INSERT INTO people VALUES (1, 'anna@example.com');
INSERT INTO accounts VALUES (1, 'gold', '4711');
INSERT INTO plain VALUES (1);
CREATE FUNCTION peek(int) RETURNS text STABLE PARALLEL SAFE LANGUAGE plpgsql
    AS 'BEGIN RETURN (SELECT max(email) FROM public.people); END';
CREATE FUNCTION atomic_peek() RETURNS text STABLE RETURN peek(1);
CREATE FUNCTION ask(query text) RETURNS text LANGUAGE plpgsql
    AS 'DECLARE found text; BEGIN EXECUTE query INTO found; RETURN found; END';
CREATE FUNCTION harmless() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT max(id) FROM public.plain); END';
CREATE FUNCTION next_of(c refcursor) RETURNS text LANGUAGE plpgsql
    AS 'DECLARE found text; BEGIN FETCH c INTO found; RETURN found; END';
CREATE VIEW hidden AS SELECT atomic_peek() AS email;

-- These are older than the rules. Without a rule there is no check.
CREATE TABLE old_copy AS TABLE people;
CREATE MATERIALIZED VIEW old_direct AS TABLE people;
CREATE MATERIALIZED VIEW old_hidden AS TABLE hidden;
CREATE MATERIALIZED VIEW old_second AS TABLE old_hidden;
CREATE MATERIALIZED VIEW old_dynamic AS SELECT ask('SELECT email FROM public.people');
CREATE MATERIALIZED VIEW old_xml AS SELECT query_to_xml('TABLE public.people', false, false, '')::text IS NULL AS x WITH NO DATA;
CREATE MATERIALIZED VIEW old_harmless AS SELECT harmless();
CREATE TEMP TABLE old_temporary AS TABLE people;
SELECT count(*) FROM ha.doctor() d WHERE d::text ~ 'residency';
BEGIN;
SELECT ha.table_set_residency('people', 'local'), ha.table_set_residency('accounts', 'shared', columns => '{id,plan}');
CREATE TEMP TABLE same_transaction (email text);
INSERT INTO same_transaction SELECT email FROM people;
COMMIT;
SELECT effect, object FROM ha.explain_join() WHERE description ~ 'no rule|materialized';
SELECT ok, found FROM ha.doctor() d WHERE d::text ~ 'residency: derived';

-- The user learns why.
EXPLAIN ANALYZE CREATE TABLE local_explained AS TABLE people \g /dev/null
CREATE TABLE local_old_temporary AS TABLE old_temporary;
CREATE TABLE local_old_view AS TABLE old_second;
CREATE MATERIALIZED VIEW local_unfilled AS TABLE hidden WITH NO DATA;
DO $$ DECLARE found text := (SELECT email FROM people); BEGIN CREATE TABLE local_variable AS SELECT found; END $$;
DECLARE held CURSOR WITH HOLD FOR SELECT email FROM people;
CREATE TABLE shared_beside_cursor AS TABLE plain;
CREATE TABLE local_cursor AS SELECT next_of('held');
CLOSE held;

SET client_min_messages = warning;
PREPARE selection AS TABLE people;
PREPARE creation AS SELECT * INTO local_prepared_into FROM people;
PREPARE with_argument (text) AS SELECT $1 AS email;
CREATE TABLE local_executed AS EXECUTE selection;
CREATE TABLE local_argument AS EXECUTE with_argument (peek(1));
\o /dev/null
EXPLAIN ANALYZE EXECUTE creation;
EXPLAIN ANALYZE SELECT * INTO local_explained_into FROM hidden;
EXPLAIN ANALYZE CREATE MATERIALIZED VIEW local_explained_view AS TABLE hidden;
EXPLAIN ANALYZE CREATE TABLE shared_explained AS TABLE plain;
EXPLAIN CREATE TABLE never AS TABLE people;
\o
DO $$ BEGIN
    EXECUTE 'EXPLAIN ANALYZE CREATE TABLE local_nested AS TABLE people';
    CREATE TABLE shared_after_nested AS TABLE plain;
    BEGIN
        CREATE TABLE never AS SELECT id / 0 FROM people;
    EXCEPTION WHEN division_by_zero THEN
        CREATE TABLE shared_after_error AS SELECT harmless();
    END;
END $$;
CREATE FUNCTION make(email text) RETURNS void LANGUAGE plpgsql AS 'BEGIN CREATE TABLE local_parameter AS SELECT email; END';
SELECT make(email) FROM people;
CREATE TABLE local_column AS SELECT card FROM accounts;
CREATE TABLE shared_column AS SELECT plan FROM accounts;
CREATE TABLE local_statistics AS SELECT attname FROM pg_stats WHERE tablename = 'people';
CREATE TABLE shared_old_view AS TABLE old_harmless;
BEGIN;
DECLARE running CURSOR FOR SELECT email FROM people;
CREATE TABLE local_open_cursor AS SELECT next_of('running');
COMMIT;
SELECT count(*) FROM people \; CREATE TABLE shared_next_statement AS SELECT harmless();

-- Temporary tables in between.
CREATE TEMP TABLE inserted (email text);
CREATE TEMP TABLE updated AS SELECT id, '' AS email FROM plain;
CREATE TEMP TABLE altered AS TABLE plain;
CREATE TEMP TABLE looped (email text);
CREATE TEMP TABLE clean (id int);
INSERT INTO inserted SELECT peek(1);
INSERT INTO clean TABLE plain;
UPDATE updated SET email = i.email FROM inserted i;
ALTER TABLE altered ADD email text DEFAULT peek(1);
DO $$ DECLARE r record; BEGIN FOR r IN TABLE people LOOP INSERT INTO looped VALUES (r.email); END LOOP; END $$;
CREATE TABLE local_same_transaction AS TABLE same_transaction;
CREATE TABLE local_updated AS TABLE updated;
CREATE TABLE local_altered AS TABLE altered;
CREATE TABLE local_looped AS TABLE looped;
CREATE TABLE shared_clean AS TABLE clean;

-- A function that only parallel workers would run.
SET parallel_setup_cost = 0;
SET parallel_tuple_cost = 0;
SET min_parallel_table_scan_size = 0;
SET parallel_leader_participation = off;
CREATE TABLE local_parallel AS SELECT peek(id) FROM plain;
CREATE TABLE shared_parallel AS SELECT harmless() FROM plain;

SELECT ha.residency_of(oid), relname FROM pg_class
 WHERE relname ~ '^(local|shared)_' AND relnamespace = 'public'::regnamespace ORDER BY 1, 2;

-- A declaration ends the finding.
SELECT count(ha.table_set_residency(t, 'local')) FROM unnest('{old_copy,old_hidden,old_xml}'::regclass[]) t;
SELECT ha.table_set_residency('old_dynamic', 'shared');
SELECT ok, found FROM ha.doctor() d WHERE d::text ~ 'residency: derived';
SELECT ha.node_drop('n1');
