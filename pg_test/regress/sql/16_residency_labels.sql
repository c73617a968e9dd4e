-- The security labels in which dumps carry residency rules.
\set SHOW_CONTEXT never
CREATE VIEW labels AS
    SELECT objname, label FROM pg_seclabels WHERE provider = 'pg_ha' ORDER BY 1;

-- Before the extension, as in a restore. It adopts them, and checks them only then.
CREATE SCHEMA own;
CREATE TABLE own.notes (id int);
CREATE TABLE orphan (id int);
CREATE TABLE outdated (id int);
SECURITY LABEL FOR pg_ha ON SCHEMA own IS 'local';
SECURITY LABEL FOR pg_ha ON TABLE own.notes IS 'inherited local';
SECURITY LABEL FOR pg_ha ON TABLE orphan IS 'inherited local';
SECURITY LABEL FOR pg_ha ON TABLE outdated IS 'shared where gone > 0';
CREATE EXTENSION pg_ha;
TABLE labels;
SELECT * FROM ha.residency_rules ORDER BY relation::text;
TABLE ha.local_schemas;
DROP EXTENSION pg_ha;
TABLE labels;
DROP TABLE orphan, outdated;

-- The update makes labels of the rules of 0.4.0.
CREATE EXTENSION pg_ha VERSION '0.4.0';
CREATE TABLE parted (id int PRIMARY KEY, name text, email text) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF parted FOR VALUES FROM (0) TO (10);
CREATE TABLE plain (id int PRIMARY KEY);
INSERT INTO ha.local_schemas VALUES ('own');
INSERT INTO ha.residency_rules VALUES ('parted', false, NULL, '{id,name}'), ('low', false, '(id > 5)', NULL);
-- The library needs the update first.
SELECT ha.table_set_residency('plain', 'local');
SELECT ha.cluster_create('n1', :'dsn');
TABLE labels;
ALTER EXTENSION pg_ha UPDATE;
TABLE labels;

-- Labels follow DDL.
SET client_min_messages = warning;
CREATE TABLE high PARTITION OF parted FOR VALUES FROM (10) TO (20);
CREATE TABLE own.later AS SELECT 1 AS id;
ALTER TABLE plain SET SCHEMA own;
ALTER TABLE parted DROP name;
ALTER TABLE parted RENAME email TO mail;
CREATE TABLE top (id int NOT NULL, mail text);
ALTER TABLE parted ATTACH PARTITION top FOR VALUES FROM (20) TO (30);
TABLE labels;
SELECT ha.schema_set_residency('own', 'shared');
ALTER TABLE parted DETACH PARTITION top;
TABLE labels;

-- The statement sets a rule, and NULL removes it.
SECURITY LABEL FOR pg_ha ON TABLE own.plain IS 'shared where id>0';
SECURITY LABEL FOR pg_ha ON TABLE low IS NULL;
SECURITY LABEL FOR pg_ha ON TABLE top IS NULL;
TABLE labels;
SELECT * FROM ha.residency_rules ORDER BY relation::text;

-- Wrong use.
SECURITY LABEL FOR pg_ha ON TABLE top IS 'secret';
SECURITY LABEL FOR pg_ha ON SCHEMA own IS 'shared where true';
SECURITY LABEL FOR pg_ha ON COLUMN top.id IS 'local';
\set VERBOSITY terse
SECURITY LABEL FOR pg_ha ON TABLE missing IS 'local';
SECURITY LABEL FOR pg_ha ON TABLE ha.local_schemas IS 'local';
SECURITY LABEL FOR pg_ha ON TABLE top IS 'shared columns ["mail"]';
SECURITY LABEL FOR pg_ha ON TABLE top IS 'shared where true); DROP TABLE top; --';
SET ROLE pg_monitor;
SECURITY LABEL FOR pg_ha ON TABLE top IS 'local';
RESET ROLE;
BEGIN READ ONLY;
SECURITY LABEL FOR pg_ha ON TABLE top IS 'local';
ROLLBACK;

-- The server knows no provider of pg_ha's, so a statement without FOR goes to the user's only one.
SECURITY LABEL ON TABLE top IS 'local';

-- A transaction with DDL can still be rolled back as a whole.
BEGIN;
SECURITY LABEL FOR pg_ha ON SCHEMA own IS 'local';
SELECT count(*) FROM labels;
ROLLBACK;
SELECT count(*) FROM labels;
