-- The settings about regions on one server: wrong input changes nothing.
CREATE EXTENSION pg_ha;
SELECT ha.node_create('e1', :'dsn') > 0 AS created;
SELECT ha.config_set('failover_scope', 'site');
SELECT ha.config_set('sync_region', 'other');
SELECT ha.node_set('e1', 'region', 'east');
SELECT ha.config_set('failover_scope', 'region');
SELECT ha.config_set('sync_region', 'other');
SELECT ha.standby_create('w1', 'host=localhost');
SELECT ha.standby_create('w1', 'host=localhost', region => 'west') > 0 AS created;
SELECT ha.node_set('w1', 'region', '');
SELECT node_name, region, votes FROM ha.status ORDER BY 1;
SELECT ha.switchover();
SELECT ha.config_set('failover_scope', 'group');
SELECT ha.config_set('sync_region', 'other');
SELECT option, value FROM ha.config WHERE option IN ('failover_scope', 'sync_region');
SELECT ha.node_drop('w1');
SELECT ha.node_drop('e1');
