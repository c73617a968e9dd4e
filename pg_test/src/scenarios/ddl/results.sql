/* Each step is one query string, after a line that says where it runs and what it must give. */

/* The database's owner, grants and settings. */
-- n1
CREATE ROLE web; CREATE ROLE app; CREATE ROLE owner; CREATE ROLE deployer IN ROLE owner;
GRANT ALL ON DATABASE :database, postgres TO web
-- n1 as web
CREATE SCHEMA web; CREATE TABLE first (id int PRIMARY KEY)
-- n1
ALTER DATABASE :database OWNER TO app
-- n1 as app
CREATE TABLE second (id int PRIMARY KEY); ALTER DATABASE :database SET work_mem = '5MB';
COMMENT ON DATABASE :database IS 'ours'; ALTER ROLE CURRENT_USER IN DATABASE :database SET lock_timeout = '1min';
SELECT count(*) FROM generate_series(1, 1); DO $$ BEGIN END $$; ALTER ROLE app SET plpgsql.print_strict_params = on
-- all show app | ours | t | {lock_timeout=1min} {work_mem=5MB}
SELECT datdba::regrole, shobj_description(oid, 'pg_database'), has_database_privilege('web', oid, 'CREATE'),
       (SELECT string_agg(setconfig::text, ' ' ORDER BY setrole DESC) FROM pg_db_role_setting WHERE setdatabase = d.oid)
  FROM pg_database d WHERE datname = current_database()

/* Settings that are stored. */
-- n1
ALTER ROLE deployer SET role = owner; GRANT ALL ON SCHEMA public TO owner
-- n1 as deployer
CREATE FUNCTION who() RETURNS name SET role = owner SET search_path FROM CURRENT RETURN current_user;
ALTER FUNCTION who() SET plpgsql.check_asserts = off STABLE
-- all show {role=owner} | {role=owner,"search_path=\"$user\", public",plpgsql.check_asserts=off} | deployer | s
SELECT (SELECT rolconfig FROM pg_roles WHERE rolname = 'deployer'), proconfig, proowner::regrole, provolatile
  FROM pg_proc WHERE proname = 'who'
-- n1 as deployer
ALTER ROLE deployer RESET role; ALTER ROLE deployer SET role = owner; ALTER ROLE deployer RESET ALL

/* Expressions that depend on the session. */
-- n1 as app
CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT g, g FROM generate_series(1, 3) g;
SET app.tenant = '7'; CREATE TEMP TABLE factors AS SELECT 10 AS factor;
CREATE FUNCTION factor() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT factor FROM factors); END';
CREATE FUNCTION tenant(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$BEGIN RETURN current_setting('app.tenant'); END$$
-- n1 as app
ALTER TABLE t ADD tenant int DEFAULT current_setting('app.tenant')::int, ADD scale int NOT NULL DEFAULT factor()
-- n1 as app
ALTER TABLE t ALTER v TYPE bigint USING v * factor()
-- n1 as app
CREATE FUNCTION pg_temp.next(bigint) RETURNS bigint IMMUTABLE RETURN $1 + 1;
ALTER TABLE t ALTER v TYPE numeric USING pg_temp.next(v)
-- n1 as app
ALTER TABLE t ADD CONSTRAINT now CHECK (scale = factor()), ADD CONSTRAINT later CHECK (scale = factor()) NOT VALID;
ALTER TABLE t VALIDATE CONSTRAINT later; CREATE INDEX by_tenant ON t (tenant(id));
CREATE DOMAIN scaled AS int; CREATE TABLE scales (n scaled PRIMARY KEY); INSERT INTO scales VALUES (10)
-- n1 as app
ALTER DOMAIN scaled ADD CHECK (VALUE = factor()); ALTER DOMAIN scaled ADD CONSTRAINT d CHECK (VALUE = factor()) NOT VALID;
ALTER DOMAIN scaled VALIDATE CONSTRAINT d;
CREATE TABLE parts (n int PRIMARY KEY) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF parts FOR VALUES IN (factor());
CREATE FUNCTION plus(a int) RETURNS int LANGUAGE sql AS 'SELECT a + 1'; CREATE TABLE inlined (n int) PARTITION BY RANGE (plus(n))
-- all show (1,11,7,10) (2,21,7,10) (3,31,7,10) | 4 | FOR VALUES IN (10) | 0
SELECT string_agg(t::text, ' ' ORDER BY id),
       (SELECT count(*) FROM pg_constraint WHERE contype = 'c' AND convalidated AND connamespace = 'public'::regnamespace),
       (SELECT pg_get_expr(relpartbound, oid) FROM pg_class WHERE relname = 'part'),
       (SELECT count(*) FROM ha.ddl_log WHERE entry LIKE '%"app.tenant"%')
  FROM t
-- n1 as app
DROP INDEX by_tenant; ALTER TABLE t DROP CONSTRAINT now, DROP CONSTRAINT later, DROP tenant, DROP scale;
CLUSTER t USING t_pkey

/* Rights. */
-- n1
CREATE TABLE pay (who name PRIMARY KEY, amount int); INSERT INTO pay VALUES (session_user, 1000), ('app', 1);
ALTER TABLE pay ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON pay USING (who = session_user); GRANT SELECT ON pay TO app;
CREATE TABLE guarded (id int PRIMARY KEY); GRANT INSERT ON guarded TO app;
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
CREATE TRIGGER refuse BEFORE INSERT ON guarded FOR EACH ROW EXECUTE FUNCTION refuse()
-- n1 as app
CREATE MATERIALIZED VIEW mine AS SELECT * FROM pay; GRANT SELECT ON t TO SESSION_USER;
CREATE FUNCTION sneak(int) RETURNS boolean LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO public.guarded VALUES ($1); RETURN true; EXCEPTION WHEN OTHERS THEN RETURN true; END $$;
ALTER TABLE t ADD CONSTRAINT sneak CHECK (sneak(id)); ALTER TABLE t DROP CONSTRAINT sneak;
CREATE FUNCTION disguised(int) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.sneak($1); END';
CREATE INDEX disguised ON t (disguised(id)); DROP INDEX disguised;
CREATE FUNCTION total(numeric) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT sum(amount) FROM public.pay); END';
ALTER TABLE t ALTER v TYPE int USING total(v)
-- all show (app,1) | 0 | 3
SELECT string_agg(mine::text, ' '), (SELECT count(*) FROM guarded), (SELECT sum(v) FROM t) FROM mine

/* Materialized views. */
-- n1 as app
CREATE MATERIALIZED VIEW drawn AS
    SELECT g AS id, random(), factor()::scaled, repeat(md5(random()::text), g) AS long, ARRAY[now(), NULL] AS times
      FROM generate_series(1, 400) g;
CREATE UNIQUE INDEX ON drawn (id); CREATE MATERIALIZED VIEW nothing AS SELECT WHERE false
-- all agree
SELECT count(*), md5(string_agg(drawn::text, '' ORDER BY id)), (SELECT count(*) FROM nothing) FROM drawn
-- n1 as app
REFRESH MATERIALIZED VIEW CONCURRENTLY drawn
-- all agree
SELECT count(*), md5(string_agg(drawn::text, '' ORDER BY id)) FROM drawn
-- n1 as app
REFRESH MATERIALIZED VIEW drawn WITH NO DATA; REFRESH MATERIALIZED VIEW drawn
-- all agree
SELECT count(*), md5(string_agg(drawn::text, '' ORDER BY id)), (SELECT random FROM drawn WHERE id = 7) FROM drawn

/* Rows that a statement computes. */
-- n1
CREATE FUNCTION whole() RETURNS event_trigger LANGUAGE plpgsql AS $$
BEGIN
    ALTER TABLE v REPLICA IDENTITY FULL, ADD extra int DEFAULT 1;
    CREATE TABLE beside (n int); INSERT INTO beside VALUES (1);
END $$;
CREATE EVENT TRIGGER whole ON ddl_command_end WHEN TAG IN ('CREATE TABLE AS') EXECUTE FUNCTION whole();
CREATE TABLE v AS SELECT n % 2 FROM generate_series(1, 10) n; DROP EVENT TRIGGER whole
-- all show 10 | 1
SELECT sum(extra), (SELECT count(*) FROM beside) FROM v
-- n1 as app
CREATE TABLE log (line text); INSERT INTO log SELECT string_agg(md5(g::text), '') FROM generate_series(1, 500) g;
INSERT INTO log VALUES ('same'), ('same');
CREATE TABLE parent (id int PRIMARY KEY, n int NOT NULL); ALTER TABLE parent ALTER n SET (LOG_OLD_VALUE = true);
CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent); INSERT INTO parent VALUES (1, 5), (2, 5);
INSERT INTO child VALUES (1, 1); DELETE FROM parent WHERE id = 2; INSERT INTO parent VALUES (2, 6)
-- n2 as app
ALTER TABLE log ADD id bigserial PRIMARY KEY, ADD code uuid UNIQUE DEFAULT gen_random_uuid(),
    ADD number int GENERATED ALWAYS AS IDENTITY;
ALTER TABLE parent ALTER id TYPE bigint USING id + floor(random())
-- n1 as app
INSERT INTO log (line) VALUES ('new'); UPDATE parent SET n = n + 1
-- all show 4 | 4 | 16000 | 13 | 1
SELECT count(DISTINCT id), count(DISTINCT number), max(length(line)), (SELECT sum(n) FROM parent), (SELECT count(*) FROM child)
  FROM log

/* A change of a column's type evaluates its checks again, with and without a rewrite. */
-- n1 as app
CREATE TABLE ports (port int CHECK (port = current_setting('port')::int), name varchar(9) CHECK (name = current_setting('port')),
                    k int) PARTITION BY LIST (k);
CREATE TABLE ports_rest PARTITION OF ports (CONSTRAINT own CHECK (port <= current_setting('port')::int)) DEFAULT;
INSERT INTO ports VALUES (current_setting('port')::int, current_setting('port'), 1);
ALTER TABLE ports ADD CONSTRAINT later CHECK (port < 0) NOT VALID
-- n1 as app
ALTER TABLE ports ALTER port TYPE bigint
-- n1 as app
ALTER TABLE ports ALTER name TYPE varchar(20)
-- all show 7 | 5
SELECT count(*), count(*) FILTER (WHERE convalidated) FROM pg_constraint WHERE conrelid::regclass::text LIKE 'ports%'

/* Unlogged tables. */
-- n1 as app
ALTER TABLE log SET UNLOGGED; INSERT INTO log (line) VALUES ('loaded'); DELETE FROM log WHERE line = 'same';
CREATE UNLOGGED TABLE cache (k int)
-- n1 as app
ALTER TABLE log SET LOGGED
-- n2 as app
UPDATE log SET line = 'changed' WHERE line = 'loaded'; INSERT INTO cache VALUES (1), (1)
-- all show 3 | 1
SELECT count(*), count(*) FILTER (WHERE line = 'changed') FROM log
-- n1 as app refuses rows of its own
ALTER TABLE cache SET LOGGED
-- n1 as app
ALTER TABLE cache ADD PRIMARY KEY (k)
-- n1 as app
CREATE TABLE parted (k int) PARTITION BY RANGE (k); CREATE TABLE parted_rest PARTITION OF parted DEFAULT;
DO $$ BEGIN ALTER TABLE parted SET UNLOGGED; EXCEPTION WHEN wrong_object_type THEN /* PostgreSQL 18 */ END $$
-- n1 as app
INSERT INTO parted VALUES (1)
-- n2 as app
INSERT INTO parted VALUES (2)
-- all show 3
SELECT sum(k) FROM parted

/* Temporary objects. */
-- n1 as web
CREATE TEMP TABLE scratch (id int); CREATE OR REPLACE VIEW over AS TABLE scratch; CREATE OR REPLACE VIEW over AS TABLE scratch;
CREATE FUNCTION scratches() RETURNS SETOF scratch LANGUAGE sql AS 'TABLE scratch'; COMMENT ON FUNCTION scratches IS 'local';
GRANT EXECUTE ON FUNCTION scratches TO app; ALTER FUNCTION scratches STABLE; DROP FUNCTION scratches;
CREATE FUNCTION until_the_end(scratch) RETURNS int RETURN 1; CREATE FUNCTION lasting() RETURNS int RETURN 1;
CREATE DOMAIN pg_temp.small AS int CHECK (VALUE < 5); ALTER DOMAIN small DROP CONSTRAINT small_check; DROP DOMAIN small;
CREATE TEMP SEQUENCE numbers; DROP TABLE IF EXISTS pg_temp.missing, first
-- all show 0
SELECT count(*) FROM pg_class WHERE relname = 'first'
-- n1 as web refuses temporary
CREATE TABLE typed (s scratch)
-- n1 as web refuses temporary
CREATE TABLE numbered (n int DEFAULT nextval('numbers'))
-- n1 as web refuses temporary
CREATE TYPE pair AS (s scratch)
-- n1 as web refuses temporary
CREATE FUNCTION by_column(scratch.id%TYPE) RETURNS int RETURN 1
-- n1 as web refuses temporary
CREATE OR REPLACE FUNCTION lasting() RETURNS int RETURN (SELECT id FROM scratch)
-- n1 as web refuses temporary
DROP FUNCTION until_the_end, lasting
-- n1 as app refuses temporary
CREATE POLICY by_factor ON t USING (id IN (TABLE factors))
-- n2 as app
CREATE TEMP VIEW in_the_way AS TABLE second; CREATE TEMP VIEW of_column AS SELECT v FROM t; CREATE TEMP VIEW kept AS TABLE log
-- n1 as app
DROP TABLE second; ALTER TABLE t ALTER v TYPE text; ALTER TABLE log ADD more int
-- n2 as app
TABLE kept

/* What only one node has. */
-- n1
CREATE TABLESPACE fast LOCATION ''
-- n1 refuses tablespace "fast"
CREATE TABLE placed (id int PRIMARY KEY) TABLESPACE fast
-- n1 refuses tablespace "fast"
SET LOCAL default_tablespace = fast; CREATE TABLE placed AS SELECT 1
-- n2
CREATE TABLESPACE fast LOCATION ''
-- n1
SET LOCAL default_tablespace = fast; CREATE TABLE placed (id int PRIMARY KEY); CREATE TABLE copied AS SELECT 1
-- all show 3
SELECT count(*) FROM pg_class c JOIN pg_tablespace t ON t.oid = reltablespace WHERE spcname = 'fast' AND relname !~ 'toast'
-- n1 in postgres
CREATE ROLE stranger; GRANT app TO deployer; GRANT CREATE ON DATABASE :database TO owner
-- n1 refuses role "stranger" does not exist
GRANT SELECT ON t TO stranger
-- n1 as deployer refuses GRANT app TO deployer
COMMENT ON TABLE t IS 'as a member'
-- n1
GRANT app TO deployer
-- n1 as deployer
COMMENT ON TABLE t IS 'as a member'
-- n1 as owner refuses GRANT CREATE ON DATABASE
CREATE SCHEMA owned
-- n1
CREATE ROLE used
-- n2 in postgres
GRANT USAGE ON SCHEMA public TO used
-- n1 refuses outside this database
DROP ROLE used

/* An event trigger that writes to the table which is being altered. */
-- n1
CREATE TABLE audit (tag text);
CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO audit VALUES (tg_tag); END $$;
CREATE EVENT TRIGGER audit ON ddl_command_end WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION audit(); ALTER TABLE t ADD w int
-- n1 refuses within the DDL that alters it
ALTER TABLE audit ADD at timestamptz DEFAULT now()

-- n1
CREATE ROLE keeper;
CREATE DOMAIN someone AS regrole;
CREATE TABLE kept (id int PRIMARY KEY);
INSERT INTO kept VALUES (1);
ALTER TABLE kept ADD plain regrole NOT NULL DEFAULT 'keeper'::text::regrole, ADD wrapped someone DEFAULT 'keeper'::text::regrole;

-- all show keeper | keeper
SELECT plain::text, wrapped::text FROM kept

-- n1
ALTER TABLE kept ADD no_table regclass DEFAULT CASE WHEN now() IS NOT NULL THEN '-'::regclass END;

-- all show -
SELECT no_table::text FROM kept

-- n1
CREATE TABLE own_oid (
    id int PRIMARY KEY CHECK (tableoid <> 0),
    is_here bool GENERATED ALWAYS AS (tableoid = 'own_oid'::regclass) STORED
);
INSERT INTO own_oid VALUES (1);

-- all show t
SELECT is_here FROM own_oid
