-- Each paragraph is a transaction of an ordinary role.

CREATE TABLE tenants (id int PRIMARY KEY, tenant text);
ALTER TABLE tenants ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY own ON tenants USING (tenant = current_setting('app.tenant'));
SET app.tenant = 'a';
INSERT INTO tenants VALUES (1, 'a'), (2, 'a');
UPDATE tenants SET id = 3 WHERE id = 1;
DELETE FROM tenants WHERE id = 2

CREATE TABLE ledger (id int PRIMARY KEY);
INSERT INTO ledger VALUES (1);
REVOKE ALL ON ledger FROM app

CREATE DOMAIN amount AS int;
CREATE TYPE item AS (amount amount, gone int, note text, missing amount);
ALTER TYPE item DROP ATTRIBUTE gone;
CREATE TABLE legacy (one amount, many amount[], nested item[], v int);
INSERT INTO legacy VALUES (-1, '[0:1]={-2,NULL}', '{"(-3,a b,)"}', 1)

ALTER DOMAIN amount ADD CHECK (VALUE > 0) NOT VALID

UPDATE legacy SET v = 2

CREATE DOMAIN in_session AS text CHECK (VALUE = current_setting('app.tenant'));
CREATE FUNCTION is_known(id int) RETURNS boolean LANGUAGE plpgsql AS
    'BEGIN RETURN $1 IN (TABLE pg_temp.known); END';
CREATE TABLE checked (id int PRIMARY KEY CHECK (is_known(id)), v int CHECK (v > 0), tenant in_session,
                      at timestamptz CHECK (at = now()), who name CHECK (who = current_user || ' of ' || session_user))

CREATE TEMP TABLE known AS SELECT 1 AS id;
SET app.tenant = 'a';
INSERT INTO checked VALUES (1, 1, 'a', now(), current_user || ' of ' || session_user);
UPDATE checked SET v = 3

CREATE TABLE first_owner (id int PRIMARY KEY, v int UNIQUE DEFERRABLE INITIALLY DEFERRED);
SET ROLE other;
CREATE TABLE second_owner (id int PRIMARY KEY, v int UNIQUE DEFERRABLE INITIALLY DEFERRED);
GRANT ALL ON second_owner TO app

INSERT INTO first_owner VALUES (1, 1), (2, 2);
INSERT INTO second_owner VALUES (1, 1), (2, 2);
UPDATE first_owner SET v = 3 - v;
UPDATE second_owner SET v = 3 - v
