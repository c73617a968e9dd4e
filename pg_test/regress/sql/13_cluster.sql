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
SELECT ha.node_drop('n1');
SELECT ha.schema_mode();
