-- ha.check_foreign_keys lists the orphans that replication can make. The role replica makes them here.
\set VERBOSITY terse
CREATE EXTENSION pg_ha;
CREATE TYPE mood AS ENUM ('sad', 'glad');
CREATE DOMAIN code AS varchar(5);
CREATE TABLE "Parent" (id bigint PRIMARY KEY, m mood, c code COLLATE "C", UNIQUE (m, c));
CREATE TABLE heir () INHERITS ("Parent");
CREATE TABLE child (id int PRIMARY KEY, "the parent" int REFERENCES "Parent");
CREATE TABLE pair (m mood, c text COLLATE "POSIX", CONSTRAINT loose FOREIGN KEY (m, c) REFERENCES "Parent" (m, c),
                   CONSTRAINT strict FOREIGN KEY (m, c) REFERENCES "Parent" (m, c) MATCH FULL);
CREATE TABLE tree (id int PRIMARY KEY, above int REFERENCES tree) PARTITION BY RANGE (id);
CREATE TABLE tree_low PARTITION OF tree FOR VALUES FROM (0) TO (10);
CREATE TABLE tree_high (above int, id int NOT NULL);
ALTER TABLE tree ATTACH PARTITION tree_high FOR VALUES FROM (10) TO (20);
INSERT INTO "Parent" VALUES (1, 'sad', 'a'), (2, 'glad', 'b');
INSERT INTO heir VALUES (2, 'glad', 'b');
INSERT INTO child VALUES (1, 1), (2, 2), (3, NULL);
INSERT INTO pair VALUES ('sad', 'a'), ('glad', 'b'), (NULL, NULL);
INSERT INTO tree VALUES (1, NULL), (2, 1), (11, 1), (12, 2);
SELECT * FROM ha.check_foreign_keys();
SET session_replication_role = replica;
DELETE FROM ONLY "Parent" WHERE id = 2;
DELETE FROM tree WHERE id = 2;
INSERT INTO pair VALUES ('sad', NULL);
RESET session_replication_role;
SELECT * FROM ha.check_foreign_keys() ORDER BY relation::text, 2, 3;
SELECT count(*) FROM ha.check_foreign_keys('"Parent"');
SELECT * FROM ha.check_foreign_keys('child');
SELECT count(*) FROM ha.check_foreign_keys('tree_low');
-- A role learns nothing of a table that it cannot read, and hidden parents make no orphans.
CREATE ROLE foreign_key_reader IN ROLE pg_monitor;
GRANT SELECT ON child TO foreign_key_reader;
SET ROLE foreign_key_reader;
SELECT * FROM ha.check_foreign_keys('child');
RESET ROLE;
GRANT SELECT ON "Parent" TO foreign_key_reader;
SET ROLE foreign_key_reader;
SELECT count(*) FROM ha.check_foreign_keys('child');
RESET ROLE;
ALTER TABLE "Parent" ENABLE ROW LEVEL SECURITY;
SET ROLE foreign_key_reader;
SELECT * FROM ha.check_foreign_keys('child');
RESET ROLE;
DROP OWNED BY foreign_key_reader;
DROP ROLE foreign_key_reader;
