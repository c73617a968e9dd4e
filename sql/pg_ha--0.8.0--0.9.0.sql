-- pg_ha 0.8.0 to 0.9.0.
--
-- A new installation runs the earlier scripts and then this one, so that it has the same definitions as an upgraded one.
-- The 0.9.0 library also runs on the previous catalog, until this script has run.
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

-- Configuration files -----------------------------------------------------------------------------------------

CREATE TABLE ha.applied_files (number bigint PRIMARY KEY, digest text NOT NULL);
COMMENT ON TABLE ha.applied_files IS 'internal: the last files that "pg_ha up" has applied to this group; the present one has the highest number';

CREATE FUNCTION ha.config_in_effect()
    RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'config_in_effect_wrapper';
COMMENT ON FUNCTION ha.config_in_effect() IS 'internal: what pg_ha config show prints; it asks all members';
REVOKE ALL ON FUNCTION ha.config_in_effect() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.config_in_effect() TO pg_monitor;
COMMENT ON FUNCTION ha.config_document() IS 'internal: the part of the document that the group stores';

CREATE FUNCTION ha.config_step(step jsonb)
    RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'config_step_wrapper';
COMMENT ON FUNCTION ha.config_step(jsonb) IS 'internal: makes a change of pg_ha config apply that has no other function';
REVOKE ALL ON FUNCTION ha.config_step(jsonb) FROM PUBLIC;

-- Merge rules and resolvers -----------------------------------------------------------------------------------

COMMENT ON FUNCTION ha.column_set_merge(regclass, name, text) IS
    'sets how concurrent changes of a column are combined: last_update (the latest value wins), delta (differences '
    'are summed, and an insert adds its value), max or min (the value only grows or only shrinks while the row '
    'exists). In schema mode automatic the rule holds in all groups, which must be reachable; in mode manual, set it on '
    'every node. The table gets the trigger "~ha_merge_columns". delta is equivalent to '
    'ALTER TABLE ... ALTER COLUMN ... SET (LOG_OLD_VALUE = true)';

-- Triggers that fire on applied changes -----------------------------------------------------------------------

CREATE TABLE ha.replica_triggers (relation regclass, trigger_name name, PRIMARY KEY (relation, trigger_name));
COMMENT ON TABLE ha.replica_triggers IS 'internal: the triggers and rules that are meant to fire on applied changes; an event trigger has the relation 0';

-- Functions with a new argument -------------------------------------------------------------------------------

-- The argument has a default, so there can be only one function of each name. It keeps the former one's grantees.
DO $grantees$
DECLARE
    grants text := (
        SELECT string_agg(format('GRANT EXECUTE ON FUNCTION ha.%I TO %s %s;', p.proname,
                                 CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END,
                                 CASE WHEN a.is_grantable THEN 'WITH GRANT OPTION' END), '')
          FROM pg_proc p, aclexplode(p.proacl) a
         WHERE p.pronamespace = 'ha'::regnamespace AND p.proname IN ('backup_configure', 'node_set', 'rejoin')
           AND a.grantee <> p.proowner);
BEGIN
    PERFORM set_config('pg_ha_script.grants', coalesce(grants, ''), true);
END
$grantees$;

DROP FUNCTION ha.node_set(name, text, text);
CREATE FUNCTION ha.node_set(node_name name, option text, value text, force boolean = false) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'node_set_with_consent_wrapper';
COMMENT ON FUNCTION ha.node_set(name, text, text, boolean) IS
    'sets an option of a node: dsn, region, priority (0 to 1000; the highest is preferred and 0 is never promoted), '
    'nofailover (on: never promoted automatically), nosync (on: commits never wait for it), noloadbalance (on: gets no '
    'reads from routers, and fails the HTTP check /replica), reporting (on: all three, and no vote; its own read port '
    'still leads to it) or weight (0 to 1000, default 100: its share of the routers'' reads). A new dsn also applies to '
    'the local subscription to that node''s group, which reconnects. A change that takes the group''s automatic failover '
    'away needs force';

DROP FUNCTION ha.rejoin(name);
CREATE FUNCTION ha.rejoin(node_name name = NULL, discard boolean = false) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'rejoin_with_consent_wrapper';
COMMENT ON FUNCTION ha.rejoin(name, boolean) IS
    'readmits a member that a forced promotion left in an older generation; call it on that member or on the primary. '
    'It needs discard unless the member has found that it has no commit that the primary lacks. '
    'For any other member it retries a postponed rejoin now, and on a stand-alone node that lost its state directory '
    'it recovers the node''s identity. Returns a description of the outcome';

DROP FUNCTION ha.backup_configure(text, text, text, interval, text);
CREATE FUNCTION ha.backup_configure(driver text = NULL, location text = NULL, schedule text = 'unchanged',
                                    retention interval = NULL, verify_schedule text = 'unchanged',
                                    key_file text = 'unchanged')
    RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_configure_with_key_wrapper';
COMMENT ON FUNCTION ha.backup_configure(text, text, text, interval, text, text) IS
    'turns backups on for the group, or changes them. An omitted argument keeps its value; at first, backups are daily, '
    'verified weekly and kept for 7 days. driver is directory, pgbackrest or command. The schedules are in cron syntax '
    'and UTC; NULL means on demand only. retention is how far back a restore can go, and is required for a location '
    'that has backups already. With key_file, a file of age-keygen on each member, the driver directory encrypts to its '
    'first key; NULL ends that. Needs archive_mode, and sets archive_command on all members unless the user has one. It '
    'runs programs as the server''s user, so grant it as you would superuser. A rollback does not undo it';

REVOKE ALL ON FUNCTION ha.backup_configure, ha.node_set, ha.rejoin FROM PUBLIC;
DO $grantees$ BEGIN EXECUTE current_setting('pg_ha_script.grants'); END $grantees$;

-- For the command ---------------------------------------------------------------------------------------------

CREATE FUNCTION ha.explain_switchover(target name, OUT successor name, OUT obstacle text) RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED SET search_path = pg_catalog, pg_temp ROWS 1
    AS 'MODULE_PATHNAME', 'explain_switchover_wrapper';
COMMENT ON FUNCTION ha.explain_switchover(name) IS
    'internal: the member that ha.switchover() would promote now, or why it would be refused';
REVOKE ALL ON FUNCTION ha.explain_switchover(name) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.explain_switchover(name) TO pg_monitor;

CREATE FUNCTION ha.explain_standbys(OUT node_name name, OUT eligible boolean, OUT reason text, OUT bytes_behind bigint,
                                    OUT priority integer, OUT lacks text) RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED SET search_path = pg_catalog, pg_temp ROWS 3
    AS 'MODULE_PATHNAME', 'explain_standbys_wrapper';
COMMENT ON FUNCTION ha.explain_standbys() IS
    'internal: like ha.explain_failover(), with what each standby would lack as the primary';
REVOKE ALL ON FUNCTION ha.explain_standbys() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.explain_standbys() TO pg_monitor;

CREATE FUNCTION ha.router_stalls() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'router_stalls_wrapper';
COMMENT ON FUNCTION ha.router_stalls() IS 'internal: the pools whose clients wait, as routers have told this primary';
REVOKE ALL ON FUNCTION ha.router_stalls() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.router_stalls() TO pg_monitor;

CREATE FUNCTION ha.backup_start_full() RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_start_full_wrapper';
COMMENT ON FUNCTION ha.backup_start_full() IS 'internal: like ha.backup_start(), for "pg_ha backup --full"';
REVOKE ALL ON FUNCTION ha.backup_start_full() FROM PUBLIC;

-- The report --------------------------------------------------------------------------------------------------

CREATE FUNCTION ha.report() RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'report_wrapper';
COMMENT ON FUNCTION ha.report() IS
    'the group''s health, on any member: the verdict that pg_ha status and the status page show, the members, the '
    'candidates for a failover, the procedure that is under way, the findings, the backups and the other groups. It '
    'waits for no other server. What this member cannot see is null';
REVOKE ALL ON FUNCTION ha.report() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.report() TO pg_monitor;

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
