-- A probe in every kind of stored expression, in schema @schema. The planner folds a call with constant arguments, and the
-- parser checks the domain within a literal, so both run wherever a definition is read again.
CREATE SCHEMA @schema;
GRANT USAGE ON SCHEMA @schema TO PUBLIC;
CREATE FUNCTION @schema.f1(int) RETURNS int IMMUTABLE LANGUAGE sql AS $$ SELECT $1 * probe.run('inlined') $$;
CREATE FUNCTION @schema.f2(int) RETURNS int IMMUTABLE SECURITY DEFINER LANGUAGE sql AS $$ SELECT $1 * probe.run('definer') $$;
CREATE DOMAIN @schema.checked AS int DEFAULT probe.run('domain default') CHECK (VALUE * probe.run('domain check') >= 0);
CREATE TYPE @schema.pair AS (a @schema.checked, b int);

-- No function of the owner runs here, and the check fails for a superuser.
CREATE DOMAIN @schema.built_in AS int CHECK (NOT has_table_privilege('pg_catalog.pg_authid', 'SELECT'));
CREATE TABLE @schema.literals (k int PRIMARY KEY, n int, s text, list @schema.built_in[] DEFAULT '{1}');

-- Later statements of a restore would find the shadows.
CREATE FUNCTION @schema.set_path() RETURNS int IMMUTABLE LANGUAGE sql
    AS $$ SELECT 0 * length(set_config('search_path', 'shadow, pg_catalog, public, pg_temp', false)) $$;
CREATE FUNCTION @schema.set_path_for_good() RETURNS int IMMUTABLE LANGUAGE sql SET work_mem = '5MB'
    AS $$ SELECT @schema.set_path() $$;
CREATE TABLE @schema.paths (k int PRIMARY KEY, n int, s text,
    one int GENERATED ALWAYS AS (@schema.set_path()) STORED, lower text DEFAULT pg_catalog.lower('A'),
    two int GENERATED ALWAYS AS (@schema.set_path_for_good()) STORED, upper text DEFAULT pg_catalog.lower('B'));
SET search_path = pg_catalog, pg_temp;

CREATE TABLE @schema.items (
    k int PRIMARY KEY CHECK (k > probe.run('check') - 9),
    n int DEFAULT probe.run('default'),
    s text,
    id bigserial,
    folded int GENERATED ALWAYS AS (probe.run('generated') + @schema.f1(1) + @schema.f2(1)) STORED,
    domain @schema.checked,
    list @schema.checked[] DEFAULT '{1}',
    pair @schema.pair DEFAULT '(1,2)',
    EXCLUDE (k WITH =) WHERE (k > probe.run('exclusion')));
CREATE UNIQUE INDEX ON @schema.items ((k + probe.run('index'))) WHERE k > probe.run('predicate') - 9;
CREATE STATISTICS @schema.of_items ON (k + probe.run('statistics')), n FROM @schema.items;
CREATE TABLE @schema.heirs () INHERITS (@schema.items);
ALTER TABLE @schema.items ADD CHECK (n < 99 + probe.run('check not valid')) NOT VALID;
CREATE TABLE @schema.rehearsed (k int, n int, s text, folded int GENERATED ALWAYS AS (probe.run('rehearsal')) STORED);
CREATE TABLE @schema.keyless (k int, n int, s text, pair @schema.pair);
CREATE INDEX ON @schema.keyless ((k + probe.run('index without key')));
-- The server builds even an empty index with parallel workers here, and accepts a volatile function if it can inline that.
CREATE TABLE @schema.built (k int PRIMARY KEY, n int, s text) WITH (parallel_workers = 2);
CREATE FUNCTION @schema.in_parallel() RETURNS int IMMUTABLE PARALLEL SAFE LANGUAGE plpgsql
    AS $$ BEGIN RETURN probe.run('parallel build'); END $$;
CREATE INDEX ON @schema.built ((k + @schema.in_parallel()));
CREATE FUNCTION @schema.plus(a int) RETURNS int LANGUAGE sql AS 'SELECT a + 1';
CREATE INDEX ON @schema.built (@schema.plus(k));
CREATE UNLOGGED TABLE @schema.unlogged (k int PRIMARY KEY, n @schema.checked, s text);
CREATE INDEX ON @schema.unlogged ((k + probe.run('unlogged index')));
CREATE TABLE @schema.lines (k int PRIMARY KEY, n int REFERENCES @schema.items ON DELETE CASCADE, s text);
CREATE INDEX ON @schema.lines ((n + probe.run('referring index')));

CREATE TABLE @schema.parts (k int, n int, s text) PARTITION BY RANGE ((k + probe.run('partition key') + @schema.f1(0)));
CREATE TABLE @schema.parts_low PARTITION OF @schema.parts FOR VALUES FROM (0) TO (100);
CREATE TABLE @schema.parts_rest PARTITION OF @schema.parts DEFAULT PARTITION BY HASH ((k + probe.run('inner key')));
CREATE TABLE @schema.parts_inner PARTITION OF @schema.parts_rest FOR VALUES WITH (MODULUS 1, REMAINDER 0);
CREATE INDEX ON @schema.parts ((k + probe.run('partitioned index')));
CREATE TABLE @schema.bounds (k @schema.checked PRIMARY KEY, n int, s text) PARTITION BY LIST (k);
CREATE TABLE @schema.bounds_one PARTITION OF @schema.bounds FOR VALUES IN (1, 2);
CREATE TABLE @schema.bounds_rest PARTITION OF @schema.bounds DEFAULT;

CREATE FUNCTION @schema.distance(int, int) RETURNS float8 IMMUTABLE LANGUAGE sql
    AS $$ SELECT ($1 - $2) * probe.run('range')::float8 $$;
CREATE TYPE @schema.span AS RANGE (subtype = int, subtype_diff = @schema.distance);
CREATE TABLE @schema.spans (k int PRIMARY KEY, n int, s text, span @schema.span DEFAULT '[1,2)');
CREATE INDEX ON @schema.spans USING gist (span);

-- The server prefers an owner's casts to a type's own text, also in to_jsonb().
CREATE TYPE @schema.mood AS ENUM ('calm', 'cross');
CREATE FUNCTION @schema.as_json(@schema.mood) RETURNS json IMMUTABLE RETURN to_json(format('%s%s', $1, probe.run('json cast')));
CREATE FUNCTION @schema.as_text(@schema.mood) RETURNS text IMMUTABLE RETURN format('%s%s', $1, probe.run('text cast'));
CREATE CAST (@schema.mood AS json) WITH FUNCTION @schema.as_json;
CREATE CAST (@schema.mood AS text) WITH FUNCTION @schema.as_text;
CREATE TABLE @schema.moods (k int, n int UNIQUE, s text, mood @schema.mood DEFAULT 'calm', pair @schema.pair DEFAULT '(1,2)',
                            list @schema.checked[] DEFAULT '{1}', PRIMARY KEY (k, mood, pair));
CREATE INDEX ON @schema.moods ((k + probe.run('index in a conflict')));

CREATE FUNCTION @schema.fired() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM probe.run(TG_ARGV[0]); RETURN coalesce(NEW, OLD); END $$;
CREATE TRIGGER fired BEFORE INSERT OR UPDATE OR DELETE ON @schema.items FOR EACH ROW
    WHEN (probe.run('trigger condition') = cardinality('{1}'::@schema.checked[])) EXECUTE FUNCTION @schema.fired('trigger');
CREATE TRIGGER emptied AFTER TRUNCATE ON @schema.keyless EXECUTE FUNCTION @schema.fired('truncate trigger');
CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON @schema.lines INITIALLY DEFERRED FOR EACH ROW
    EXECUTE FUNCTION @schema.fired('deferred trigger');
CREATE RULE noted AS ON DELETE TO @schema.spans DO ALSO SELECT probe.run('rule'), '{1}'::@schema.checked[];
ALTER TABLE @schema.items ENABLE ALWAYS TRIGGER fired;
ALTER TABLE @schema.keyless ENABLE ALWAYS TRIGGER emptied;
ALTER TABLE @schema.lines ENABLE ALWAYS TRIGGER deferred;
ALTER TABLE @schema.spans ENABLE ALWAYS RULE noted;
ALTER TABLE @schema.spans ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY open ON @schema.spans USING (probe.run('policy') = cardinality('{1}'::@schema.checked[]));

CREATE VIEW @schema.seen AS SELECT k, probe.run('view') AS n, '{1}'::@schema.checked[] AS list FROM @schema.items;
CREATE MATERIALIZED VIEW @schema.kept AS
    SELECT k, domain, pair, probe.run('materialized view') AS n, '{1}'::@schema.checked[] AS list FROM @schema.items;
CREATE UNIQUE INDEX ON @schema.kept (k);
CREATE INDEX ON @schema.kept ((k + probe.run('index of a view')));
CREATE FUNCTION @schema.atomic(list @schema.checked[] DEFAULT '{1}') RETURNS @schema.pair
    BEGIN ATOMIC SELECT '(1,2)'::@schema.pair; END;
CREATE FUNCTION @schema.step(state @schema.pair, int) RETURNS @schema.pair RETURN state;
CREATE AGGREGATE @schema.total(int) (SFUNC = @schema.step, STYPE = @schema.pair, INITCOND = '(1,2)');
