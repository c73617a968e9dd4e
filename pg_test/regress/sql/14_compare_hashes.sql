-- The hashes of a comparison tell values apart, and are the same on every version of PostgreSQL.
CREATE EXTENSION pg_ha;
CREATE TYPE mood AS ENUM ('sad', 'glad');
CREATE FUNCTION sums(VARIADIC columns text[]) RETURNS text LANGUAGE sql
    SET timezone = 'GMT' SET datestyle = 'ISO' SET intervalstyle = 'postgres'
    AS $$ SELECT r[1] FROM ha.compare_rows('public.t', jsonb_build_object('Sums', jsonb_build_object('columns', columns))::text) r $$;
CREATE FUNCTION sum_of(type text, value text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    found text;
BEGIN
    EXECUTE format('CREATE TABLE t AS SELECT %L::%s AS c', value, type);
    found := sums('c');
    DROP TABLE t;
    RETURN found;
END $$;
SELECT type, sum_of(type, one) AS bucket_and_sum,
       (SELECT count(DISTINCT sum_of(type, v)) FROM unnest(ARRAY[one, other, NULL]) v) AS of_three
  FROM (VALUES ('smallint', '0', '-1'), ('integer', '0', '1'), ('bigint', '1', '4294967296'), ('bigint', '0', '-1'),
               ('boolean', 'f', 't'), ('numeric', '1.0', '1.00'), ('float8', '0', '-0'), ('real', '0.1', 'NaN'),
               ('text', '', ' '), ('varchar(9)', 'a', 'a '), ('char(3)', 'a', ' a'), ('bpchar', 'a', 'a '),
               ('bytea', '', '\x00'), ('json', '{"a":1}', '{"a": 1}'), ('jsonb', 'null', '"null"'),
               ('uuid', '00000000-0000-0000-0000-000000000000', '00000000-0000-0000-0000-000000000001'),
               ('date', '2000-01-01', 'infinity'), ('timestamp', 'infinity', '-infinity'),
               ('timestamptz(6)', '2024-01-01 00:00+00', '2024-01-01 00:00:00.000001+00'),
               ('interval', '1 day', '24 hours'), ('integer[]', '{}', '{NULL}'), ('mood', 'sad', 'glad'),
               ('point', '(1,2)', '(2,1)')) v (type, one, other);
-- Values that change columns or rows, and equal rows that come in pairs.
CREATE TABLE t (a int, b int);
CREATE FUNCTION sum_with(rows text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE 'DELETE FROM t; INSERT INTO t VALUES ' || rows;
    RETURN sums('a', 'b');
END $$;
SELECT count(*), count(DISTINCT sum_with(rows))
  FROM unnest(ARRAY['(1, 2)', '(2, 1)', '(1, 1)', '(2, 2)', '(1, NULL)', '(NULL, 1)', '(1, 2), (3, 4)', '(1, 4), (3, 2)',
                    '(1, 2), (1, 2)', '(1, 2), (1, 2), (1, 2)']) rows;
-- A monitoring role gets no hashes. A node's role gets none of a table that it may not read and that is in no set.
\set VERBOSITY terse
SET SESSION AUTHORIZATION pg_monitor;
SELECT sums('a');
RESET SESSION AUTHORIZATION;
SET SESSION AUTHORIZATION ha_replication;
SELECT sums('a');
RESET SESSION AUTHORIZATION;
\set VERBOSITY default
-- Without a comparison, nothing is shown or throttled.
SELECT count(*), ha.compare_pace('(9999,1)') FROM ha.status_compare;
ALTER SYSTEM SET ha.compare_schedule = 'at night';
ALTER SYSTEM SET ha.compare_schedule = '0 25 * * *';
