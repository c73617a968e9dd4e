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
     ORDER BY j.ddl_id;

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

CREATE OR REPLACE VIEW ha.status AS
    SELECT node_name, group_name, region, role, state, is_local, epoch, timeline, lsn, lag_bytes,
           replay_lag, sync_state, lease_remaining, last_seen,
           CASE WHEN version_num IS NOT NULL THEN version_num / 10000 || '.' || version_num % 10000 END AS pg_version,
           extension_version, clock_skew, ha.is_restart_pending(node_name) AS pending_restart,
           progress, bytes_done, bytes_total, last_error
      FROM ha.node_states() LEFT JOIN LATERAL ha.member_progress(node_name) ON true;
COMMENT ON COLUMN ha.status.progress IS
    'what a member that is rewinding or cloning does now, and for how long and why that has not advanced';
COMMENT ON COLUMN ha.status.bytes_done IS 'how much that member has copied';
COMMENT ON COLUMN ha.status.bytes_total IS 'how much it has to copy in all, as estimated';
COMMENT ON COLUMN ha.status.last_error IS
    'why a member of the local group is unreachable, failing or stalled, or why its last attempt to rejoin failed';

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
