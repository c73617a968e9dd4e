-- pg_ha 0.5.0 to 0.6.0.
--
-- A new installation runs the earlier scripts and then this one, so that it has the same definitions as an upgraded one.
-- The 0.6.0 library also runs on the earlier catalogs, until this script has run.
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

-- Digests and values of rows ----------------------------------------------------------------------------------

-- A digest of a key confirms a guess, so it is shown only to those who may read the table.
CREATE OR REPLACE VIEW ha.dead_rows AS
    SELECT d.relation::regclass AS relation, CASE WHEN r.readable AND d.key <> '' THEN d.key END AS key,
           coalesce(d.committed_at, pg_catalog.pg_xact_commit_timestamp(d.writer)) AS deleted_at,
           CASE WHEN d.committed_at IS NOT NULL THEN d.origin
                ELSE (SELECT o.node_id FROM ha.origin_ids o
                       WHERE o.roident = (pg_catalog.pg_xact_commit_timestamp_origin(d.writer)).roident) END AS origin
      FROM (SELECT e.relation, e.key, e.committed_at, e.origin, e.xmin AS writer
              FROM ha.dead_row_entries e WHERE e.keys IS NULL
            UNION ALL
            SELECT e.relation,
                   CASE WHEN substr(e.keys, p.start + 1, 7) <> decode('00000000000000', 'hex')
                        THEN substr(e.keys, p.start, 16)
                        ELSE (SELECT substr(sha256(textsend(length(n)::text || ':' || n)), 1, 16)
                                FROM (VALUES (('x' || encode(substr(e.keys, p.start + 8, 8), 'hex'))
                                              ::bit(64)::bigint::text)) packed (n)) END,
                   e.committed_at, e.origin, e.xmin
              FROM ha.dead_row_entries e, pg_catalog.generate_series(1, pg_catalog.octet_length(e.keys), 16) p (start)
             WHERE e.keys IS NOT NULL) d
     CROSS JOIN LATERAL (
         SELECT CASE WHEN pg_catalog.has_table_privilege(d.relation, 'SELECT')
                     THEN NOT pg_catalog.row_security_active(d.relation)
                     -- There is no such table here.
                     ELSE pg_catalog.has_table_privilege(d.relation, 'SELECT') IS NULL
                          AND EXISTS (SELECT FROM pg_catalog.pg_roles o
                                       WHERE o.rolname = current_user AND (o.rolsuper OR o.rolbypassrls)
                                         AND pg_catalog.pg_has_role('pg_read_all_data', 'USAGE')) END AS readable) r;
COMMENT ON COLUMN ha.dead_rows.key IS
    'a digest of the row''s key; NULL for a TRUNCATE, and unless the user has SELECT on the whole table and is not '
    'subject to row security on it';

CREATE OR REPLACE VIEW ha.waiting_rows AS
    SELECT w.relation::regclass AS relation,
           CASE WHEN r.readable THEN pg_catalog.jsonb_object(w.columns, w."values") END AS "row",
           w.committed_at, w.origin, w.since AS waiting_since, CASE WHEN r.readable THEN w.key END AS key
      FROM ha.waiting_row_entries w
     CROSS JOIN LATERAL (
         SELECT coalesce(pg_catalog.has_table_privilege(w.relation, 'SELECT')
                         AND NOT pg_catalog.row_security_active(w.relation), false) AS readable) r;
COMMENT ON COLUMN ha.waiting_rows.key IS 'a digest of the row''s key; NULL where row is';

REVOKE SELECT ON ha.row_versions FROM pg_monitor;
GRANT SELECT (relation, committed_at, origin, holds_for) ON ha.row_versions TO pg_monitor;

-- The error of a deferred constraint is stored with the transaction's last change, but may quote any of its rows.
CREATE OR REPLACE VIEW ha.exceptions AS
    WITH changes AS NOT MATERIALIZED (
        SELECT c.*, CASE WHEN pg_catalog.has_table_privilege(k.oid, 'SELECT')
                     THEN NOT pg_catalog.row_security_active(k.oid)
                     -- There is no such table here.
                     ELSE pg_catalog.has_table_privilege(k.oid, 'SELECT') IS NULL
                          AND EXISTS (SELECT FROM pg_catalog.pg_roles o
                                       WHERE o.rolname = current_user AND (o.rolsuper OR o.rolbypassrls)
                                         AND pg_catalog.pg_has_role('pg_read_all_data', 'USAGE')) END AS readable
          FROM ha.exception_changes c
          LEFT JOIN pg_catalog.pg_namespace n ON n.nspname = c.nspname
          LEFT JOIN pg_catalog.pg_class k ON k.relnamespace = n.oid AND k.relname = c.relname)
    SELECT c.exception_id, t.at, t.subscription_name,
           quote_ident(c.nspname) || '.' || quote_ident(c.relname) AS relation, c.operation, t.remote_xid, t.remote_lsn,
           t.remote_origin, CASE WHEN c.readable THEN c."row" END AS "row",
           CASE WHEN c.readable THEN c.old_key END AS old_key, c.sqlstate,
           CASE WHEN e.readable THEN c.message ELSE ha.visible_error(c.message, c.sqlstate, false) END AS message,
           t.attempts, t.state,
           CASE WHEN e.readable THEN c.detail END AS detail, t.transaction_id, t.remote_commit_ts, c.waits_for,
           t.tried_at, t.finished_at, c.omitted,
           CASE WHEN t.spooled THEN format('exception-%s-%s', t.subscription_id, t.transaction_id) END AS spool_file
      FROM ha.exception_transactions t
      JOIN changes c USING (transaction_id)
     CROSS JOIN LATERAL (
         SELECT CASE WHEN c.readable AND coalesce(c.message, c.detail) IS NOT NULL
                     THEN (SELECT bool_and(other.readable) FROM changes other
                            WHERE other.transaction_id = c.transaction_id) END AS readable) e;

-- The library keeps these columns from pg_read_all_data (src/node/catalog_access.rs). Statistics would show them.
DO $statistics$
DECLARE
    closed record;
BEGIN
    FOR closed IN
        SELECT a.attrelid::regclass AS relation, a.attname, a.attnum
          FROM (VALUES ('added_columns', '{value}'::name[]), ('applied_changes', '{changes}'),
                       ('conflict_history', '{key,local_row,remote_row}'), ('copy_errors', '{error}'),
                       ('ddl_job_catalog', '{entry,error,detail}'), ('ddl_log', '{command,entry}'),
                       ('ddl_trials', '{failure}'), ('dead_row_entries', '{key,keys}'),
                       ('exception_changes', '{change,row,old_key,message,detail,row_digests}'),
                       ('join_state', '{message,detail,hint}'), ('kept_changes', '{frame}'), ('row_versions', '{key}'),
                       ('waiting_row_entries', '{key,values,rivals}')) t (name, columns)
          JOIN pg_attribute a ON a.attrelid = ('ha.' || t.name)::regclass AND a.attname = ANY (t.columns)
    LOOP
        EXECUTE format('ALTER TABLE %s ALTER %I SET STATISTICS 0', closed.relation, closed.attname);
        DELETE FROM pg_statistic WHERE starelid = closed.relation AND staattnum = closed.attnum;
    END LOOP;
END
$statistics$;

-- 0.5.0 has left some errors of copies whole in this table, which pg_monitor reads. ha.copy_errors has them too.
UPDATE ha.subscription_tables
   SET last_error = concat_ws(' ', '(text withheld)', substring(last_error FROM '\[SQLSTATE [0-9A-Z]{5}\]'))
 WHERE table_id IN (SELECT table_id FROM ha.copy_errors WHERE error = last_error);

-- Moving several databases -------------------------------------------------------------------------------------

CREATE FUNCTION ha.move_databases(node_name name, further_dsns text[], timeout interval DEFAULT '10 s') RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'move_databases_wrapper';
COMMENT ON FUNCTION ha.move_databases(name, text[], interval) IS
    'internal: ha.move_clients() for this database and further ones of the server, in one step';
REVOKE ALL ON FUNCTION ha.move_databases(name, text[], interval) FROM PUBLIC;

-- Rehearsal of a join ------------------------------------------------------------------------------------------

CREATE FUNCTION ha.rehearse_copy(relation text, lines text, is_automatic boolean) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'rehearse_copy_wrapper';
COMMENT ON FUNCTION ha.rehearse_copy(text, text, boolean) IS
    'internal: copies rows into a table as a join does, and rolls that back';
REVOKE ALL ON FUNCTION ha.rehearse_copy(text, text, boolean) FROM PUBLIC;

CREATE FUNCTION ha.rehearse_analyze(relation text) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'rehearse_analyze_wrapper';
COMMENT ON FUNCTION ha.rehearse_analyze(text) IS
    'internal: refreshes and analyzes a relation as a join does, and rolls that back';
REVOKE ALL ON FUNCTION ha.rehearse_analyze(text) FROM PUBLIC;

-- Several backup repositories ---------------------------------------------------------------------------------

CREATE OR REPLACE VIEW ha.backups AS
    SELECT * FROM pg_catalog.jsonb_to_recordset(ha.backups_read()) AS backup (
        backup_id bigint, node_name name, kind text, state text, started_at timestamptz, finished_at timestamptz,
        timeline integer, start_lsn pg_lsn, stop_lsn pg_lsn, bytes bigint, verified_at timestamptz,
        restore_time interval, error text, label text, verification text, progress text, repository text);
COMMENT ON COLUMN ha.backups.repository IS
    'the repository of pgBackRest that it is in, such as repo1; NULL with the other drivers';

CREATE OR REPLACE VIEW ha.status_archive AS
    SELECT * FROM pg_catalog.jsonb_to_recordset(ha.archive_read()) AS archive (
        archived_through text, segments_waiting bigint, gaps integer, last_error text, recoverable_from timestamptz,
        recoverable_to timestamptz, driver text, location text, schedule text, retention interval,
        next_backup_at timestamptz, last_backup_at timestamptz, last_verified_at timestamptz, backup_overdue boolean,
        verification_overdue boolean, repositories jsonb);
COMMENT ON COLUMN ha.status_archive.repositories IS
    'an object with a key for each repository of pgBackRest, such as repo1; NULL with the other drivers. Each has its '
    'own archived_through, segments_waiting, recoverable_from, recoverable_to, last_backup_at, last_verified_at, '
    'backup_overdue and verification_overdue, and an error if it cannot be read or has lost files';

COMMENT ON FUNCTION ha.backup_start() IS
    'queues a backup and returns its id, or that of a backup that is already waiting to start. With several '
    'repositories it queues one for each, and returns the first id';
COMMENT ON FUNCTION ha.backup_verify(bigint) IS
    'queues the verification of a backup (NULL: the newest completed one of each repository) and returns that backup''s '
    'id, or the first one''s. A member restores it in a scratch directory, replays the archive to the present and runs '
    'pg_amcheck';
COMMENT ON FUNCTION ha.backup_wait(bigint, interval) IS
    'waits for a backup, and for its verification if one is queued. Returns false after the timeout, and raises an '
    'error if either has failed. An id that was returned for several repositories stands for the backups in all';

-- Import ------------------------------------------------------------------------------------------------------

CREATE TABLE ha.import_state (
    kind       text PRIMARY KEY,
    state      jsonb NOT NULL,
    source_dsn text
);
ALTER TABLE ha.import_state ALTER state SET STATISTICS 0, ALTER source_dsn SET STATISTICS 0;
COMMENT ON TABLE ha.import_state IS 'internal: how far the command pg_ha import has got';

-- Upgrades in place -------------------------------------------------------------------------------------------

CREATE FUNCTION ha.retirement() RETURNS text
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'retirement_wrapper';
COMMENT ON FUNCTION ha.retirement() IS 'internal: why the group is retired, or NULL';
REVOKE ALL ON FUNCTION ha.retirement() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.retirement() TO ha_replication;

CREATE FUNCTION ha.set_retirement(reason text) RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'set_retirement_wrapper';
COMMENT ON FUNCTION ha.set_retirement(text) IS
    'internal: retires the group in its log, for an upgrade in place; NULL ends the retirement';
REVOKE ALL ON FUNCTION ha.set_retirement(text) FROM PUBLIC;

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
