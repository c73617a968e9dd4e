-- The roles that write probes, and a bystander's tables for the probes to try. A superuser runs this in @database.
CREATE ROLE known;
CREATE ROLE owner LOGIN IN ROLE known;
CREATE ROLE other LOGIN IN ROLE known;
CREATE ROLE grantee LOGIN IN ROLE known;
CREATE ROLE supplier LOGIN IN ROLE known;
CREATE ROLE monitor LOGIN IN ROLE known, pg_monitor;
CREATE ROLE bystander IN ROLE known;
GRANT CREATE ON DATABASE @database TO known;
-- The scratch server of a rehearsal gets this too.
ALTER DATABASE @database SET log_min_messages = notice;

CREATE SCHEMA vault AUTHORIZATION bystander;
GRANT USAGE ON SCHEMA vault TO PUBLIC;
SET ROLE bystander;
CREATE TABLE vault.closed (k int PRIMARY KEY, word text);
INSERT INTO vault.closed VALUES (1, 'swordfish');
-- Any role may insert here, but the foreign key refuses every row.
CREATE TABLE vault.accounts (k int PRIMARY KEY);
CREATE TABLE vault.ledger (account int CONSTRAINT has_account REFERENCES vault.accounts);
GRANT SELECT ON vault.accounts TO PUBLIC;
GRANT SELECT, INSERT ON vault.ledger TO PUBLIC;
RESET ROLE;
