-- Plain tables and functions under the names of those of Citus that pg_ha uses. They hold no shards and contact no server.
SET allow_system_table_mods = on;
SET search_path = pg_catalog;

CREATE TABLE pg_dist_node (
    nodeid int PRIMARY KEY,
    groupid int NOT NULL,
    nodename text NOT NULL,
    nodeport int NOT NULL,
    noderole text NOT NULL DEFAULT 'primary',
    UNIQUE (nodename, nodeport)
);
CREATE TABLE pg_dist_local_group AS SELECT 0 AS groupid;
CREATE TABLE pg_dist_authinfo (nodeid int, rolename name, authinfo text);
CREATE TABLE pg_dist_poolinfo (nodeid int, poolinfo text);
CREATE TABLE pg_dist_partition (logicalrelid regclass, colocationid int, repmodel "char");
CREATE TABLE pg_dist_shard (logicalrelid regclass, shardid bigint);
CREATE TABLE pg_dist_placement (shardid bigint, groupid int);
CREATE TABLE pg_dist_transaction (groupid int, gid text);
CREATE TABLE pg_dist_cleanup (node_group_id int);
CREATE TABLE pg_dist_background_job (job_id bigint, state text, job_type name, started_at timestamptz, finished_at timestamptz);
CREATE TABLE pg_dist_background_task (job_id bigint, status text, command text, retry_count int, message text);

CREATE FUNCTION citus_version() RETURNS text LANGUAGE sql
    RETURN 'Citus ' || coalesce(current_setting('stand_in.version', true), '13.2.2') || ' on a stand-in';

CREATE FUNCTION relation_is_a_known_shard(regclass) RETURNS boolean LANGUAGE sql RETURN false;

CREATE FUNCTION citus_set_coordinator_host(host text, port int) RETURNS void LANGUAGE sql
    AS 'INSERT INTO pg_dist_node VALUES (1, 0, host, port)';

CREATE FUNCTION citus_add_node(host text, port int) RETURNS int LANGUAGE sql
    AS 'INSERT INTO pg_dist_node SELECT max(nodeid) + 1, max(groupid) + 1, host, port FROM pg_dist_node RETURNING nodeid';

-- Each call leaves the addresses that it would have contacted.
CREATE TABLE public.recoveries (ports int[]);
CREATE FUNCTION recover_prepared_transactions() RETURNS int LANGUAGE sql
    AS 'INSERT INTO public.recoveries SELECT array_agg(nodeport ORDER BY nodeid) FROM pg_dist_node RETURNING 0';
