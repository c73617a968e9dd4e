-- A database with what a schema dump by an ordinary role, or a copy that checks rows, gets wrong.
CREATE ROLE owner LOGIN;
CREATE ROLE lead;
CREATE ROLE app LOGIN;
CREATE ROLE team;
CREATE ROLE admin SUPERUSER;
COMMENT ON ROLE app IS 'the shop''s';
GRANT team TO lead WITH ADMIN OPTION;
GRANT team TO pg_monitor;
ALTER DATABASE demo OWNER TO owner;
ALTER DATABASE demo CONNECTION LIMIT 90;
COMMENT ON DATABASE demo IS 'a shop';
ALTER DATABASE demo SET app.region = 'eu';
ALTER ROLE app IN DATABASE demo SET search_path = vault, "$user";
GRANT CREATE ON DATABASE demo TO lead WITH GRANT OPTION;
GRANT CONNECT ON DATABASE demo TO ha_link, app;
REVOKE ALL ON DATABASE demo FROM PUBLIC;
GRANT SET, ALTER SYSTEM ON PARAMETER log_statement, app.secret TO lead WITH GRANT OPTION;
GRANT EXECUTE ON FUNCTION pg_ls_logdir(), ha.switchover TO lead;
GRANT SELECT ON ha.status TO app;

CREATE EXTENSION settings VERSION '1';
INSERT INTO settings VALUES ('mine', false);
INSERT INTO settings_log (note) VALUES ('one'), ('two');
INSERT INTO settings_shared VALUES (2);
SELECT ha.repset_add_table('default', 'settings_shared');

CREATE FOREIGN DATA WRAPPER wrapper;
ALTER FOREIGN DATA WRAPPER wrapper OWNER TO admin;
CREATE SERVER remote FOREIGN DATA WRAPPER wrapper;
CREATE USER MAPPING FOR app SERVER remote OPTIONS (user 'app', password 's3cret-Pa55word');
CREATE FUNCTION notice() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
CREATE EVENT TRIGGER notice ON ddl_command_end EXECUTE FUNCTION notice();
ALTER EVENT TRIGGER notice OWNER TO admin;

SET SESSION AUTHORIZATION owner;
CREATE EXTENSION tcn;
ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
CREATE SCHEMA vault;
CREATE TABLE vault.pay (id serial PRIMARY KEY, who name, amount int);
CREATE FUNCTION vault.one() RETURNS int RETURN 1;
CREATE TYPE vault.mood AS ENUM ('calm');
INSERT INTO vault.pay (who, amount) VALUES ('owner', 1), ('app', 2), ('postgres', 4);
ALTER DEFAULT PRIVILEGES IN SCHEMA vault GRANT SELECT ON TABLES TO team;
GRANT ALL ON SCHEMA vault TO lead WITH GRANT OPTION;
GRANT ALL ON vault.pay, vault.pay_id_seq TO lead WITH GRANT OPTION;
GRANT ALL ON FUNCTION vault.one TO lead WITH GRANT OPTION;
GRANT ALL ON TYPE vault.mood TO lead WITH GRANT OPTION;
GRANT CREATE ON SCHEMA public TO app;
-- Its grantor has lost access to the schema.
CREATE SCHEMA closed CREATE TABLE t (id int PRIMARY KEY);
GRANT USAGE ON SCHEMA closed TO lead;
GRANT SELECT ON closed.t TO lead WITH GRANT OPTION;

SET SESSION AUTHORIZATION lead;
GRANT USAGE ON SCHEMA vault TO app;
GRANT SELECT, UPDATE (amount) ON vault.pay TO app;
GRANT USAGE ON vault.pay_id_seq TO app;
GRANT EXECUTE ON FUNCTION vault.one TO app;
GRANT USAGE ON TYPE vault.mood TO app;
GRANT SELECT ON closed.t TO app;
GRANT CREATE ON DATABASE demo TO app;
GRANT SET ON PARAMETER log_statement TO app;
GRANT team TO app;

SET SESSION AUTHORIZATION owner;
REVOKE USAGE ON SCHEMA closed FROM lead;
ALTER TABLE vault.pay ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON vault.pay USING (who = session_user);
CREATE TABLE forced (id int PRIMARY KEY);
INSERT INTO forced VALUES (1), (2);
ALTER TABLE forced ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY nobody ON forced USING (false);
CREATE UNLOGGED TABLE forced_unlogged AS SELECT 1 AS n;
ALTER TABLE forced_unlogged ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;

-- A restore loads rows before it creates triggers.
CREATE TABLE counted (id int PRIMARY KEY, writes int);
CREATE FUNCTION count_write() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.writes := NEW.writes + 1; RETURN NEW; END';
CREATE TRIGGER always BEFORE INSERT ON counted FOR EACH ROW EXECUTE FUNCTION count_write();
CREATE TRIGGER replica BEFORE INSERT ON counted FOR EACH ROW EXECUTE FUNCTION count_write();
ALTER TABLE counted ENABLE ALWAYS TRIGGER always, ENABLE REPLICA TRIGGER replica;
INSERT INTO counted VALUES (1, 0);

-- Old rows that violate constraints.
CREATE DOMAIN positive AS int;
CREATE TYPE pair AS (a positive, b int);
CREATE TABLE old (id int PRIMARY KEY, n int, d positive, list positive[], p pair) PARTITION BY RANGE (id);
CREATE TABLE old_1 PARTITION OF old DEFAULT;
INSERT INTO old VALUES (1, -1, -1, '{-1}', '(-1,1)');
ALTER TABLE old ADD CONSTRAINT above CHECK (n > 0) NOT VALID;
ALTER TABLE old_1 ADD FOREIGN KEY (n) REFERENCES closed.t NOT VALID;
CREATE TABLE bookings (id int PRIMARY KEY, at timestamptz CHECK (at >= now()));
INSERT INTO bookings VALUES (1, now());
CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY, d positive, twice int GENERATED ALWAYS AS (2 * id) STORED);
INSERT INTO cache (d) VALUES (-1), (2);
ALTER DOMAIN positive ADD CONSTRAINT above CHECK (VALUE > 0) NOT VALID;
CREATE MATERIALIZED VIEW cached AS SELECT sum(twice) FROM cache;

SET SESSION AUTHORIZATION app;
CREATE MATERIALIZED VIEW public.mine AS SELECT amount FROM vault.pay;
RESET SESSION AUTHORIZATION;
