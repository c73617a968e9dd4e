-- Two databases on a managed service. Its administrator is no superuser.
CREATE ROLE admin LOGIN CREATEROLE CREATEDB REPLICATION PASSWORD 'a long secret';
SET ROLE admin;
CREATE ROLE shop LOGIN PASSWORD 'tea' ROLE admin;
CREATE ROLE wiki LOGIN PASSWORD 'ink' ROLE admin;
CREATE ROLE readers;
CREATE ROLE report LOGIN PASSWORD 'news' IN ROLE readers CONNECTION LIMIT 7 VALID UNTIL '2100-01-01';
COMMENT ON ROLE report IS 'It''s for the night';
ALTER ROLE report SET work_mem = '9MB';
CREATE DATABASE shop OWNER shop;
CREATE DATABASE wiki OWNER wiki;
REVOKE CONNECT ON DATABASE shop FROM PUBLIC;
GRANT CONNECT ON DATABASE shop TO readers;
ALTER ROLE report IN DATABASE shop SET default_transaction_read_only = on;
ALTER DATABASE shop SET TimeZone = 'Asia/Tokyo';
ALTER DATABASE wiki SET search_path = "$user", public, "Old pages";
COMMENT ON DATABASE wiki IS 'pages';
ALTER ROLE admin SET idle_in_transaction_session_timeout = '10ms';
RESET ROLE;
SELECT format('GRANT %I TO report', rolname) FROM pg_roles WHERE rolname IN ('pg_read_all_data', 'pg_monitor') \gexec
CREATE DATABASE providers_own;

\connect shop
SET SESSION AUTHORIZATION shop;
CREATE EXTENSION citext;
CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item citext, price numeric DEFAULT 1,
                     doubled numeric GENERATED ALWAYS AS (2 * price) STORED, at timestamptz DEFAULT now());
INSERT INTO orders (item) SELECT 'coffee' FROM generate_series(1, 1000);
CREATE TABLE events (id bigint PRIMARY KEY REFERENCES orders) PARTITION BY RANGE (id);
CREATE TABLE first_events PARTITION OF events FOR VALUES FROM (0) TO (900);
INSERT INTO events SELECT generate_series(1, 100);
GRANT SELECT ON orders TO readers WITH GRANT OPTION;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO readers;
SET SESSION AUTHORIZATION readers;
GRANT SELECT ON orders TO wiki;
SET SESSION AUTHORIZATION shop;

-- Old rows violate this check.
CREATE TABLE states (id int PRIMARY KEY, name varchar(9));
INSERT INTO states VALUES (1, 'lost');
ALTER TABLE states ADD CONSTRAINT known CHECK (name IN ('new', 'paid')) NOT VALID;
COMMENT ON CONSTRAINT known ON states IS 'since May';

-- This trigger would fire a second time.
CREATE TABLE audit (id serial PRIMARY KEY, state int);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.audit (state) VALUES (new.id); RETURN NULL; END';
CREATE TRIGGER audit AFTER INSERT ON states FOR EACH ROW EXECUTE FUNCTION audit();
ALTER TABLE states ENABLE ALWAYS TRIGGER audit;

-- The owner's code fails if it ever runs as a superuser, or as the source's administrator.
CREATE FUNCTION is_raised() RETURNS boolean LANGUAGE sql
    AS 'SELECT bool_or(rolsuper OR rolname = ''admin'') FROM pg_roles WHERE rolname IN (current_user, session_user)';
CREATE FUNCTION probe(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
    AS $$ BEGIN IF public.is_raised() THEN RAISE 'the owner''s code runs with raised rights'; END IF; RETURN n; END $$;
-- These rely on the search path.
CREATE FUNCTION same(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN probe(n); END';
CREATE FUNCTION one() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN probe(1); END';
-- From PostgreSQL 17 on, no materialized view can be filled with such a function.
DO $$ BEGIN IF current_setting('server_version_num')::int >= 170000 THEN ALTER FUNCTION one SET search_path = public; END IF; END $$;
REVOKE ALL ON FUNCTION probe, is_raised, same FROM PUBLIC;
CREATE TABLE probed (id int PRIMARY KEY CHECK (same(id) = id));
CREATE UNLOGGED TABLE sessions (id int PRIMARY KEY CHECK (same(id) = id));
CREATE INDEX ON probed ((same(id) + probe(1)));
CREATE INDEX ON sessions ((id + probe(1)));
INSERT INTO probed VALUES (1);
INSERT INTO sessions VALUES (1);

-- These have no key, and are updated.
CREATE TABLE totals AS SELECT count(*) AS orders FROM orders;
CREATE TABLE documents AS SELECT '{"a":  1}'::json AS body;

-- The first by name reads the second.
CREATE MATERIALIZED VIEW summary AS SELECT count(*), one(), min(at)::text AS first FROM orders;
CREATE MATERIALIZED VIEW digest AS TABLE summary;
CREATE MATERIALIZED VIEW unfilled AS TABLE summary WITH NO DATA;

-- pg_sequences shows no value for this one.
CREATE SCHEMA "Billing";
CREATE SEQUENCE "Billing"."next ""invoice""";
SELECT setval('"Billing"."next ""invoice"""', 5000, false);

\connect wiki
CREATE FUNCTION note_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
CREATE EVENT TRIGGER providers_trigger ON ddl_command_end EXECUTE FUNCTION note_ddl();
SET SESSION AUTHORIZATION wiki;
CREATE TABLE pages (id serial PRIMARY KEY, author name, picture oid);
ALTER TABLE pages ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON pages TO readers USING (author = current_user);
INSERT INTO pages (author, picture)
VALUES ('a', lo_create(70000)), ('b', lo_from_bytea(70001, convert_to(repeat('picture', 400000), 'UTF8')));
SELECT lo_from_bytea(70002, 'small');
GRANT SELECT ON LARGE OBJECT 70001 TO readers;
COMMENT ON LARGE OBJECT 70001 IS 'a picture';
