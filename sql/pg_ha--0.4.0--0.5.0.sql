-- pg_ha 0.4.0 to 0.5.0.
--
-- A new installation runs the earlier scripts and then this one, so that it has the same definitions as an upgraded one.
-- The 0.5.0 library also runs on the earlier catalogs, until this script has run.
--
-- A new function is executable by PUBLIC unless it is revoked here: put its REVOKE and GRANT beside it.

\echo Use "ALTER EXTENSION pg_ha UPDATE" to load this file. \quit

-- Default privileges ------------------------------------------------------------------------------------------

-- Keep this section before all grants and new objects.

-- This script creates its objects under PostgreSQL's own defaults. Its last section restores the role's.
DO $suspend$
DECLARE
    entry record;
    restore text := '';
BEGIN
    FOR entry IN
        SELECT CASE WHEN d.defaclnamespace <> 0 THEN 'IN SCHEMA ha' END AS scope, k.objects, a.*,
               CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
          FROM pg_default_acl d
          JOIN (VALUES ('r', 'r', 'TABLES'), ('S', 's', 'SEQUENCES'), ('f', 'f', 'ROUTINES'), ('T', 'T', 'TYPES'))
               k (type, acl_type, objects) ON k.type::"char" = d.defaclobjtype,
               LATERAL (SELECT CASE d.defaclnamespace WHEN 0 THEN acldefault(k.acl_type::"char", d.defaclrole) END) b (builtin),
               LATERAL ((SELECT true, * FROM aclexplode(d.defaclacl) EXCEPT SELECT true, * FROM aclexplode(b.builtin))
                        UNION ALL
                        (SELECT false, * FROM aclexplode(b.builtin) EXCEPT SELECT false, * FROM aclexplode(d.defaclacl)))
               a (is_added)
         WHERE pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, 'ha'::regnamespace)
           AND a.grantee <> d.defaclrole
    LOOP
        DECLARE
            add text := format('ALTER DEFAULT PRIVILEGES %s GRANT %s ON %s TO %s %s;', entry.scope, entry.privilege_type,
                               entry.objects, entry.role, CASE WHEN entry.is_grantable THEN 'WITH GRANT OPTION' END);
            remove text := format('ALTER DEFAULT PRIVILEGES %s REVOKE %s ON %s FROM %s;', entry.scope,
                                  entry.privilege_type, entry.objects, entry.role);
        BEGIN
            EXECUTE CASE WHEN entry.is_added THEN remove ELSE add END;
            restore := restore || CASE WHEN entry.is_added THEN add ELSE remove END;
        END;
    END LOOP;
    PERFORM set_config('pg_ha_script.default_privileges', restore, true);
END
$suspend$;

-- Schema restore ----------------------------------------------------------------------------------------------

CREATE FUNCTION ha.restore_statement(statement text, owner text) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'restore_statement_wrapper';
COMMENT ON FUNCTION ha.restore_statement(text, text) IS
    'internal: runs a statement of a schema dump as a join does, for the rehearsal of an upgrade';
REVOKE ALL ON FUNCTION ha.restore_statement(text, text) FROM PUBLIC;

-- Foreign keys ------------------------------------------------------------------------------------------------

-- Planning a query runs functions of the table's owner. They can run as the owner only if the caller cannot choose the text.
CREATE FUNCTION ha.orphan_keys(constraint_oid oid, leaf regclass) RETURNS SETOF text
    LANGUAGE c STABLE SET search_path = pg_catalog, pg_temp SET row_security = off
    AS 'MODULE_PATHNAME', 'orphan_keys_wrapper';
COMMENT ON FUNCTION ha.orphan_keys(oid, regclass) IS
    'internal: the keys of the rows of one table or partition that violate a foreign key';
-- Its caller also needs ha.orphans_query(), and the tables.
GRANT EXECUTE ON FUNCTION ha.orphan_keys(oid, regclass) TO PUBLIC;

CREATE OR REPLACE FUNCTION ha.check_foreign_keys(relation regclass DEFAULT NULL)
    RETURNS TABLE (relation regclass, constraint_name name, key jsonb)
    LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
    AS $$
    WITH wanted AS MATERIALIZED (
        SELECT k.conrelid, k.conname, k.oid, f.leaf
          FROM ha.foreign_keys() f JOIN pg_constraint k ON k.oid = f.constraint_oid
         WHERE $1 IS NULL OR $1 IN (k.conrelid, k.confrelid, f.leaf)
         ORDER BY k.conrelid::regclass::text, k.conname)
    SELECT w.conrelid::regclass, w.conname, o.key::jsonb FROM wanted w, ha.orphan_keys(w.oid, w.leaf) o (key)
    $$;

-- Columns of type oid -----------------------------------------------------------------------------------------

-- vacuumlo reads every column of type oid, and stops at one that it may not read. These hold the numbers of tables, indexes,
-- functions and origins, which any role can read in the catalogs.
DO $grant$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT SELECT (%I) ON %s TO PUBLIC', a.attname, c.oid::regclass)
          FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
          JOIN pg_depend d ON (d.classid, d.objid, d.deptype) = (c.tableoid, c.oid, 'e')
         WHERE c.relnamespace = 'ha'::regnamespace AND c.relkind = 'r' AND a.attnum > 0 AND a.atttypid = 'oid'::regtype
    LOOP
        EXECUTE statement;
    END LOOP;
END
$grant$;

-- Errors and statements that may quote rows -------------------------------------------------------------------

-- Whoever may read a view must be able to call its functions.
CREATE FUNCTION ha.visible_error(message text, sqlstate text, is_marked boolean) RETURNS text
    LANGUAGE c STABLE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'visible_error_wrapper';
COMMENT ON FUNCTION ha.visible_error(text, text, boolean) IS
    'internal: an error as the caller may see it. sqlstate is NULL if the message has it. is_marked: the message would say so if a function had raised it';

CREATE FUNCTION ha.visible_statement(command text) RETURNS text
    LANGUAGE c STABLE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'visible_statement_wrapper';
COMMENT ON FUNCTION ha.visible_statement(text) IS 'internal: a statement as the caller may see it';
GRANT EXECUTE ON FUNCTION ha.visible_error(text, text, boolean), ha.visible_statement(text) TO PUBLIC;

CREATE TABLE ha.copy_errors (
    table_id integer PRIMARY KEY REFERENCES ha.subscription_tables (table_id) ON DELETE CASCADE,
    error    text NOT NULL
);
COMMENT ON TABLE ha.copy_errors IS 'internal: the whole text of each last_error in ha.subscription_tables';
COMMENT ON COLUMN ha.subscription_tables.last_error IS 'without values of rows; ha.copied_tables has the whole text';
INSERT INTO ha.copy_errors SELECT table_id, last_error FROM ha.subscription_tables WHERE last_error IS NOT NULL;
UPDATE ha.subscription_tables SET last_error = concat('(text withheld)', substring(last_error FROM ' [[]SQLSTATE [0-9A-Z]{5}]'))
 WHERE last_error IS NOT NULL;

CREATE OR REPLACE VIEW ha.copied_tables AS
    SELECT t.subscription_id, t.table_id, t.nspname, t.relname, r.oid::regclass AS relation,
           CASE WHEN t.state = 'ready' THEN 'replicating'
                WHEN t.state = 'catchup' OR c.phase = 'catchup' THEN 'catchup'
                WHEN t.failed AND coalesce(c.copy_rows, 0) = 0 THEN 'failed'
                WHEN c.phase IN ('copying', 'indexing') THEN 'copying'
                ELSE 'initializing' END AS status,
           CASE WHEN t.state = 'init' THEN coalesce(c.copy_rows, 0) ELSE t.copy_rows END AS copy_rows,
           CASE WHEN t.state = 'init' THEN coalesce(c.copy_bytes, 0) ELSE t.copy_bytes END AS copy_bytes,
           CASE WHEN t.state <> 'init' OR c.phase = 'catchup' THEN 100
                WHEN c.phase = 'indexing' THEN 99.9
                WHEN t.expected_rows > 0 THEN least(99.9, round(100.0 * coalesce(c.copy_rows, 0) / t.expected_rows, 1))
                WHEN t.expected_bytes > 0 THEN least(99.9, round(100.0 * coalesce(c.copy_bytes, 0) / t.expected_bytes, 1))
                ELSE 0 END AS copy_percent,
           -- What a table weighs in the progress of its subscription: an empty one is work too.
           greatest(t.expected_bytes, 8192) AS weight, t.asked_at, t.copied_at, t.sync_lsn, t.attempts,
           t.state = 'init' AND t.failed AS failed,
           ha.visible_error(coalesce(e.error, t.last_error), NULL, true) AS last_error, c.phase, c.started_at
      FROM ha.subscription_tables t
      LEFT JOIN ha.copy_states() c USING (subscription_id, table_id)
      LEFT JOIN ha.copy_errors e ON e.table_id = t.table_id AND t.last_error IS NOT NULL
      LEFT JOIN pg_catalog.pg_namespace n ON n.nspname = t.nspname
      LEFT JOIN pg_catalog.pg_class r ON r.relnamespace = n.oid AND r.relname = t.relname
     WHERE t.subscription_id IS NOT NULL;

CREATE OR REPLACE VIEW ha.exceptions AS
    SELECT c.exception_id, t.at, t.subscription_name,
           quote_ident(c.nspname) || '.' || quote_ident(c.relname) AS relation, c.operation, t.remote_xid, t.remote_lsn,
           t.remote_origin, CASE WHEN r.readable THEN c."row" END AS "row",
           CASE WHEN r.readable THEN c.old_key END AS old_key, c.sqlstate,
           CASE WHEN r.readable THEN c.message ELSE ha.visible_error(c.message, c.sqlstate, false) END AS message,
           t.attempts, t.state,
           CASE WHEN r.readable THEN c.detail END AS detail, t.transaction_id, t.remote_commit_ts, c.waits_for,
           t.tried_at, t.finished_at, c.omitted,
           CASE WHEN t.spooled THEN format('exception-%s-%s', t.subscription_id, t.transaction_id) END AS spool_file
      FROM ha.exception_transactions t
      JOIN ha.exception_changes c USING (transaction_id)
      LEFT JOIN pg_catalog.pg_namespace n ON n.nspname = c.nspname
      LEFT JOIN pg_catalog.pg_class k ON k.relnamespace = n.oid AND k.relname = c.relname
     CROSS JOIN LATERAL (
         SELECT CASE WHEN pg_catalog.has_table_privilege(k.oid, 'SELECT')
                     THEN NOT pg_catalog.row_security_active(k.oid)
                     -- There is no such table here (yet, or any more).
                     ELSE pg_catalog.has_table_privilege(k.oid, 'SELECT') IS NULL
                          AND EXISTS (SELECT FROM pg_catalog.pg_roles o
                                       WHERE o.rolname = current_user AND (o.rolsuper OR o.rolbypassrls)
                                         AND pg_catalog.pg_has_role('pg_read_all_data', 'USAGE')) END AS readable) r;
COMMENT ON COLUMN ha.exceptions.message IS
    'the error, as sqlstate: of the last attempt. Withheld from those who may not read the table, if it may quote a value';

CREATE OR REPLACE VIEW ha.status_join AS
    SELECT n.node_name,
           CASE WHEN j.step = 'release' AND j.message IS NOT NULL THEN 'ready'
                WHEN j.failed AND j.state IN ('waiting', 'joining') THEN 'failed' ELSE j.state END AS state,
           j.step, s.copy_tables_done AS tables_done, s.copy_tables_total AS tables_total, s.copy_bytes AS bytes,
           CASE WHEN j.state = 'ready' THEN 100 WHEN j.state IN ('waiting', 'joining')
                THEN coalesce(s.copy_percent, 0) END AS percent,
           s.copy_eta AS eta,
           ha.visible_error(j.message || coalesce(' DETAIL: ' || j.detail, '') || coalesce(' HINT: ' || j.hint, ''),
                            j.sqlstate, true) AS last_error,
           j.started_at
      FROM ha.join_state j
      JOIN ha.node_catalog n USING (node_id)
      LEFT JOIN (ha.subscription_catalog c
                 JOIN ha.node_catalog p ON p.node_id = c.provider_node_id
                 JOIN ha.status_subscriptions s USING (subscription_name)) ON p.group_name = j.groups[1]
     UNION ALL
    SELECT node_name, CASE WHEN has_turn THEN 'joining' ELSE 'waiting' END, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
           started_at
      FROM ha.joins;

CREATE OR REPLACE VIEW ha.ddl_jobs AS
    SELECT j.ddl_id, i.indrelid::pg_catalog.regclass AS relation, i.indexrelid::pg_catalog.regclass AS index_name,
           j.action, j.state, ha.visible_error(j.error, j.sqlstate, false) AS error
      FROM ha.ddl_job_catalog j JOIN pg_catalog.pg_index i ON i.indexrelid = j.index_oid
     WHERE NOT i.indisvalid AND j.ddl_id IS NOT NULL
     UNION ALL
    SELECT j.ddl_id, j.index_oid::pg_catalog.regclass, NULL, j.action, j.state, NULL
      FROM ha.ddl_job_catalog j WHERE j.action = 'refresh'
     ORDER BY ddl_id;
COMMENT ON VIEW ha.ddl_jobs IS
    'the indexes that this node has yet to build or drop for replicated DDL, and the local materialized views that it has yet to refresh';
COMMENT ON COLUMN ha.ddl_jobs.action IS 'build, drop or refresh';

CREATE OR REPLACE VIEW ha.ddl_history AS
    SELECT ddl_id, at, origin_node, role_name, command_tag, ha.visible_statement(command) AS command,
           CASE WHEN ddl_id IN (SELECT ddl_id FROM ha.ddl_jobs WHERE action = 'build' AND state <> 'built') THEN 'building'
                ELSE state END AS state
      FROM ha.ddl_log ORDER BY ddl_id;
COMMENT ON COLUMN ha.ddl_history.command IS
    'the statement. A role that may not read all tables sees ? in place of each string and number';

-- Progress of a member ----------------------------------------------------------------------------------------

CREATE FUNCTION ha.member_progress(node_name text, OUT progress text, OUT bytes_done bigint, OUT bytes_total bigint,
                                   OUT last_error text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED ROWS 1 SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'member_progress_wrapper';
COMMENT ON FUNCTION ha.member_progress(text) IS
    'internal: returns the columns progress, bytes_done, bytes_total and last_error of ha.status';
REVOKE ALL ON FUNCTION ha.member_progress(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.member_progress(text) TO pg_monitor;

CREATE FUNCTION ha.member_place(node_name text, OUT upstream text, OUT votes boolean)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED ROWS 1 SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'member_place_wrapper';
COMMENT ON FUNCTION ha.member_place(text) IS 'internal: returns the columns upstream and votes of ha.status';
REVOKE ALL ON FUNCTION ha.member_place(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.member_place(text) TO pg_monitor;

CREATE OR REPLACE VIEW ha.status AS
    SELECT node_name, group_name, region, role, state, is_local, epoch, timeline, lsn, lag_bytes,
           replay_lag, sync_state, lease_remaining, last_seen,
           CASE WHEN version_num IS NOT NULL THEN version_num / 10000 || '.' || version_num % 10000 END AS pg_version,
           extension_version, clock_skew, ha.is_restart_pending(node_name) AS pending_restart,
           progress, bytes_done, bytes_total, last_error, upstream, votes
      FROM ha.node_states() LEFT JOIN LATERAL ha.member_progress(node_name) ON true
                            LEFT JOIN LATERAL ha.member_place(node_name) ON true;
COMMENT ON COLUMN ha.status.progress IS
    'what a member that is rewinding or cloning does now, and for how long and why that has not advanced';
COMMENT ON COLUMN ha.status.bytes_done IS 'how much that member has copied';
COMMENT ON COLUMN ha.status.bytes_total IS 'how much it has to copy in all, as estimated';
COMMENT ON COLUMN ha.status.last_error IS
    'why a member of the local group is unreachable, failing or stalled, or why its last attempt to rejoin failed';
COMMENT ON COLUMN ha.status.upstream IS
    'the member that a standby of the local group streams from: the primary, or its region''s relay; NULL without a stream';
COMMENT ON COLUMN ha.status.votes IS 'whether a member of the local group votes; NULL for other nodes';

-- Regions -----------------------------------------------------------------------------------------------------

CREATE FUNCTION ha.region_states(OUT region text, OUT votes boolean, OUT relay text, OUT bytes_behind bigint,
                                 OUT time_behind interval, OUT reason text, OUT is_remote boolean)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED ROWS 2 SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'region_states_wrapper';
COMMENT ON FUNCTION ha.region_states() IS 'internal: returns the rows of ha.status_regions';
REVOKE ALL ON FUNCTION ha.region_states() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.region_states() TO pg_monitor;

CREATE VIEW ha.status_regions AS
    SELECT region, votes, relay, bytes_behind, time_behind, reason IS NULL AS ready, reason FROM ha.region_states();
COMMENT ON VIEW ha.status_regions IS
    'the regions of the local group: whether each could take over, and what would be lost if only it were left. Any '
    'member answers from what it has last heard, also while it is cut off';
GRANT SELECT ON ha.status_regions TO pg_monitor;
COMMENT ON COLUMN ha.status_regions.region IS 'the region label of its members';
COMMENT ON COLUMN ha.status_regions.votes IS 'whether any of its members votes';
COMMENT ON COLUMN ha.status_regions.relay IS
    'the member that streams from the primary for the whole region; NULL in the primary''s region, and unless '
    'failover_scope is region';
COMMENT ON COLUMN ha.status_regions.bytes_behind IS
    'the bytes of WAL that the primary has announced and none of its members has. While this server does not hear the '
    'primary, the loss can be greater. NULL if unknown';
COMMENT ON COLUMN ha.status_regions.time_behind IS
    'the time since the primary was last known to have nothing that the region lacks: commits of this period would be '
    'lost. NULL if unknown';
COMMENT ON COLUMN ha.status_regions.ready IS
    'true if it has the primary, or if a switchover could move the primary there now and WAL would still be archived';
COMMENT ON COLUMN ha.status_regions.reason IS 'why it is not ready; NULL if it is';

-- Column descriptions -----------------------------------------------------------------------------------------

-- Status and the router

COMMENT ON COLUMN ha.status.node_name IS 'the name of the node';
COMMENT ON COLUMN ha.status.group_name IS 'the group that the node belongs to: a primary with its standbys and witnesses';
COMMENT ON COLUMN ha.status.region IS 'the node''s region label; NULL if it has none';
COMMENT ON COLUMN ha.status.role IS 'primary, standby or witness (votes, but holds no data)';
COMMENT ON COLUMN ha.status.state IS
    'running, streaming (a standby that follows the primary), catching up, delayed, detached (a standby without a '
    'stream), starting, stopping, promoting, rewinding, cloning, fenced (a primary that rejects commits), failing (up, '
    'but cannot serve), stalled (answers, but does not advance), unreachable, isolated (this server cannot reach a '
    'majority) or unknown';
COMMENT ON COLUMN ha.status.is_local IS 'true in the row of the server that runs the query';
COMMENT ON COLUMN ha.status.epoch IS
    'the local group''s epoch, a number that grows with each change of primary; NULL for a node of another group';
COMMENT ON COLUMN ha.status.timeline IS 'the timeline of the node''s WAL; NULL if unknown, as for a node of another group';
COMMENT ON COLUMN ha.status.lsn IS
    'the last known end of the node''s WAL, which on a standby includes WAL that is not replayed yet; NULL if unknown';
COMMENT ON COLUMN ha.status.lag_bytes IS
    'for a member of the local group, the bytes of its primary''s WAL that it has not replayed. For another group''s '
    'primary, the bytes of its WAL that this node has not applied. NULL if unknown';
COMMENT ON COLUMN ha.status.replay_lag IS
    'on a standby of the local group, the age of its last replayed commit while it has WAL to replay, and otherwise 0; '
    'NULL for other nodes';
COMMENT ON COLUMN ha.status.sync_state IS
    'for a standby of the local group, whether commits wait for it: sync, quorum or async, as in pg_stat_replication; '
    'NULL for other nodes';
COMMENT ON COLUMN ha.status.lease_remaining IS
    'how much longer this server may commit unless a majority of its group renews its lease; NULL in the rows of other '
    'nodes, and if it has or needs no lease';
COMMENT ON COLUMN ha.status.last_seen IS 'when this server last heard from the node; NULL if it has not';
COMMENT ON COLUMN ha.status.pg_version IS 'the node''s PostgreSQL version, such as 17.2; NULL if unknown';
COMMENT ON COLUMN ha.status.extension_version IS 'the version of the pg_ha library that the node runs; NULL if unknown';
COMMENT ON COLUMN ha.status.bytes_done IS
    'the bytes that a rewinding or cloning member has copied; NULL for other nodes, and while the total is unknown';
COMMENT ON COLUMN ha.status.bytes_total IS
    'the estimated bytes that a rewinding or cloning member has to copy in all; NULL if bytes_done is';

COMMENT ON COLUMN ha.events.at IS 'when the event was recorded';
COMMENT ON COLUMN ha.events.node_name IS 'the name of this server''s node at that time; NULL if it had none';
COMMENT ON COLUMN ha.events.kind IS 'a fixed name for the type of event, for filtering';
COMMENT ON COLUMN ha.events.severity IS 'info, warning or error';
COMMENT ON COLUMN ha.events.message IS
    'what happened. The text of an error that may quote a row is withheld from roles that may not read all tables';
COMMENT ON COLUMN ha.events.details IS 'further facts about the event, which depend on kind';

COMMENT ON COLUMN ha.status_router.database IS 'the database that the pool''s clients connect to';
COMMENT ON COLUMN ha.status_router.role_name IS 'the role that they log in as';
COMMENT ON COLUMN ha.status_router.node_name IS 'the member that the pool''s backends run on';
COMMENT ON COLUMN ha.status_router.pool_mode IS
    'session (a client keeps its backend until it disconnects) or transaction (until its transaction ends)';
COMMENT ON COLUMN ha.status_router.clients_active IS
    'the connected clients that are not waiting for a backend, including idle ones';
COMMENT ON COLUMN ha.status_router.clients_waiting IS 'the clients that are waiting for a backend';
COMMENT ON COLUMN ha.status_router.backends_active IS 'the backends that are assigned to a client';
COMMENT ON COLUMN ha.status_router.backends_idle IS 'the backends that are open and free for the next client';
COMMENT ON COLUMN ha.status_router.transactions IS 'the transactions that the pool''s clients have ended';
COMMENT ON COLUMN ha.status_router.queries IS 'the queries that the pool''s clients have run';
COMMENT ON COLUMN ha.status_router.bytes_received IS 'the bytes received from the pool''s clients';
COMMENT ON COLUMN ha.status_router.bytes_sent IS 'the bytes sent to the pool''s clients';

COMMENT ON COLUMN ha.status_router_clients.client_addr IS 'the client''s IP address';
COMMENT ON COLUMN ha.status_router_clients.client_port IS 'the client''s TCP port';
COMMENT ON COLUMN ha.status_router_clients.database IS 'the database that the client has asked for';
COMMENT ON COLUMN ha.status_router_clients.role_name IS 'the role that the client logs in as';
COMMENT ON COLUMN ha.status_router_clients.application_name IS
    'the client''s current application_name; empty if it has none';
COMMENT ON COLUMN ha.status_router_clients.ssl IS 'true if the client''s connection to the router uses TLS';
COMMENT ON COLUMN ha.status_router_clients.state IS 'login, idle, waiting (for a backend), active or idle in transaction';
COMMENT ON COLUMN ha.status_router_clients.node_name IS
    'the member that the client''s backend runs on; NULL while it has no backend';
COMMENT ON COLUMN ha.status_router_clients.connected_at IS 'when the client connected to the router';

-- Failover groups

COMMENT ON COLUMN ha.config.option IS 'the name of the setting, as ha.config_set() takes it';
COMMENT ON COLUMN ha.config.value IS 'the current value, with its unit if it has one';
COMMENT ON COLUMN ha.config.default_value IS 'the value that a new group has';
COMMENT ON COLUMN ha.config.description IS 'what the setting does';

COMMENT ON COLUMN ha.history.epoch IS
    'the number of the epoch, a period with at most one primary. It grows with each change of primary';
COMMENT ON COLUMN ha.history.node_name IS 'the member that became primary';
COMMENT ON COLUMN ha.history.timeline IS 'the timeline on which that primary writes';
COMMENT ON COLUMN ha.history.start_lsn IS 'the WAL position at which the epoch began';
COMMENT ON COLUMN ha.history.started_at IS 'when the epoch began, by that primary''s clock';
COMMENT ON COLUMN ha.history.reason IS 'why the epoch began, in words';
COMMENT ON COLUMN ha.history.generation IS 'a number that starts at 1 and grows with each forced promotion';

COMMENT ON COLUMN ha.parameters.name IS 'the name of the configuration parameter';
COMMENT ON COLUMN ha.parameters.value IS 'the value that is set for the group; masked if it is a secret';
COMMENT ON COLUMN ha.parameters.requires_restart IS
    'true if a change takes effect only when a member restarts. ha.status.pending_restart shows which members still need '
    'to';

COMMENT ON COLUMN ha.status_restart.position IS 'the place of the step in the order of steps, from 1';
COMMENT ON COLUMN ha.status_restart.node_name IS
    'the member that the step restarts or clones again; NULL if it has left the group';
COMMENT ON COLUMN ha.status_restart.state IS 'waiting, restarting, done, failed or canceled';
COMMENT ON COLUMN ha.status_restart.detail IS
    'what the step is doing or waiting for, or why it failed; NULL if there is nothing to report';
COMMENT ON COLUMN ha.status_restart.requested_at IS 'when ha.restart() or ha.reinit() was called; the same in all rows';

-- Nodes, joining and parting

COMMENT ON COLUMN ha.nodes.node_id IS 'the id of the node, from 1 to 1023';
COMMENT ON COLUMN ha.nodes.node_name IS 'the name of the node';
COMMENT ON COLUMN ha.nodes.group_name IS 'the group that the node belongs to: a primary with its standbys and witnesses';
COMMENT ON COLUMN ha.nodes.kind IS
    'how the node entered its group: data (it created the group), standby, witness, or former (it created the group and '
    'has left; the group''s changes still carry its id). A failover does not change it; ha.status has the current role';
COMMENT ON COLUMN ha.nodes.dsn IS 'the connection string that reaches the node, with the password masked';
COMMENT ON COLUMN ha.nodes.region IS
    'the node''s region label; NULL if it has none. Failover and the router prefer members in the same region';
COMMENT ON COLUMN ha.nodes.priority IS
    'the node''s preference in a failover, from 0 to 1000. The highest is preferred, and 0 is never promoted';
COMMENT ON COLUMN ha.nodes.options IS
    'the options nofailover, nosync, noloadbalance and weight, if ha.node_set() has set them. pg_ha may add keys of its '
    'own';
COMMENT ON COLUMN ha.nodes.info IS
    'the value that was passed to ha.node_create() as info, which pg_ha only stores; NULL if none';
COMMENT ON COLUMN ha.nodes.created_at IS 'when the node was registered';

COMMENT ON COLUMN ha.status_databases.database IS 'the name of the database';
COMMENT ON COLUMN ha.status_databases.supervisor_pid IS
    'the process id of the pg_ha supervisor, which starts the database''s replication workers; NULL on a standby, and '
    'while the database has none';
COMMENT ON COLUMN ha.status_databases.subscriptions IS
    'the number of the database''s subscriptions; NULL on a standby, and if the database is not a node';
COMMENT ON COLUMN ha.status_databases.stopped_subscriptions IS
    'how many of its subscriptions are down, failed or disabled; NULL if subscriptions is';

COMMENT ON COLUMN ha.status_join.node_name IS 'the node that joins or parts';
COMMENT ON COLUMN ha.status_join.step IS
    'the current step. A join runs queue, roles, slots, structure, copy, catch up, analyze, compare, large objects, '
    'subscribe, sequences, verify and release, and ends with done. Restarting a join, canceling it and parting use reset, '
    'withdraw, abandon, erase, drain, leave and parted. NULL for another node';
COMMENT ON COLUMN ha.status_join.tables_done IS
    'the tables that are copied and have caught up; NULL until the copy is set up, and for another node';
COMMENT ON COLUMN ha.status_join.tables_total IS 'the tables to copy in all; NULL if tables_done is';
COMMENT ON COLUMN ha.status_join.bytes IS 'the bytes of table data copied so far; NULL if tables_done is';
COMMENT ON COLUMN ha.status_join.percent IS
    'the estimated progress of the copy, from 0 to 100; NULL while canceling or parting, after a part, and for another '
    'node';
COMMENT ON COLUMN ha.status_join.eta IS 'the estimated time until all tables are copied; NULL while no rows are arriving';
COMMENT ON COLUMN ha.status_join.started_at IS
    'when the join began. A part keeps that time; only a group that never joined shows when its part began';

COMMENT ON COLUMN ha.status_tls.file IS 'the path of the certificate file';
COMMENT ON COLUMN ha.status_tls.issuer IS
    'the issuer of the certificate; NULL, as are names and the dates, if the file cannot be read';
COMMENT ON COLUMN ha.status_tls.valid_from IS 'when the certificate becomes valid';
COMMENT ON COLUMN ha.status_tls.valid_until IS 'when the certificate expires';
COMMENT ON COLUMN ha.status_tls.days_left IS 'the whole days until valid_until; negative once the certificate has expired';

COMMENT ON COLUMN ha.parted_nodes.node_uid IS
    'the unique identifier of the node that created the group. A later node with the same name or id has another';
COMMENT ON COLUMN ha.parted_nodes.node_id IS 'the id of that node, which the group''s changes carry as their origin';
COMMENT ON COLUMN ha.parted_nodes.node_name IS 'the name of that node';
COMMENT ON COLUMN ha.parted_nodes.group_name IS 'the name of the parted group';
COMMENT ON COLUMN ha.parted_nodes.parted_at IS 'when this node recorded the part, or learned of it while joining';

-- Replication sets and subscriptions

COMMENT ON COLUMN ha.subscriptions.subscription_id IS 'the id of the subscription on this node';
COMMENT ON COLUMN ha.subscriptions.subscription_name IS 'the name of the subscription';
COMMENT ON COLUMN ha.subscriptions.provider_node IS
    'the provider, the node that was subscribed to. After a failover in its group, ha.status_subscriptions shows the '
    'member that sends the changes';
COMMENT ON COLUMN ha.subscriptions.provider_dsn IS
    'the connection string that currently reaches the provider, with the password masked';
COMMENT ON COLUMN ha.subscriptions.slot_name IS 'the subscription''s replication slot on the provider';
COMMENT ON COLUMN ha.subscriptions.enabled IS
    'false if the subscription was created disabled, or stopped with ha.sub_disable()';
COMMENT ON COLUMN ha.subscriptions.replication_sets IS
    'the provider''s replication sets whose changes the subscription receives';
COMMENT ON COLUMN ha.subscriptions.forward_origins IS
    'the other nodes whose changes the provider passes on, or {all}; empty if it sends only its own';
COMMENT ON COLUMN ha.subscriptions.apply_delay IS
    'how long after its commit a transaction is applied at the earliest; 0 for no delay';
COMMENT ON COLUMN ha.subscriptions.options IS
    'the further options that ha.sub_alter_options() has set. An option that is absent has its default';
COMMENT ON COLUMN ha.subscriptions.created_at IS 'when the subscription was created';
COMMENT ON COLUMN ha.subscriptions.skip_lsn IS
    'the provider LSN at the end of the transaction that ha.sub_skip_lsn() has asked to skip; NULL if no skip is pending';

COMMENT ON COLUMN ha.status_subscriptions.subscription_name IS 'the name of the subscription';
COMMENT ON COLUMN ha.status_subscriptions.status IS
    'initializing, copying (tables), replicating, waiting (for a third group''s changes, or for a walsender that sends '
    'nothing), disabled, down (the provider is unreachable) or failed. A standby shows each enabled subscription as '
    'initializing';
COMMENT ON COLUMN ha.status_subscriptions.provider_node IS
    'the member of the provider''s group that sends the changes, or last did';
COMMENT ON COLUMN ha.status_subscriptions.received_lsn IS
    'the position in the provider''s WAL up to which changes have arrived here; NULL if not known yet';
COMMENT ON COLUMN ha.status_subscriptions.applied_lsn IS
    'the position in the provider''s WAL up to which changes are applied and committed here; NULL if not known yet';
COMMENT ON COLUMN ha.status_subscriptions.lag IS
    'the age of the last applied commit while lag_bytes is above 0, and otherwise 0; NULL if not known yet. Like '
    'lag_bytes, it ignores what the provider has written since its last message';
COMMENT ON COLUMN ha.status_subscriptions.copy_tables_done IS 'the tables that are copied and have caught up';
COMMENT ON COLUMN ha.status_subscriptions.copy_tables_total IS
    'the tables for which a copy was requested, including finished ones';
COMMENT ON COLUMN ha.status_subscriptions.copy_rows IS 'the rows copied so far, in all of those tables';
COMMENT ON COLUMN ha.status_subscriptions.copy_bytes IS 'the bytes of table data copied so far, in all of those tables';
COMMENT ON COLUMN ha.status_subscriptions.copy_percent IS
    'the estimated progress of all copies, from 0 to 100, weighted by table size; NULL if no copy was requested';
COMMENT ON COLUMN ha.status_subscriptions.rows_applied IS 'the sum of rows_inserted, rows_updated and rows_deleted';
COMMENT ON COLUMN ha.status_subscriptions.rows_inserted IS
    'the remote inserts that were applied, without the rows of table copies';
COMMENT ON COLUMN ha.status_subscriptions.rows_updated IS 'the remote updates that were applied';
COMMENT ON COLUMN ha.status_subscriptions.rows_deleted IS 'the remote deletes that were applied';
COMMENT ON COLUMN ha.status_subscriptions.rows_skipped IS
    'the remote row changes that wrote nothing, because they lost a conflict, found no row or were already in a table '
    'copy';
COMMENT ON COLUMN ha.status_subscriptions.transactions_applied IS 'the remote transactions that were applied';
COMMENT ON COLUMN ha.status_subscriptions.conflicts IS 'the conflicts that were resolved; see ha.conflicts';
COMMENT ON COLUMN ha.status_subscriptions.retries IS 'how often applying has failed with an error and was tried again';
COMMENT ON COLUMN ha.status_subscriptions.workers IS
    'the subscription''s running receiver, applier and tablesync workers. ha.status_apply counts the writers of parallel '
    'apply';
COMMENT ON COLUMN ha.status_subscriptions.current_action IS
    'what the subscription is doing or waiting for, in words, such as connecting or streaming; NULL before its workers '
    'have started';
COMMENT ON COLUMN ha.status_subscriptions.last_error IS
    'the reason for status down, failed or waiting, or the last error of a table copy; NULL if there is none';
COMMENT ON COLUMN ha.status_subscriptions.spool_memory_bytes IS 'the bytes of memory that the spooled transactions use';
COMMENT ON COLUMN ha.status_subscriptions.spool_disk_bytes IS 'the bytes of disk space that the spooled transactions use';

COMMENT ON COLUMN ha.status_apply.subscription_name IS 'the name of the subscription';

COMMENT ON COLUMN ha.status_tables.relation IS 'the local table';
COMMENT ON COLUMN ha.status_tables.replication_sets IS
    'the replication sets of this node that the table was added to; NULL if none';
COMMENT ON COLUMN ha.status_tables.sync_state IS
    'initializing, copying, catchup or failed while a copy is unfinished, as in ha.copied_tables; replicating after it, '
    'or once remote changes were applied; otherwise local. With several copies, the least advanced counts';
COMMENT ON COLUMN ha.status_tables.copy_rows IS
    'the rows copied into the table so far, by the latest copy of each subscription';
COMMENT ON COLUMN ha.status_tables.copy_bytes IS 'the bytes of table data in those rows';
COMMENT ON COLUMN ha.status_tables.copy_percent IS
    'the estimated progress of the table''s least advanced copy, from 0 to 100; NULL if no copy was requested';
COMMENT ON COLUMN ha.status_tables.rows_inserted IS
    'the remote inserts that were applied to the table, without the rows of copies';
COMMENT ON COLUMN ha.status_tables.rows_updated IS 'the remote updates that were applied to the table';
COMMENT ON COLUMN ha.status_tables.rows_deleted IS 'the remote deletes that were applied to the table';
COMMENT ON COLUMN ha.status_tables.conflicts IS 'the conflicts that were resolved in the table; see ha.conflicts';
COMMENT ON COLUMN ha.status_tables.last_error IS 'why the last attempt to copy the table failed; NULL if it did not';
COMMENT ON COLUMN ha.status_tables.rows_waiting IS
    'the rows that are kept outside the table after a conflict on a unique or exclusion constraint; see ha.waiting_rows';
COMMENT ON COLUMN ha.status_tables.copy_eta IS
    'the estimated time until the table is copied; NULL while no rows are arriving';

COMMENT ON COLUMN ha.status_slots.member IS 'the name of this server''s node; NULL if it has none';
COMMENT ON COLUMN ha.status_slots.slot_name IS 'the name of the replication slot';
COMMENT ON COLUMN ha.status_slots.slot_type IS 'physical or logical';
COMMENT ON COLUMN ha.status_slots.plugin IS
    'the output plugin of a logical slot, which is pg_ha for a subscription of pg_ha; NULL for a physical slot';
COMMENT ON COLUMN ha.status_slots.database IS 'the database of a logical slot; NULL for a physical slot';
COMMENT ON COLUMN ha.status_slots.active IS 'true if a process is using the slot';
COMMENT ON COLUMN ha.status_slots.active_pid IS 'the process id of that process; NULL if the slot is not active';
COMMENT ON COLUMN ha.status_slots.temporary IS 'true if the slot is dropped when its session ends';
COMMENT ON COLUMN ha.status_slots.restart_lsn IS
    'the oldest WAL position that the slot''s consumer may still need; NULL if the slot retains no WAL';
COMMENT ON COLUMN ha.status_slots.confirmed_flush_lsn IS
    'the position up to which the consumer of a logical slot has confirmed its changes; NULL for a physical slot';
COMMENT ON COLUMN ha.status_slots.safe_wal_size IS
    'the bytes of WAL that can be written before max_slot_wal_keep_size endangers the slot; NULL if there is no such '
    'limit or the slot is lost. bytes_left also counts the other limits';
COMMENT ON COLUMN ha.status_slots.xmin_age IS
    'the age, in transactions, of the oldest transaction whose rows the slot keeps from VACUUM; NULL if none';
COMMENT ON COLUMN ha.status_slots.catalog_xmin_age IS
    'the age, in transactions, of the oldest transaction whose catalog rows the slot keeps from VACUUM; NULL if none';
COMMENT ON COLUMN ha.status_slots.failover IS
    'true if the slot has PostgreSQL''s own failover flag; always false before PostgreSQL 17. copied_to shows the copies '
    'on the group''s standbys';
COMMENT ON COLUMN ha.status_slots.two_phase IS 'true if the slot decodes prepared transactions at PREPARE TRANSACTION';
COMMENT ON COLUMN ha.status_slots.inactive_since IS
    'when the slot became inactive; NULL while it is active, and before PostgreSQL 17';
COMMENT ON COLUMN ha.status_slots.conflicting IS
    'true if a conflict with recovery has invalidated this logical slot; NULL for a physical slot, and before PostgreSQL '
    '16';
COMMENT ON COLUMN ha.status_slots.invalidation_reason IS
    'why the slot was invalidated, as in pg_replication_slots; NULL if it is valid, and before PostgreSQL 17';

COMMENT ON COLUMN ha.copied_tables.subscription_id IS 'the subscription that copies the table, as in ha.subscriptions';
COMMENT ON COLUMN ha.copied_tables.table_id IS 'the id of this row in ha.subscription_tables. It is not the table''s OID';
COMMENT ON COLUMN ha.copied_tables.nspname IS 'the schema of the table';
COMMENT ON COLUMN ha.copied_tables.relname IS 'the name of the table';
COMMENT ON COLUMN ha.copied_tables.relation IS 'the local table; NULL if there is none of that name';
COMMENT ON COLUMN ha.copied_tables.status IS
    'initializing (the copy has not begun), copying, catchup (the changes made during the copy are being applied), '
    'replicating or failed';
COMMENT ON COLUMN ha.copied_tables.copy_rows IS 'the rows copied so far';
COMMENT ON COLUMN ha.copied_tables.copy_bytes IS 'the bytes of table data copied so far';
COMMENT ON COLUMN ha.copied_tables.copy_percent IS
    'the estimated progress, from 0 to 100. It stays below 100 until the rows are loaded and indexed';
COMMENT ON COLUMN ha.copied_tables.weight IS
    'the table''s weight in the progress of its subscription: its size on the provider in bytes, and at least 8192';
COMMENT ON COLUMN ha.copied_tables.asked_at IS 'when the latest copy was requested';
COMMENT ON COLUMN ha.copied_tables.copied_at IS 'when the last completed copy ended; NULL if there was none';
COMMENT ON COLUMN ha.copied_tables.sync_lsn IS
    'the provider LSN from which the subscription applies the table''s changes; NULL until the copy is completed or '
    'canceled';
COMMENT ON COLUMN ha.copied_tables.attempts IS 'the failed attempts since the copy was requested';
COMMENT ON COLUMN ha.copied_tables.failed IS
    'true if the last attempt failed with an error that a retry alone will not fix, unlike an unreachable provider';
COMMENT ON COLUMN ha.copied_tables.last_error IS
    'why the last attempt failed; NULL if it did not. A text that may quote a row is withheld from roles that may not '
    'read all tables';
COMMENT ON COLUMN ha.copied_tables.phase IS
    'the phase of the running copy: starting, copying, indexing (all rows have arrived) or catchup; NULL if none is '
    'running';
COMMENT ON COLUMN ha.copied_tables.started_at IS 'when the running copy started; NULL if none is running';

COMMENT ON COLUMN ha.subscription_tables.table_id IS 'the id of this row. It is not the table''s OID';
COMMENT ON COLUMN ha.subscription_tables.nspname IS 'the schema of the table';
COMMENT ON COLUMN ha.subscription_tables.relname IS 'the name of the table';
COMMENT ON COLUMN ha.subscription_tables.state IS
    'init (not copied yet), catchup (copied or canceled, and the subscription has not reached sync_lsn) or ready';
COMMENT ON COLUMN ha.subscription_tables.existing_rows IS
    'what the copy does with rows that the local table already has: refuse (it fails), truncate or keep';
COMMENT ON COLUMN ha.subscription_tables.sync_lsn IS
    'the provider LSN from which the subscription applies the table''s changes; NULL in state init';
COMMENT ON COLUMN ha.subscription_tables.copy_rows IS 'the rows that the copy has loaded; 0 until it is completed';
COMMENT ON COLUMN ha.subscription_tables.copy_bytes IS
    'the bytes of table data that the copy has loaded; 0 until it is completed';
COMMENT ON COLUMN ha.subscription_tables.expected_rows IS
    'the provider''s estimate of the table''s rows when the copy was requested; 0 if unknown';
COMMENT ON COLUMN ha.subscription_tables.expected_bytes IS
    'the table''s size on the provider in bytes when the copy was requested; 0 if unknown';
COMMENT ON COLUMN ha.subscription_tables.asked_at IS 'when the latest copy was requested';
COMMENT ON COLUMN ha.subscription_tables.copied_at IS 'when the last completed copy ended; NULL if there was none';
COMMENT ON COLUMN ha.subscription_tables.attempts IS 'the failed attempts since the copy was requested';
COMMENT ON COLUMN ha.subscription_tables.failed IS
    'true if the last attempt failed with an error that a retry alone will not fix, unlike an unreachable provider';
COMMENT ON COLUMN ha.subscription_tables.last_error IS
    'why the last attempt failed, without values of rows; NULL if it did not. ha.copied_tables has the whole text';

COMMENT ON COLUMN ha.prepared_transactions.subscription_name IS 'the subscription that received the transaction';
COMMENT ON COLUMN ha.prepared_transactions.gid IS
    'the identifier that PREPARE TRANSACTION gave the transaction on the provider';
COMMENT ON COLUMN ha.prepared_transactions.local_gid IS
    'its identifier in this server''s pg_prepared_xacts; NULL in state kept';
COMMENT ON COLUMN ha.prepared_transactions.prepared_at IS
    'when it was prepared: on this server in state prepared, and on the provider in state kept';
COMMENT ON COLUMN ha.prepared_transactions.state IS
    'prepared (it is prepared here too) or kept (its changes are stored, and applied when it commits)';
COMMENT ON COLUMN ha.prepared_transactions.reason IS 'why it could not be prepared here; NULL in state prepared';

COMMENT ON COLUMN ha.tables.relation IS 'the table';
COMMENT ON COLUMN ha.tables.set_name IS 'a replication set that the table is in; NULL if it is in none';
COMMENT ON COLUMN ha.tables.consistency IS 'eventual (all groups write the table at once) or strict (they take turns)';
COMMENT ON COLUMN ha.tables.write_set IS
    'the write set, a set of strict tables that one group at a time may write; NULL unless the table is strict';

COMMENT ON COLUMN ha.replication_sets.set_id IS 'the id of the replication set on this node';
COMMENT ON COLUMN ha.replication_sets.set_name IS 'the name of the set, by which subscriptions refer to it';
COMMENT ON COLUMN ha.replication_sets.replicate_insert IS 'true if the set sends INSERT';
COMMENT ON COLUMN ha.replication_sets.replicate_update IS 'true if the set sends UPDATE';
COMMENT ON COLUMN ha.replication_sets.replicate_delete IS 'true if the set sends DELETE';
COMMENT ON COLUMN ha.replication_sets.replicate_truncate IS 'true if the set sends TRUNCATE';

COMMENT ON COLUMN ha.replication_set_tables.relation IS 'the table';
COMMENT ON COLUMN ha.replication_set_tables.set_id IS 'the replication set, as in ha.replication_sets';
COMMENT ON COLUMN ha.replication_set_tables.columns IS 'the columns that are sent; NULL for all';
COMMENT ON COLUMN ha.replication_set_tables.row_filter IS
    'the SQL condition that a row must meet to be sent; NULL for all rows';
COMMENT ON COLUMN ha.replication_set_tables.include_partitions IS
    'true if the set also sends the partitions of a partitioned table';

COMMENT ON COLUMN ha.replication_set_sequences.relation IS 'the sequence';
COMMENT ON COLUMN ha.replication_set_sequences.set_id IS 'the replication set, as in ha.replication_sets';

-- Conflicts, quarantine and repair

COMMENT ON COLUMN ha.comparisons.relation IS 'the table that was compared; NULL for a run that failed as a whole';
COMMENT ON COLUMN ha.comparisons.node_name IS 'the name of the group that it was compared with';
COMMENT ON COLUMN ha.comparisons.differences IS 'the rows that differ, or that only one side has';
COMMENT ON COLUMN ha.comparisons.undecided IS 'the rows that kept changing, so that they could not be compared';
COMMENT ON COLUMN ha.comparisons.compared_at IS 'when the result was recorded';
COMMENT ON COLUMN ha.comparisons.error IS 'why the comparison failed; NULL if it did not';

COMMENT ON COLUMN ha.status_compare.pid IS 'the process id of the session or background worker that compares';
COMMENT ON COLUMN ha.status_compare.relation IS 'the table that is being compared; NULL before the first';
COMMENT ON COLUMN ha.status_compare.node_name IS
    'the name of the group that it is being compared with; NULL before the first table';
COMMENT ON COLUMN ha.status_compare.tables_done IS 'how many of tables_total are finished';
COMMENT ON COLUMN ha.status_compare.tables_total IS
    'the tables to compare. A table counts once for each group that it is compared with';
COMMENT ON COLUMN ha.status_compare.started_at IS 'when the comparison or repair began';

COMMENT ON COLUMN ha.conflict_resolvers.relation IS 'the table';
COMMENT ON COLUMN ha.conflict_resolvers.conflict_type IS
    'insert_exists, update_origin_differs, update_exists or delete_origin_differs';
COMMENT ON COLUMN ha.conflict_resolvers.resolver IS
    'last_update_wins, first_update_wins, apply_remote, keep_local, skip, error or function; see ha.table_set_conflict()';
COMMENT ON COLUMN ha.conflict_resolvers.function IS
    'the function that decides if resolver is function; NULL otherwise, and if it no longer exists';

COMMENT ON COLUMN ha.resolver_catalog.relation IS 'the table';
COMMENT ON COLUMN ha.resolver_catalog.conflict_type IS
    'insert_exists, update_origin_differs, update_exists or delete_origin_differs';
COMMENT ON COLUMN ha.resolver_catalog.resolver IS
    'last_update_wins, first_update_wins, apply_remote, keep_local, skip, error or function; see ha.table_set_conflict()';
COMMENT ON COLUMN ha.resolver_catalog.function_schema IS 'the schema of the resolver function; NULL if there is none';
COMMENT ON COLUMN ha.resolver_catalog.function_name IS 'the name of the resolver function; NULL if there is none';

COMMENT ON COLUMN ha.column_merge_rules.relation IS 'the table';
COMMENT ON COLUMN ha.column_merge_rules.column_name IS 'the name of the column';
COMMENT ON COLUMN ha.column_merge_rules.rule IS
    'how concurrent changes are combined: delta (their differences are summed), max (the highest value wins) or min (the '
    'lowest)';
COMMENT ON COLUMN ha.column_merge_rules.column_number IS 'the number of the column on this node, as in pg_attribute.attnum';

COMMENT ON COLUMN ha.exceptions.message IS
    'the error of the last attempt, on the change that has sqlstate. If it may quote a value, it is withheld from roles '
    'that may not read the table';

-- Schema changes, sequences and large objects

COMMENT ON COLUMN ha.ddl_history.origin_node IS 'the node on which the statement was first run';
COMMENT ON COLUMN ha.ddl_history.role_name IS 'the role that ran the statement';
COMMENT ON COLUMN ha.ddl_history.command_tag IS 'the type of statement, such as ALTER TABLE';

COMMENT ON COLUMN ha.ddl_log.ddl_id IS
    'the statement''s place in the cluster''s order of DDL; NULL for a statement from a node in schema mode manual';
COMMENT ON COLUMN ha.ddl_log.at IS 'when the statement started on its origin';
COMMENT ON COLUMN ha.ddl_log.origin_node IS 'the node on which the statement was first run';
COMMENT ON COLUMN ha.ddl_log.role_name IS 'the role that ran the statement';
COMMENT ON COLUMN ha.ddl_log.command_tag IS 'the type of statement, such as ALTER TABLE';
COMMENT ON COLUMN ha.ddl_log.command IS 'the statement, with passwords masked';
COMMENT ON COLUMN ha.ddl_log.state IS 'applied, building, skipped or unfrozen, as in ha.ddl_history';
COMMENT ON COLUMN ha.ddl_log.entry IS
    'the statement with what another node needs to run it, such as its settings, as JSON in an internal format';

COMMENT ON COLUMN ha.ddl_jobs.ddl_id IS 'the statement that asked for the job, as in ha.ddl_history';
COMMENT ON COLUMN ha.ddl_jobs.relation IS 'the relation that the job works on';
COMMENT ON COLUMN ha.ddl_jobs.index_name IS 'the index to build or drop; NULL if the job concerns no index';
COMMENT ON COLUMN ha.ddl_jobs.error IS
    'why the job failed; NULL if it did not. A text that may quote a row is withheld from roles that may not read all '
    'tables';

COMMENT ON COLUMN ha.ddl_skips.ddl_id IS 'the statement that this node does not run, as in ha.ddl_history';

COMMENT ON COLUMN ha.ddl_freeze.subscription_id IS 'the subscription that must deliver the DDL, as in ha.subscriptions';
COMMENT ON COLUMN ha.ddl_freeze.relation IS 'the table that takes no writes';
COMMENT ON COLUMN ha.ddl_freeze.since IS 'when the row was stored, just before the provider was to commit the DDL';

COMMENT ON COLUMN ha.ddl_vote.only_row IS 'always true; it limits the table to one row';
COMMENT ON COLUMN ha.ddl_vote.holder IS
    'the group that has this group''s vote. A group needs the votes of a majority to run DDL. NULL if no other group has '
    'it';
COMMENT ON COLUMN ha.ddl_vote.attempt IS 'the id of the holder''s attempt to get the DDL lock; NULL if holder is';

COMMENT ON COLUMN ha.schema_state.only_row IS 'always true; it limits the table to one row';
COMMENT ON COLUMN ha.schema_state.automatic IS
    'true in schema mode automatic, in which DDL and all tables replicate; false in mode manual';

COMMENT ON COLUMN ha.added_columns.relation IS 'the OID of the table';
COMMENT ON COLUMN ha.added_columns.column_number IS 'the number of the added column, as in pg_attribute.attnum';
COMMENT ON COLUMN ha.added_columns.value IS
    'the value that ADD COLUMN gave to the existing rows, as text; NULL if it left them null';

COMMENT ON COLUMN ha.status_sequences.relation IS 'the sequence';
COMMENT ON COLUMN ha.status_sequences.replication_sets IS
    'the replication sets of this node that the sequence is in; NULL if none';
COMMENT ON COLUMN ha.status_sequences.last_value IS
    'the sequence''s last value on this node, as in pg_sequences; NULL if it was never used, or without SELECT or USAGE '
    'on it';
COMMENT ON COLUMN ha.status_sequences.told_value IS
    'the last value sent to subscribers, which is chosen ahead of the sequence so that they can use the values beyond it; '
    'NULL if none was sent';
COMMENT ON COLUMN ha.status_sequences.buffer IS
    'how many values ahead of the sequence a value is sent: ha.sequence_buffer, or more if the sequence is used quickly; '
    'NULL if none was sent';
COMMENT ON COLUMN ha.status_sequences.received_value IS
    'the last value that the sequence was set to from a provider; NULL if it never was';
COMMENT ON COLUMN ha.status_sequences.kind IS
    'interleaved (each group gets different values from it) or local (a plain sequence)';

COMMENT ON COLUMN ha.large_object_chunks.large_object IS 'the OID of the large object';
COMMENT ON COLUMN ha.large_object_chunks.digest IS
    'a digest of the whole object''s contents. A chunk whose digest differs from that of chunk 0 is stale';
COMMENT ON COLUMN ha.large_object_chunks.owner IS 'the owner of the object; NULL except in chunk 0';
COMMENT ON COLUMN ha.large_object_chunks.grantees IS
    'the role that holds each element of privileges, with - for PUBLIC; NULL if there are none';
COMMENT ON COLUMN ha.large_object_chunks.grantors IS
    'the role that granted each element of privileges; NULL if there are none';
COMMENT ON COLUMN ha.large_object_chunks.privileges IS
    'each grant on the object, in the letters of an ACL: r for SELECT, w for UPDATE. NULL if it has the default '
    'privileges, and except in chunk 0';
COMMENT ON COLUMN ha.large_object_chunks.comment IS 'the comment on the object; NULL if it has none, and except in chunk 0';
COMMENT ON COLUMN ha.large_object_chunks.data IS 'the contents of the chunk, at most 1 MB';

-- Consistency and data residency

COMMENT ON COLUMN ha.status_write_sets.write_set IS
    'the name of the write set: strict tables that only the group with the set''s token may write';

COMMENT ON COLUMN ha.residency_rules.relation IS 'the table, partition or materialized view';
COMMENT ON COLUMN ha.residency_rules.is_local IS
    'true if each group keeps its rows to itself; false if they replicate, within row_filter and columns';
COMMENT ON COLUMN ha.residency_rules.row_filter IS
    'the SQL condition that a row must meet to be sent to other groups; NULL if there is none';
COMMENT ON COLUMN ha.residency_rules.columns IS
    'the columns that are sent to other groups; NULL if the rule has no column list';

COMMENT ON COLUMN ha.local_schemas.schema_name IS
    'a schema whose tables keep their rows in each group, unless they have a rule in ha.residency_rules';

COMMENT ON COLUMN ha.residency_partners.node_id IS 'the id of the node that created the other group, as in ha.nodes';
COMMENT ON COLUMN ha.residency_partners.is_receiver IS
    'true once that group is sent the rows that residency rules otherwise keep in this one';

-- Backups

COMMENT ON COLUMN ha.backups.backup_id IS
    'the id of the backup, as ha.backup_start() returns it and ha.backup_verify() takes it';
COMMENT ON COLUMN ha.backups.started_at IS 'when the backup started; NULL while it is pending';
COMMENT ON COLUMN ha.backups.finished_at IS 'when the backup ended; NULL while it is pending or running';
COMMENT ON COLUMN ha.backups.timeline IS
    'the timeline on which the backup was taken; NULL until it has ended, and if it failed without a copy';
COMMENT ON COLUMN ha.backups.start_lsn IS
    'the WAL position from which a restore of the backup replays; NULL if timeline is';
COMMENT ON COLUMN ha.backups.stop_lsn IS 'the WAL position that a restore must reach to be consistent; NULL if timeline is';

COMMENT ON COLUMN ha.status_archive.segments_waiting IS
    'the completed WAL segments after archived_through; NULL if unknown';
COMMENT ON COLUMN ha.status_archive.driver IS 'how backups are stored: directory, pgbackrest or command';
COMMENT ON COLUMN ha.status_archive.location IS
    'where the driver stores backups and WAL, as given to ha.backup_configure()';
COMMENT ON COLUMN ha.status_archive.schedule IS 'when backups are taken, in cron syntax and UTC; NULL if only on demand';
COMMENT ON COLUMN ha.status_archive.retention IS
    'how far back in time a restore must be able to go. Backups and WAL that this does not need are removed';
COMMENT ON COLUMN ha.status_archive.next_backup_at IS 'when the next scheduled backup is due; NULL without a schedule';
COMMENT ON COLUMN ha.status_archive.last_backup_at IS 'when the newest usable backup ended; NULL if there is none';
COMMENT ON COLUMN ha.status_archive.last_verified_at IS 'when a usable backup last passed a verification; NULL if none has';

-- Sharding

COMMENT ON COLUMN ha.status_shard_groups.group_name IS 'the name of the group';
COMMENT ON COLUMN ha.status_shard_groups.is_local IS 'true for the group of the server that runs the query';
COMMENT ON COLUMN ha.status_shard_groups.primary_name IS
    'the group''s primary, as last known here; NULL if it is not known, as in a restored copy';
COMMENT ON COLUMN ha.status_shard_groups.epoch IS
    'the group''s epoch as last known here, a number that grows with each change of its primary';
COMMENT ON COLUMN ha.status_shard_groups.members IS
    'the group''s members as an array of objects with name, host, port and witness; empty if they are not known';
COMMENT ON COLUMN ha.status_shard_groups.citus_node_id IS 'the group''s nodeid in pg_dist_node';
COMMENT ON COLUMN ha.status_shard_groups.prepared_transactions IS
    'the distributed transactions that are prepared on the group, and not yet committed or rolled back; NULL if unknown';
COMMENT ON COLUMN ha.status_shard_groups.last_seen IS 'when this server last heard from the group; NULL if it has not';
COMMENT ON COLUMN ha.status_shard_groups.last_error IS
    'why the group cannot be reached, or why background work for it has failed; NULL if there is no error';

COMMENT ON COLUMN ha.status_rebalance.job_id IS 'the id of the job in Citus''s pg_dist_background_job';
COMMENT ON COLUMN ha.status_rebalance.moves IS 'the shard moves that the job consists of';
COMMENT ON COLUMN ha.status_rebalance.moves_done IS 'how many of those moves are finished';
COMMENT ON COLUMN ha.status_rebalance.started_at IS 'when the job started; NULL until then';
COMMENT ON COLUMN ha.status_rebalance.finished_at IS 'when the job ended; NULL until then';

COMMENT ON COLUMN ha.restore_points.name IS 'the name that was given to ha.restore_point_create(), or else the label';
COMMENT ON COLUMN ha.restore_points.label IS
    'the name that pg_ha has given the point in each group''s WAL, made from its time in UTC';
COMMENT ON COLUMN ha.restore_points.created_at IS 'when the point was written, by the coordinator''s clock';

-- Rules in dumps ----------------------------------------------------------------------------------------------

CREATE FUNCTION ha.restore_rows(catalog regclass, dumped jsonb) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    missing text;
BEGIN
    SELECT string_agg(DISTINCT r ->> 'relation', ', ') FILTER (WHERE is_missing), jsonb_agg(r) FILTER (WHERE NOT is_missing)
      INTO missing, dumped
      FROM jsonb_array_elements(dumped) r,
           LATERAL (SELECT r ->> 'relation' IS NOT NULL AND to_regclass(r ->> 'relation') IS NULL) m (is_missing);
    IF missing IS NOT NULL THEN
        RAISE WARNING 'skipping rows of % for relations that do not exist', catalog USING DETAIL = format('Missing: %s.', missing);
    END IF;
    -- The tables that decoding reads allow no ON CONFLICT. Their triggers handle the rows that exist.
    EXECUTE format('INSERT INTO %1$s SELECT * FROM jsonb_populate_recordset(NULL::%1$s, $1) %2$s', catalog,
                   (SELECT 'ON CONFLICT DO NOTHING' FROM pg_class
                     WHERE oid = catalog AND 'user_catalog_table=true' <> ALL (coalesce(reloptions, '{}'))))
      USING dumped;
END
$$;
COMMENT ON FUNCTION ha.restore_rows(regclass, jsonb) IS
    'internal: stores the rows that a dump has for one of the extension''s tables, except those of missing relations';

CREATE FUNCTION ha.merge_restored_member() RETURNS trigger
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
    AS $$
BEGIN
    UPDATE ha.replication_set_tables t
       SET columns = coalesce(t.columns, NEW.columns), row_filter = coalesce(t.row_filter, NEW.row_filter),
           include_partitions = t.include_partitions AND NEW.include_partitions
     WHERE (t.relation, t.set_id) = (NEW.relation, NEW.set_id);
    IF FOUND THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END
$$;
COMMENT ON FUNCTION ha.merge_restored_member() IS
    'internal: restores a table''s membership in a set that it is in already, as in schema mode automatic';
CREATE TRIGGER merge_restored_member BEFORE INSERT ON ha.replication_set_tables FOR EACH ROW
    WHEN (NOT pg_catalog.current_setting('check_function_bodies')::boolean) EXECUTE FUNCTION ha.merge_restored_member();

CREATE FUNCTION ha.restore_rule(relation regclass, is_local boolean, row_filter text, columns text[]) RETURNS void
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'restore_rule_wrapper';
COMMENT ON FUNCTION ha.restore_rule(regclass, boolean, text, text[]) IS
    'internal: sets a residency rule that a dump has as a row, unless the table has a stricter one';

-- A restore is recognized by its settings. row_security stands in for the search_path, which the function replaces.
CREATE OR REPLACE FUNCTION ha.spread_restored_rule() RETURNS trigger
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET row_security = off
    AS $$
BEGIN
    IF tg_table_name = 'local_schemas' THEN
        PERFORM ha.schema_set_residency(oid, 'local') FROM pg_namespace
          WHERE nspname = NEW.schema_name AND nspname NOT IN (TABLE ha.local_schemas);
    ELSE
        PERFORM ha.restore_rule(NEW.relation, NEW.is_local, NEW.row_filter, NEW.columns);
    END IF;
    RETURN NULL;
END
$$;
ALTER TABLE ha.residency_rules ENABLE ALWAYS TRIGGER spread_restored_rule;
ALTER TABLE ha.local_schemas ENABLE ALWAYS TRIGGER spread_restored_rule;

CREATE FUNCTION ha.synchronize_labels() RETURNS void
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'synchronize_labels_wrapper';
COMMENT ON FUNCTION ha.synchronize_labels() IS
    'internal: gives residency rules their security labels, and makes rules of labels that have none';
REVOKE ALL ON FUNCTION ha.restore_rows(regclass, jsonb), ha.restore_rule(regclass, boolean, text, text[]),
    ha.merge_restored_member(), ha.synchronize_labels() FROM PUBLIC;
SELECT ha.synchronize_labels();

-- Row filters that raise an error -----------------------------------------------------------------------------

CREATE FUNCTION ha.filter_accepts(relation oid, row_filter text, fields record) RETURNS boolean
    LANGUAGE c STABLE STRICT
    AS 'MODULE_PATHNAME', 'filter_accepts_wrapper';
COMMENT ON FUNCTION ha.filter_accepts(oid, text, record) IS
    'internal: whether a row filter accepts a row with these values in the columns that it reads; false if it raises an error';
-- Queries that run as the owner of a table call it.
GRANT EXECUTE ON FUNCTION ha.filter_accepts(oid, text, record) TO PUBLIC;

CREATE FUNCTION ha.filter_condition(relation oid, row_filter text) RETURNS text
    LANGUAGE c STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'filter_condition_wrapper';
COMMENT ON FUNCTION ha.filter_condition(oid, text) IS 'internal: a row filter as a condition that raises no error';

CREATE FUNCTION ha.residency_condition(relation oid, subscriber integer) RETURNS text
    LANGUAGE c STABLE STRICT SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'residency_condition_wrapper';
COMMENT ON FUNCTION ha.residency_condition(oid, integer) IS
    'internal: the same for the rows that residency rules let a group have; NULL if that is all';
REVOKE ALL ON FUNCTION ha.filter_condition(oid, text), ha.residency_condition(oid, integer) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.filter_condition(oid, text), ha.residency_condition(oid, integer) TO ha_replication;
-- Joins that do not finish -----------------------------------------------------------------------------------

ALTER TABLE ha.joins ADD COLUMN dsn text;
COMMENT ON COLUMN ha.joins.dsn IS 'where this group asks how the join stands. NULL if it must not end the join by itself';

ALTER TABLE ha.schema_state ADD COLUMN provisional boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN ha.schema_state.provisional IS
    'multi-master was woken for a join that has not finished. It becomes dormant again unless one does';

CREATE OR REPLACE FUNCTION ha.ddl_start_at(ddl_position bigint, mode text) RETURNS void
    LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp
    AS $$
    DELETE FROM ha.ddl_log;
    UPDATE ha.ddl_vote SET holder = NULL, attempt = NULL, known_position = 0;
    UPDATE ha.schema_state SET ddl_position = $1, automatic = $2 IN ('automatic', 'dormant'), suspended_by = NULL,
                               dormant = $2 = 'dormant', waking = false, woken_by_join = false, provisional = false;
$$;

-- Dissolving --------------------------------------------------------------------------------------------------

CREATE TABLE ha.woken_sequences (
    relation regclass PRIMARY KEY,
    original jsonb NOT NULL
);
COMMENT ON TABLE ha.woken_sequences IS 'internal: how waking found each sequence, so that dissolving can restore it';

-- Switchover --------------------------------------------------------------------------------------------------

COMMENT ON FUNCTION ha.switchover(name, timestamptz) IS
    'makes target the primary (NULL: the best standby) without data loss or a rewind, and returns a description of '
    'the outcome. It runs now, or at the time given in at. It waits until the logical slots are synchronized to the '
    'target, and fails if they are not. Under failover_scope = region, a target in another region takes the votes '
    'there. A call with at => ''infinity'' cancels a scheduled switchover; if there is none, it withdraws a switch of '
    'regions that is still moving its votes';

-- Forced promotion --------------------------------------------------------------------------------------------

CREATE FUNCTION ha.explain_promotion(OUT kind text, OUT message text) RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED ROWS 6 SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'explain_promotion_wrapper';
REVOKE ALL ON FUNCTION ha.explain_promotion() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.explain_promotion() TO pg_monitor;

CREATE FUNCTION ha.lost_commits_read(OUT xid xid, OUT lsn pg_lsn, OUT committed_at timestamptz, OUT top_xid xid,
                                     OUT database_oid oid)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'lost_commits_read_wrapper';
COMMENT ON FUNCTION ha.lost_commits_read() IS 'internal: what ha.lost_commits is made of';
REVOKE ALL ON FUNCTION ha.lost_commits_read() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.lost_commits_read() TO pg_monitor;

CREATE VIEW ha.lost_commits AS
    SELECT l.xid, l.lsn, l.committed_at, l.top_xid, d.datname AS database
      FROM ha.lost_commits_read() l LEFT JOIN pg_catalog.pg_database d ON d.oid = l.database_oid;
COMMENT ON VIEW ha.lost_commits IS
    'on a member that has returned after a forced promotion: the transactions and subtransactions that it had '
    'committed and the new primary lacks. The list stays after the member has been rewound';
COMMENT ON COLUMN ha.lost_commits.xid IS
    'the transaction or subtransaction; the rows that it wrote have it as their xmin. NULL once this member has rejoined';
COMMENT ON COLUMN ha.lost_commits.lsn IS 'where the commit record begins in this member''s former WAL';
COMMENT ON COLUMN ha.lost_commits.committed_at IS 'when it was committed; the client may never have been told so';
COMMENT ON COLUMN ha.lost_commits.top_xid IS 'the top-level transaction; the same as xid unless that is a subtransaction';
COMMENT ON COLUMN ha.lost_commits.database IS 'the database in which it ran; NULL if that no longer exists';
REVOKE ALL ON ha.lost_commits FROM PUBLIC;
GRANT SELECT ON ha.lost_commits TO pg_monitor;

-- Result columns of functions ---------------------------------------------------------------------------------

-- PostgreSQL has no comment on a result column. Each line after the first of these comments describes one, and
-- `cargo xtask docs` makes a table of them. The E of the first literal holds for those that continue it.

COMMENT ON FUNCTION ha.doctor() IS
   E'checks this server''s configuration and health and its connection to each known peer; on a primary it includes '
    'the findings of the other members. Returns one row per check'
    '\ncheck_name: what was checked, with the name of the member, node or subscription that it concerns'
    '\nok: false if the check has failed, which is called a finding'
    '\nfound: what the check has found'
    '\nwanted: what it expects'
    '\nhint: what to do about a finding; NULL if there is no advice';
COMMENT ON FUNCTION ha.explain_failover() IS
   E'returns one row per member: whether it could be promoted now and why, according to this member''s information'
    '\nnode_name: the name of the member'
    '\neligible: true if it could be promoted now'
    '\nreason: why it could or could not. On the primary, this includes what ha.doctor() finds on an eligible member'
    '\ntimeline: the timeline of its WAL; NULL if unknown'
    '\nflush_lsn: the end of the WAL that it has on disk; NULL if unknown'
    '\nbytes_behind: the bytes of WAL that it lacks, up to the furthest position of the primary that any member '
    'knows; NULL if unknown'
    '\npriority: its priority, as set with ha.node_set(); a higher one is preferred';
COMMENT ON FUNCTION ha.explain_promotion() IS
   E'says what ha.promote(force => true) would do on this member now; changes nothing'
    '\nkind: step (one thing that the call would do, in order), loss (the commits that may be lost), warning, or '
    'obstacle (a reason for which the call would be refused)'
    '\nmessage: the step, loss, warning or obstacle, in words';
COMMENT ON FUNCTION ha.explain_join() IS
   E'lists what a join of another group would mean for this database, with one row per object'
    '\neffect: blocks (the join would be refused), changes (this database will behave differently), leaves (the data '
    'will be sent to the new group) or stays local (it will not be replicated)'
    '\ndescription: what will happen, in words'
    '\nobject: the table, sequence or other object that it concerns; NULL if it concerns no single object';
COMMENT ON FUNCTION ha.node_info() IS
   E'returns one row about the local node. Raises an error if the database is not a node'
    '\nnode_id: the node''s id, from 1 to 1023'
    '\nnode_name: the node''s name'
    '\ngroup_name: the group that the node belongs to'
    '\nsystem_identifier: PostgreSQL''s system identifier of the server, which standbys share with their primary'
    '\ndbname: the name of this database'
    '\nextension_version: the version of the extension in this database. The library can be newer until ALTER '
    'EXTENSION pg_ha UPDATE'
    '\nprotocol_version: the highest version of the change stream''s protocol that the library supports';
COMMENT ON FUNCTION ha.copy_states() IS
   E'returns one row per running table copy'
    '\nsubscription_id: the id of the subscription that copies the table'
    '\ntable_id: the id of the table''s row in ha.subscription_tables. It is not the table''s OID'
    '\nphase: starting, copying, indexing (all rows have arrived) or catchup (the changes since the copy began are '
    'being applied)'
    '\ncopy_rows: the rows copied so far'
    '\ncopy_bytes: the bytes of table data copied so far'
    '\nstarted_at: when the copy began'
    '\npid: the process id of the tablesync worker, which may copy several tables; NULL until it has started';
COMMENT ON FUNCTION ha.repset_add_tables(name, text) IS
   E'adds every table that matches a psql pattern to a replication set. If the set replicates updates or deletes, '
    'tables without a key are added to default_insert_only instead in schema mode manual. Returns one row per table'
    '\nrelation: the table. A partition has no row if its root matches too'
    '\nset_name: the set that the table is in now; NULL if it was skipped'
    '\nreason: what was done: added, already in the set, or skipped, with the cause. It also says if only inserts are '
    'sent';
COMMENT ON FUNCTION ha.sub_show_status(name) IS
   E'returns the status and configuration of one subscription, or of all if the name is NULL'
    '\nsubscription_name: the name of the subscription'
    '\nstatus: initializing, copying, replicating, waiting, disabled, down (the provider is unreachable) or failed, '
    'as in ha.status_subscriptions, whose last_error has the cause'
    '\nprovider_node: the member of the provider''s group that sends the changes, or last did'
    '\nprovider_dsn: the connection string that currently reaches the provider, with the password masked'
    '\nslot_name: the subscription''s replication slot on the provider'
    '\nreplication_sets: the provider''s replication sets whose changes the subscription receives'
    '\nforward_origins: the other nodes whose changes the provider passes on, or {all}; empty if it sends only its '
    'own';
COMMENT ON FUNCTION ha.sub_show_table(name, regclass) IS
   E'returns how far a subscription has got with the copy of a table'
    '\nnspname: the table''s schema'
    '\nrelname: the table''s name'
    '\nstatus: initializing, copying, catchup, replicating or failed. A table for which no copy was requested is '
    'replicating';
COMMENT ON FUNCTION ha.check_foreign_keys(regclass) IS
   E'returns the rows of this node that violate a foreign key from or to the relation (NULL: of any table). It reads '
    'the tables with the caller''s privileges'
    '\nrelation: the table that has the foreign key and the row'
    '\nconstraint_name: the name of the foreign key'
    '\nkey: the values of the row''s primary key and of its foreign key';
COMMENT ON FUNCTION ha.exception_retry(bigint) IS
   E'retries the quarantined transaction that contains the exception, or all pending ones in commit order if '
    'exception_id is NULL, and returns one row per transaction. Each is applied in its own transaction with its '
    'original origin and commit timestamp, so newer rows are not overwritten. Do not call it from a transaction that '
    'holds locks on the affected tables'
    '\nexception_id: the id that was passed, or else that of one of the transaction''s changes in ha.exceptions'
    '\nok: true if the transaction is applied, by this call or earlier'
    '\nmessage: applied, or it was applied before; otherwise the error, or why it was not retried';
COMMENT ON FUNCTION ha.table_diff(regclass, name) IS
   E'compares a table (NULL: all replicated tables) with another node (NULL: all) while they are in use, and returns '
    'the rows that differ. A change that is still on its way is no difference. The caller must be able to read the '
    'table on both nodes'
    '\nrelation: the table'
    '\nnode_name: the other node'
    '\nkind: missing_local (only the other node has the row), missing_remote (only this node has it), differs, or '
    'undecided (it was never seen equal, but kept changing)'
    '\nkey: the values of the row''s key; NULL if the table has none'
    '\nlocal_row: the row on this node; NULL if it is missing here'
    '\nremote_row: the row on the other node; NULL if it is missing there';
COMMENT ON FUNCTION ha.table_repair(regclass, name, boolean) IS
   E'makes a table equal on all nodes, or with dry_run only returns what it would do. With a source, that node''s '
    'rows win. Without one, the newer of two rows wins and missing rows are skipped. A concurrent write is never '
    'replaced. The repair commits on each node; a rollback does not undo it'
    '\nnode_name: the node on which the row is changed'
    '\nkey: the values of the row''s key'
    '\naction: insert, update or delete. For a row that is left alone it is skip, with the cause: needs a source, '
    'undecided, or changed meanwhile';
COMMENT ON FUNCTION ha.schema_diff(name) IS
   E'returns the objects that differ between this database and the group of a node, or all other groups. Compares '
    'names, types, kinds, owners, privileges, comments, options and definitions'
    '\nnode_name: the other node'
    '\nobject: the kind and name of the object, such as "column public.orders.total"'
    '\ndifference: how it differs, such as "is integer here, but bigint there". Here means this node, and there the '
    'other';

-- Privileges --------------------------------------------------------------------------------------------------

-- Keep this section last.

DO $privileges$
DECLARE
    extension pg_extension := (SELECT e FROM pg_extension e WHERE extname = 'pg_ha');
BEGIN
    EXECUTE current_setting('pg_ha_script.default_privileges');

    -- A GRANT in a script records all privileges on the object as the extension's own. pg_dump would then leave out
    -- those that an administrator has granted. From PostgreSQL 17 on, the record depends on its roles.
    UPDATE pg_init_privs i
       SET initprivs = ARRAY(SELECT item FROM unnest(i.initprivs) item
                              WHERE EXISTS (SELECT FROM aclexplode(ARRAY[item]) a
                                             WHERE a.grantee IN (0, a.grantor, 'pg_monitor'::regrole, 'ha_replication'::regrole)))
      FROM pg_depend d
     WHERE (d.classid, d.objid, d.refobjid, d.deptype) = (i.classoid, i.objoid, extension.oid, 'e')
       AND EXISTS (SELECT FROM aclexplode(i.initprivs) a
                    WHERE a.grantee NOT IN (0, a.grantor, 'pg_monitor'::regrole, 'ha_replication'::regrole));
    DELETE FROM pg_shdepend s USING pg_depend d, pg_init_privs i
     WHERE s.deptype = 'i' AND s.dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
       AND (d.classid, d.objid, d.refobjid, d.deptype) = (s.classid, s.objid, extension.oid, 'e')
       AND (i.classoid, i.objoid, i.objsubid) = (s.classid, s.objid, s.objsubid)
       AND NOT EXISTS (SELECT FROM aclexplode(i.initprivs) a WHERE s.refobjid IN (a.grantor, a.grantee));
END
$privileges$;
