-- A cluster of one node in schema mode automatic.
CREATE EXTENSION pg_ha;
CREATE TABLE keyed (id int PRIMARY KEY);
CREATE TABLE keyless (v int);
CREATE UNLOGGED TABLE scratch (id int PRIMARY KEY);
CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES FROM (0) TO (10);
CREATE VIEW members AS
    SELECT relation::text, set_name FROM ha.replication_set_tables JOIN ha.replication_sets USING (set_id) ORDER BY 1;
SELECT ha.cluster_create(NULL, :'dsn');
SELECT ha.schema_mode();
SELECT ha.cluster_create('n1', :'dsn') > 0 AS created;
SELECT ha.schema_mode();
TABLE members;
INSERT INTO keyless VALUES (1);
UPDATE keyless SET v = 2;
-- Tables join the default set, with or without a key.
CREATE TABLE later (v int);
ALTER TABLE keyless REPLICA IDENTITY FULL;
ALTER TABLE keyed DROP id;
ALTER TABLE parted DETACH PARTITION parted_1;
TABLE members;
ALTER TABLE later ADD PRIMARY KEY (v);
ALTER TABLE parted ATTACH PARTITION parted_1 FOR VALUES FROM (0) TO (10);
SET ha.replicate_ddl = off;
CREATE TABLE local (id int PRIMARY KEY);
SELECT ha.replicate_ddl('COMMENT ON TABLE keyed IS ''sent''');
RESET ha.replicate_ddl;
TABLE members;
DROP TABLE IF EXISTS missing;
SELECT ha.replicate_ddl(NULL);
SELECT ha.replicate_ddl('DROP TABLE later', '{missing}');
SELECT ha.replicate_ddl('DROP TABLE later; COMMIT');
SELECT ha.set_schema_mode('auto');
-- Clients move only to another group.
TABLE ha.status_move;
SELECT ha.move_clients(NULL);
SELECT ha.move_clients('n1', NULL);
SELECT ha.move_clients('n9');
SELECT ha.move_clients('n1');
SELECT ha.node_accept_writes();
SELECT ha.router_guest('7');
SELECT ha.router_try_logins('{}');
-- A join suspends DDL.
SET ha.ddl_lock_timeout = '100ms';
SELECT ha.ddl_suspend('n2'), ha.ddl_suspend('n2') AS again;
DROP TABLE later;
SELECT ha.ddl_resume('n3'), ha.ddl_resume('n2');
SELECT ha.set_schema_mode('manual');
DROP TABLE later;
SELECT ddl_id, origin_node, command_tag, command, state FROM ha.ddl_history;
SELECT ha.node_drop('n1');
SELECT ha.schema_mode();
