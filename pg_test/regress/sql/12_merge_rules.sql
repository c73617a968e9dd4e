-- Merge rules and resolvers: what can be set and what not, by function and by DDL, and what becomes of rules when
-- tables change. How nodes merge is shown by scenarios.
CREATE EXTENSION pg_ha;
CREATE TABLE t (
    id integer PRIMARY KEY, small smallint, plain integer, big bigint, num numeric(8, 2), r real, d double precision,
    m money, i interval, note text, day date, doc json, "Upper" integer DEFAULT 0,
    twice integer GENERATED ALWAYS AS (plain * 2) STORED);
CREATE FUNCTION rules() RETURNS TABLE (relation regclass, column_name name, rule text, number smallint) LANGUAGE sql AS
    'SELECT * FROM ha.column_merge_rules ORDER BY 1, 4';
CREATE FUNCTION triggers() RETURNS TABLE (relation regclass, name name) LANGUAGE sql AS
    $$SELECT tgrelid, tgname FROM pg_trigger WHERE tgname LIKE '~ha%' AND tgparentid = 0 ORDER BY 1$$;

-- By function: all types that can be summed, and the four rules.
SELECT ha.column_set_merge('t', c, 'delta') FROM unnest('{small,plain,big,num,m,i,Upper}'::name[]) c;
SELECT ha.column_set_merge('t', 'r', 'delta');
SELECT ha.column_set_merge('t', 'd', 'delta');
SELECT ha.column_set_merge('t', 'day', 'max');
SELECT ha.column_set_merge('t', 'big', 'min');
SELECT * FROM rules();
SELECT * FROM triggers();
SELECT ha.column_set_merge('t', c, 'last_update') FROM unnest('{small,num,m,i,r,d,Upper}'::name[]) c;
SELECT * FROM rules();
SELECT ha.column_set_merge('t', c, 'last_update') FROM unnest('{plain,day,big,big,note}'::name[]) c;
SELECT * FROM rules();
SELECT * FROM triggers();

-- What cannot be.
SELECT ha.column_set_merge(NULL, 'plain', 'delta');
SELECT ha.column_set_merge('t', NULL, 'delta');
SELECT ha.column_set_merge('t', 'plain', NULL);
SELECT ha.column_set_merge('t', '', 'delta');
SELECT ha.column_set_merge('t', 'plain', 'average');
SELECT ha.column_set_merge('t', 'none', 'delta');
SELECT ha.column_set_merge('t', 'upper', 'delta');
SELECT ha.column_set_merge('t', 'id', 'delta');
SELECT ha.column_set_merge('t', 'xmin', 'delta');
SELECT ha.column_set_merge('t', 'twice', 'delta');
SELECT ha.column_set_merge('t', 'note', 'delta');
SELECT ha.column_set_merge('t', 'day', 'delta');
SELECT ha.column_set_merge('t', 'note', 'max');
SELECT ha.column_set_merge('t', 'doc', 'min');
SELECT ha.column_set_merge(0::regclass, 'plain', 'delta');
CREATE DOMAIN positive AS integer CHECK (VALUE > 0);
CREATE TABLE others (id integer PRIMARY KEY, p positive);
SELECT ha.column_set_merge('others', 'p', 'delta');
CREATE TABLE keyless (n integer);
SELECT ha.column_set_merge('keyless', 'n', 'delta');
ALTER TABLE keyless REPLICA IDENTITY FULL;
SELECT ha.column_set_merge('keyless', 'n', 'delta');
CREATE VIEW v AS SELECT 1 AS n;
SELECT ha.column_set_merge('v', 'n', 'delta');
CREATE UNLOGGED TABLE quick (id integer PRIMARY KEY, n integer);
SELECT ha.column_set_merge('quick', 'n', 'delta');
CREATE TABLE root (id integer, n integer, PRIMARY KEY (id)) PARTITION BY RANGE (id);
CREATE TABLE part PARTITION OF root FOR VALUES FROM (0) TO (100);
SELECT ha.column_set_merge('part', 'n', 'delta');
SELECT ha.column_set_merge('root', 'n', 'delta');
SELECT * FROM rules();
SELECT tgrelid::regclass FROM pg_trigger WHERE tgname LIKE '~ha%' ORDER BY 1;
SELECT ha.column_set_merge('root', 'n', 'last_update');
SELECT * FROM triggers();
CREATE TRIGGER "~ha_wrong" AFTER INSERT ON keyless FOR EACH ROW EXECUTE FUNCTION ha.merge_columns();
INSERT INTO keyless VALUES (1);
DROP TABLE keyless;

-- By DDL, with other actions, other options, and conditions.
ALTER TABLE t ALTER COLUMN plain SET (LOG_OLD_VALUE=true);
SELECT * FROM rules();
ALTER TABLE t ALTER plain SET (log_old_value=off), ADD COLUMN added integer DEFAULT 3,
    ALTER COLUMN added SET (n_distinct = 5, LOG_OLD_VALUE), ALTER COLUMN note SET STORAGE EXTERNAL;
SELECT * FROM rules();
CREATE FUNCTION options() RETURNS TABLE (name name, options text[], storage "char") LANGUAGE sql AS
    -- Minor releases note options of their own.
    $$SELECT attname, ARRAY(SELECT o FROM unnest(attoptions) o WHERE o !~ '^pg_'), attstorage
        FROM pg_attribute WHERE attrelid = 't'::regclass AND attname IN ('added', 'note') ORDER BY 1$$;
SELECT * FROM options();
ALTER TABLE ONLY t ALTER added RESET (LOG_OLD_VALUE, n_distinct_inherited);
SELECT * FROM rules();
SELECT * FROM options();
-- max and min are not of this option.
SELECT ha.column_set_merge('t', 'big', 'max');
ALTER TABLE t ALTER big SET (LOG_OLD_VALUE=false);
ALTER TABLE t ALTER big RESET (LOG_OLD_VALUE);
SELECT * FROM rules();
ALTER TABLE t ALTER big SET (LOG_OLD_VALUE=true);
SELECT * FROM rules();
ALTER TABLE t ALTER big RESET (LOG_OLD_VALUE);
ALTER TABLE IF EXISTS none ALTER big SET (LOG_OLD_VALUE=true);
ALTER TABLE none ALTER big SET (LOG_OLD_VALUE=true);
ALTER TABLE t ALTER none SET (LOG_OLD_VALUE=true);
ALTER TABLE t ALTER none RESET (LOG_OLD_VALUE);
ALTER TABLE t ALTER note SET (LOG_OLD_VALUE=true);
ALTER TABLE t ALTER big SET (LOG_OLD_VALUE='perhaps');
ALTER TABLE t ALTER big SET (LOG_OLD_VALUES=true);
ALTER TABLE t ALTER big SET (LOG_OLD_VALUE=true), ALTER none SET STATISTICS 5;
ALTER VIEW v ALTER n SET (LOG_OLD_VALUE=true);
ALTER TABLE v ALTER n SET (LOG_OLD_VALUE=true);
ALTER TABLE part ALTER n SET (LOG_OLD_VALUE=true);
SELECT * FROM rules();
-- It is part of the transaction, and of a statement that is run again.
BEGIN;
ALTER TABLE t ALTER big SET (LOG_OLD_VALUE=true);
SAVEPOINT s;
ALTER TABLE t ALTER small SET (LOG_OLD_VALUE=true);
ROLLBACK TO s;
SELECT * FROM rules();
ROLLBACK;
SELECT * FROM rules();
SELECT * FROM triggers();
CREATE PROCEDURE again() LANGUAGE plpgsql AS $$
BEGIN
    FOR n IN 1 .. 2 LOOP
        ALTER TABLE t ALTER big SET (LOG_OLD_VALUE=true);
        RAISE NOTICE '%', (SELECT count(*) FROM ha.column_merge_rules);
        ALTER TABLE t ALTER big RESET (LOG_OLD_VALUE);
        RAISE NOTICE '%', (SELECT count(*) FROM ha.column_merge_rules);
    END LOOP;
END $$;
CALL again();
-- The owner may, others may not, whatever their other rights.
CREATE ROLE regress_owner;
CREATE ROLE regress_other;
ALTER TABLE others OWNER TO regress_owner;
ALTER TABLE others ADD n integer;
GRANT ALL ON others TO regress_other;
SET ROLE regress_other;
ALTER TABLE others ALTER n SET (LOG_OLD_VALUE=true);
SET ROLE regress_owner;
ALTER TABLE others ALTER n SET (LOG_OLD_VALUE=true);
SELECT ha.column_set_merge('others', 'n', 'max');
INSERT INTO others VALUES (1, 1, 1);
UPDATE others SET n = 2;
RESET ROLE;
SELECT * FROM rules();
SELECT current_user = session_user AS still_myself;

-- Rules follow their columns and go with them.
SELECT ha.column_set_merge('t', 'plain', 'delta'), ha.column_set_merge('t', 'num', 'delta');
ALTER TABLE t RENAME plain TO renamed;
ALTER TABLE t RENAME TO u;
SELECT * FROM rules();
ALTER TABLE u ALTER num TYPE text;
ALTER TABLE u ALTER num TYPE numeric(10, 2);
ALTER TABLE u DROP CONSTRAINT t_pkey;
ALTER TABLE u SET UNLOGGED;
ALTER TABLE u DROP COLUMN num;
SELECT * FROM rules();
DROP TABLE others;
SELECT * FROM rules();
-- A row restored from a dump finds its column by name.
DELETE FROM ha.column_merge_rules;
INSERT INTO ha.column_merge_rules VALUES ('u', 'renamed', 'delta', 99);
SELECT column_name, column_number = (SELECT attnum FROM pg_attribute WHERE attrelid = 'u'::regclass AND attname = 'renamed')
  FROM ha.column_merge_rules;
SELECT c.oid::regclass, condition FROM pg_extension e
 CROSS JOIN unnest(e.extconfig, e.extcondition) AS k (oid, condition) JOIN pg_class c ON c.oid = k.oid
 WHERE e.extname = 'pg_ha' AND c.relname IN ('column_merge_rules', 'resolver_catalog') ORDER BY 1;

-- The greater (lesser) value stays on the node that writes, too; what counts is told before the change.
CREATE TABLE bounds (id integer PRIMARY KEY, high integer, low numeric, late date, plain integer);
SELECT ha.column_set_merge('bounds', 'high', 'max'), ha.column_set_merge('bounds', 'low', 'min'),
       ha.column_set_merge('bounds', 'late', 'max');
INSERT INTO bounds VALUES (1, 10, 10, '2020-01-01', 1), (2, NULL, NULL, NULL, 2);
UPDATE bounds SET high = high - 1, low = low + 1, late = late - 1, plain = plain + 1 RETURNING *;
UPDATE bounds SET high = 20, low = 5, late = '2021-01-01' RETURNING *;
UPDATE bounds SET high = NULL, low = NULL, late = NULL WHERE id = 1 RETURNING *;
UPDATE bounds SET low = 5.00 RETURNING low;
UPDATE bounds SET low = 5 RETURNING low;
INSERT INTO bounds VALUES (1, 3, 3, '2019-01-01', 3) ON CONFLICT (id) DO UPDATE
    SET high = excluded.high, low = excluded.low, late = excluded.late, plain = excluded.plain RETURNING *;

-- Resolvers.
CREATE SCHEMA s;
CREATE FUNCTION s.decide(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text IMMUTABLE LANGUAGE sql AS
    $$SELECT CASE WHEN $2 ->> 'plain' < $5 ->> 'plain' THEN 'apply_remote' ELSE 'keep_local' END$$;
CREATE FUNCTION s.dice(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text LANGUAGE sql AS
    $$SELECT 'apply_remote'$$;
CREATE FUNCTION s.short(text) RETURNS text LANGUAGE sql AS 'SELECT $1';
CREATE FUNCTION s.number(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS integer LANGUAGE sql AS 'SELECT 1';
CREATE PROCEDURE s.does(text) LANGUAGE sql AS 'SELECT 1';
SELECT ha.table_set_conflict('bounds', 'insert_exists', 'first_update_wins');
SELECT ha.table_set_conflict('bounds', 'update_origin_differs', 'first_update_wins');
SELECT ha.table_set_conflict('bounds', 'update_origin_differs', 'last_update_wins');
SELECT ha.table_set_conflict('bounds', 'delete_origin_differs', 'error');
SELECT ha.table_set_conflict('bounds', 'update_exists', 's.decide');
SELECT * FROM ha.conflict_resolvers ORDER BY 2;
SELECT ha.table_set_conflict('bounds', 'update_exists', 's.dice');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 'keep_local');
SELECT ha.table_set_conflict('bounds', 'insert_exists', NULL);
SELECT ha.table_set_conflict(NULL, 'insert_exists', 'skip');
SELECT ha.table_set_conflict('bounds', NULL, 'skip');
SELECT ha.table_set_conflict('bounds', 'insert_conflicts', 'skip');
SELECT ha.table_set_conflict('bounds', 'update_deleted', 'keep_local');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 'newest');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 's.none');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 's..none');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 's.short');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 's.number');
SELECT ha.table_set_conflict('bounds', 'insert_exists', 's.does');
SELECT ha.table_set_conflict('part', 'insert_exists', 'skip');
SELECT ha.table_set_conflict('v', 'insert_exists', 'skip');
ALTER TABLE bounds OWNER TO regress_owner;
SELECT ha.table_set_conflict('bounds', 'insert_exists', 's.decide');
SELECT * FROM ha.conflict_resolvers ORDER BY 2;
DROP FUNCTION s.dice;
SELECT * FROM ha.conflict_resolvers ORDER BY 2;
SELECT * FROM ha.rules_of('{root,none}');
DROP TABLE bounds;
SELECT * FROM ha.conflict_resolvers;
SHOW ha.conflict_resolution;
ALTER SYSTEM SET ha.conflict_resolution = 'mine';
SET ha.conflict_resolution = 'skip';
-- A row that waits follows a column that is renamed; what else is altered leaves it alone, since somebody may be removing it.
CREATE TABLE w (id int PRIMARY KEY, a int);
INSERT INTO ha.waiting_row_entries (relation, key, held_by, columns, "values", committed_at, rivals, since, numbers)
    VALUES ('w'::regclass, '\x01', 'w'::regclass, '{id,a}', '{1,2}', now(), '{}', now(), '{1,2}');
SELECT ctid AS before FROM ha.waiting_row_entries \gset
ALTER TABLE w ALTER a SET STATISTICS 10;
SELECT columns, ctid = :'before' AS left_alone FROM ha.waiting_row_entries;
ALTER TABLE w RENAME a TO b;
SELECT columns, ctid = :'before' AS left_alone FROM ha.waiting_row_entries;
DROP TABLE w;
SELECT count(*) FROM ha.waiting_row_entries;
-- The extension goes, and the triggers with it.
SELECT ha.column_set_merge('u', 'small', 'delta'), ha.column_set_merge('root', 'n', 'delta');
SELECT * FROM triggers();
DROP EXTENSION pg_ha;
SELECT * FROM triggers();
DROP SCHEMA s CASCADE;
DROP ROLE regress_owner, regress_other;
