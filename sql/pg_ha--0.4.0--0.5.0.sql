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

-- Columns of type oid -----------------------------------------------------------------------------------------

-- vacuumlo reads every column of type oid as references to large objects. It stops at a table that it may not read, and
-- keeps an orphan whose OID it finds.
CREATE DOMAIN ha.object_id AS oid;
COMMENT ON DOMAIN ha.object_id IS 'an OID that refers to no large object';

-- ALTER TABLE would need the views dropped, with their grants. It would also give the indexes new OIDs, under sessions
-- that have looked them up and wait for the lock.
DO $retype$
DECLARE
    tables constant regclass[] := '{ha.added_columns, ha.comparison_results, ha.ddl_job_catalog, ha.dead_row_entries,
        ha.origin_ids, ha.orphan_places, ha.resolver_catalog, ha.row_versions, ha.unsent_changes, ha.waiting_row_entries}';
    own_timeout constant text := current_setting('lock_timeout');
    views text[];
    others text;
    statement text;
BEGIN
    SELECT array_agg(DISTINCT format('CREATE OR REPLACE VIEW %s AS %s', v.oid::regclass, pg_get_viewdef(v.oid)))
               FILTER (WHERE v.oid IS NOT NULL),
           string_agg(DISTINCT pg_describe_object(d.classid, d.objid, 0), ', ') FILTER (WHERE v.oid IS NULL)
      INTO views, others
      FROM pg_attribute a
      JOIN pg_depend d ON d.refclassid = 'pg_class'::regclass AND (d.refobjid, d.refobjsubid) = (a.attrelid, a.attnum)
      LEFT JOIN pg_rewrite r ON d.classid = r.tableoid AND d.objid = r.oid
      LEFT JOIN pg_class v ON v.oid = r.ev_class AND v.relnamespace = 'ha'::regnamespace
     WHERE a.attrelid = ANY (tables) AND a.attnum > 0 AND a.atttypid = 'oid'::regtype
       AND d.classid NOT IN ('pg_class'::regclass, 'pg_constraint'::regclass);
    IF others IS NOT NULL THEN
        RAISE dependent_objects_still_exist USING
            MESSAGE = 'cannot change the columns of type oid in schema ha because other objects depend on them',
            DETAIL = format('They are: %s.', others),
            HINT = 'Drop them, and create them again after the update.';
    END IF;

    -- Workers lock these tables in other orders, so this gives its locks up before a deadlock is detected.
    PERFORM set_config('lock_timeout', '100ms', true);
    LOOP
        BEGIN
            EXECUTE format('LOCK TABLE %s', array_to_string(tables, ', '));
            WITH changed AS (
                UPDATE pg_attribute SET atttypid = 'ha.object_id'::regtype
                 WHERE attrelid = ANY (tables) AND attnum > 0 AND atttypid = 'oid'::regtype
             RETURNING attrelid, attnum, atttypid)
            INSERT INTO pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
            SELECT 'pg_class'::regclass, attrelid, attnum, 'pg_type'::regclass, atttypid, 0, 'n' FROM changed;
            -- A view's stored query has the types of the columns that it reads.
            FOREACH statement IN ARRAY views LOOP
                EXECUTE statement;
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            PERFORM pg_sleep(0.5);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', own_timeout, true);
END
$retype$;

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
