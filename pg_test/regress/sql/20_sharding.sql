-- The sharding functions on a server without Citus, and their privileges. Sharding itself is in the scenarios.
CREATE EXTENSION pg_ha;
SELECT ha.shard_cluster_create();
\set VERBOSITY sqlstate
SELECT ha.node_create('n1', :'dsn');
SELECT ha.shard_cluster_create();
SELECT ha.shard_group_add('host=db2');
SELECT ha.shard_group_attach('a1', 'host=db2');
SELECT ha.shard_group_remove('a1');
SELECT ha.shard_rebalance();
SELECT ha.wait_for_rebalance();
SELECT ha.shard_set_password('shop', 'secret');
SELECT ha.restore_point_create();
SELECT ha.shard_request('{"request": "describe", "coordinator": {"host": "db1", "port": 5432}}');
SELECT ha.shard_group_add(NULL);
SELECT ha.shard_group_remove('a1', NULL);
SELECT ha.shard_request('{"request": "unknown"}');
SELECT ha.shard_restored() IS NULL AS is_original;
SET ROLE pg_monitor;
SELECT (SELECT count(*) FROM ha.status_shard_groups) AS groups, (SELECT count(*) FROM ha.status_rebalance) AS jobs,
       (SELECT count(*) FROM ha.restore_points) AS points;
SELECT ha.shard_rebalance();
SELECT ha.shard_request('{"request": "poll"}');
RESET ROLE;
-- A member of ha_replication that could not take a base backup gets no more than the topology.
CREATE ROLE regress_shard_reader IN ROLE ha_replication;
SET SESSION AUTHORIZATION regress_shard_reader;
SELECT ha.shard_request('{"request": "confirm"}');
RESET SESSION AUTHORIZATION;
DROP ROLE regress_shard_reader;
SELECT ha.node_drop('n1');
