-- pg_ha 0.7.0 to 0.8.0.
--
-- A new installation runs the earlier scripts and then this one, so that it has the same definitions as an upgraded one.
-- The 0.8.0 library also runs on the previous catalog, until this script has run.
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

-- Members -----------------------------------------------------------------------------------------------------

COMMENT ON FUNCTION ha.node_set(name, text, text) IS
    'sets an option of a node: dsn, region, priority (0 to 1000; the highest is preferred and 0 is never promoted), '
    'nofailover (on: never promoted automatically), nosync (on: commits never wait for it), noloadbalance (on: gets no '
    'reads from routers, and fails the HTTP check /replica), reporting (on: all three, and no vote; its own read port '
    'still leads to it) or weight (0 to 1000, default 100: its share of the routers'' reads). A new dsn also applies to '
    'the local subscription to that node''s group, which reconnects';
COMMENT ON COLUMN ha.nodes.options IS
    'the options nofailover, nosync, noloadbalance, reporting and weight, if ha.node_set() has set them. pg_ha may add '
    'keys of its own';

CREATE FUNCTION ha.failover_is_paused()
    RETURNS boolean
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'failover_is_paused_wrapper';
COMMENT ON FUNCTION ha.failover_is_paused() IS 'internal: whether ha.pause() is in force in a group of several';
REVOKE ALL ON FUNCTION ha.failover_is_paused() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.failover_is_paused() TO pg_monitor;

CREATE FUNCTION ha.recent_findings()
    RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'recent_findings_wrapper';
COMMENT ON FUNCTION ha.recent_findings() IS
    'internal: the findings of the monitor''s last doctor and their age, or NULL if the caller is to run ha.doctor()';
REVOKE ALL ON FUNCTION ha.recent_findings() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.recent_findings() TO pg_monitor;

-- Access rules and the document -------------------------------------------------------------------------------

CREATE FUNCTION ha.access_add(address text, database text = NULL, role text = 'all', method text = 'scram-sha-256',
                              options text = NULL, type text = NULL, rule_number integer = NULL)
    RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'access_add_wrapper';
COMMENT ON FUNCTION ha.access_add(text, text, text, text, text, text, integer) IS
    'adds a rule to pg_hba.conf of all present and future members of the group, and returns false if it has that rule. The '
    'arguments have the syntax of that file. By default the rule is for the replicated databases and postgres, requires TLS '
    'from other hosts if the server has it, and comes last. One with the method reject is for all databases and '
    'connections, and follows the nodes'' rules. It needs a quorum, and refuses to cut off the members or the caller. A '
    'rollback does not undo it';
REVOKE ALL ON FUNCTION ha.access_add(text, text, text, text, text, text, integer) FROM PUBLIC;

CREATE FUNCTION ha.access_drop(address text, database text = NULL, role text = NULL, type text = NULL)
    RETURNS integer
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'access_drop_wrapper';
COMMENT ON FUNCTION ha.access_drop(text, text, text, text) IS
    'removes the group''s access rules for an address, or only what they say of a database, a role or a type. Returns how '
    'many rules it has changed. Otherwise like ha.access_add()';
REVOKE ALL ON FUNCTION ha.access_drop(text, text, text, text) FROM PUBLIC;

CREATE FUNCTION ha.access_read()
    RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'access_read_wrapper';
COMMENT ON FUNCTION ha.access_read() IS 'internal: the rows of ha.access';
REVOKE ALL ON FUNCTION ha.access_read() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.access_read() TO pg_monitor;

CREATE VIEW ha.access AS
    SELECT number::integer AS rule_number, rule ->> 'kind' AS type, rule ->> 'databases' AS database,
           rule ->> 'roles' AS role, rule ->> 'address' AS address, rule ->> 'method' AS method,
           nullif(rule ->> 'options', '') AS options
      FROM jsonb_array_elements(ha.access_read()) WITH ORDINALITY r (rule, number);
COMMENT ON VIEW ha.access IS
    'the group''s access rules, in the syntax of pg_hba.conf. It is empty while the members'' lines are not known to be alike';
COMMENT ON COLUMN ha.access.rule_number IS 'the place of the rule, from 1; the first that matches decides';
COMMENT ON COLUMN ha.access.type IS 'host, hostssl, hostnossl, hostgssenc or hostnogssenc';
COMMENT ON COLUMN ha.access.database IS 'the databases, separated by commas';
COMMENT ON COLUMN ha.access.role IS 'the roles, separated by commas';
COMMENT ON COLUMN ha.access.address IS 'a network, a host name or a keyword';
COMMENT ON COLUMN ha.access.method IS 'the method of authentication, or reject';
COMMENT ON COLUMN ha.access.options IS 'the method''s options, with secrets masked; NULL if none';
GRANT SELECT ON ha.access TO pg_monitor;

CREATE FUNCTION ha.access_lines()
    RETURNS text
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'access_lines_wrapper';
COMMENT ON FUNCTION ha.access_lines() IS
    'internal: the group''s access rules with their secrets; NULL while the members'' lines are not known to be alike';
REVOKE ALL ON FUNCTION ha.access_lines() FROM PUBLIC;

CREATE FUNCTION ha.access_replace(expected text, lines text)
    RETURNS text
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'access_replace_wrapper';
COMMENT ON FUNCTION ha.access_replace(text, text) IS
    'internal: replaces all access rules, and returns the running members that lack them; NULL if they were not as expected';
REVOKE ALL ON FUNCTION ha.access_replace(text, text) FROM PUBLIC;

CREATE FUNCTION ha.config_document()
    RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'config_document_wrapper';
COMMENT ON FUNCTION ha.config_document() IS 'internal: what pg_ha config show prints';
REVOKE ALL ON FUNCTION ha.config_document() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.config_document() TO pg_monitor;

CREATE FUNCTION ha.config_plan(wanted jsonb)
    RETURNS jsonb
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'config_plan_wrapper';
COMMENT ON FUNCTION ha.config_plan(jsonb) IS 'internal: checks a file for pg_ha config apply, and returns the changes';
REVOKE ALL ON FUNCTION ha.config_plan(jsonb) FROM PUBLIC;

-- Backups -----------------------------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION ha.backup_configure(driver text = NULL, location text = NULL, schedule text = 'unchanged',
                                               retention interval = NULL, verify_schedule text = 'unchanged')
    RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_configure_wrapper';
COMMENT ON FUNCTION ha.backup_configure(text, text, text, interval, text) IS
    'turns backups on for the group, or changes them. An omitted argument keeps its value; at first, backups are daily, '
    'verified weekly and kept for 7 days. driver is directory, pgbackrest or command. The schedules are in cron syntax '
    'and UTC; NULL means on demand only. retention is how far back a restore can go, and is required for a location '
    'that has backups already. Needs archive_mode, and sets archive_command on all members unless the user has one. It '
    'runs programs as the server''s user, so grant it as you would superuser. A rollback does not undo it';

CREATE FUNCTION ha.restore_step(step jsonb)
    RETURNS jsonb
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'restore_step_wrapper';
COMMENT ON FUNCTION ha.restore_step(jsonb) IS
    'internal: takes a step of "pg_ha restore --group", or none for NULL, and returns how the restore stands';
REVOKE ALL ON FUNCTION ha.restore_step(jsonb) FROM PUBLIC;

-- Conflicts ---------------------------------------------------------------------------------------------------

ALTER TABLE ha.forgotten_deletes ADD COLUMN relations oid[];
COMMENT ON TABLE ha.forgotten_deletes IS
    'records tombstones that were pruned early, because of ha.max_dead_rows, while older changes could still arrive. '
    'Such changes are quarantined if they would create a row in one of those tables';
COMMENT ON COLUMN ha.forgotten_deletes.relations IS 'the tables whose tombstones were pruned; NULL if any may be';
COMMENT ON VIEW ha.dead_rows IS
    'tombstones: deleted keys that are recorded because an older change of the row may still arrive. Each is kept '
    'until all origins'' earlier changes have been applied, within the limit ha.max_dead_rows';
COMMENT ON COLUMN ha.exceptions.spool_file IS
    'the file in which an earlier release has stored a large transaction, on the primary of that time; otherwise NULL';

-- Imports -----------------------------------------------------------------------------------------------------

CREATE FUNCTION ha.import_login()
    RETURNS text
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'import_login_wrapper';
COMMENT ON FUNCTION ha.import_login() IS 'internal: the login to the source of an import, with its password';
REVOKE ALL ON FUNCTION ha.import_login() FROM PUBLIC;

CREATE FUNCTION ha.import_login_set(dsn text, is_local boolean)
    RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'import_login_set_wrapper';
COMMENT ON FUNCTION ha.import_login_set(text, boolean) IS
    'internal: keeps that login in the members'' state directories, or only in this session; NULL removes it';
REVOKE ALL ON FUNCTION ha.import_login_set(text, boolean) FROM PUBLIC;

-- The owner's choices for several groups ----------------------------------------------------------------------

ALTER TABLE ha.schema_state
    ADD has_level boolean NOT NULL DEFAULT false,
    ADD defers_level boolean NOT NULL DEFAULT false,
    ADD awaits_clients boolean NOT NULL DEFAULT false,
    ADD has_local_large_objects boolean NOT NULL DEFAULT false,
    ADD join_sends_large_objects boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN ha.schema_state.has_level IS 'the owner has named a consistency level, which further groups inherit';
COMMENT ON COLUMN ha.schema_state.defers_level IS 'a group has joined for a major upgrade, without a level';
COMMENT ON COLUMN ha.schema_state.awaits_clients IS 'this is that group, and it refuses writes until it gets the clients';
COMMENT ON COLUMN ha.schema_state.has_local_large_objects IS 'the owner has turned the replication of large objects off';
COMMENT ON COLUMN ha.schema_state.join_sends_large_objects IS 'a join has turned it on, and it ends with multi-master';
UPDATE ha.schema_state SET has_level = true WHERE EXISTS (SELECT FROM ha.subscription_catalog);

ALTER TABLE ha.join_state ADD consistency text, ADD unlogged text;

CREATE TABLE ha.local_unlogged (relation regclass PRIMARY KEY);
COMMENT ON TABLE ha.local_unlogged IS 'internal: the unlogged relations of which each group is meant to have its own';

CREATE TABLE ha.token_contact (only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row), at timestamptz NOT NULL);
COMMENT ON TABLE ha.token_contact IS 'internal: a time at which this group knew that it was not removed from the cluster';

-- GRANT names this function without its arguments, so there can be only one. It keeps the former one's grantees.
DO $node_join$
DECLARE
    grants text := (
        SELECT string_agg(format('GRANT EXECUTE ON FUNCTION ha.node_join TO %s %s;',
                                 CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END,
                                 CASE WHEN a.is_grantable THEN 'WITH GRANT OPTION' END), '')
          FROM pg_proc p, aclexplode(p.proacl) a
         WHERE p.oid = 'ha.node_join(text, name, text, text)'::regprocedure AND a.grantee <> p.proowner);
BEGIN
    PERFORM set_config('pg_ha_script.node_join', coalesce(grants, ''), true);
END
$node_join$;
DROP FUNCTION ha.node_join(text, name, text, text);
CREATE FUNCTION ha.node_join(existing_dsn text, node_name name, local_dsn text, region text = NULL,
                             consistency text = NULL, unlogged text = NULL)
    RETURNS integer
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'node_join_on_terms_wrapper';
COMMENT ON FUNCTION ha.node_join(text, name, text, text, text, text) IS
    'makes the current, empty database a new writable group of the cluster that existing_dsn belongs to, and returns '
    'its node id. After the commit a worker copies roles, schema and rows from that node, and subscribes both ways with '
    'every group. Local writes are refused until it has finished. local_dsn is how other nodes reach this database. A '
    'first join needs consistency (synchronous, strict or eventual) unless the cluster has a level, and unlogged (logged '
    'or local) if it has such tables';
REVOKE ALL ON FUNCTION ha.node_join FROM PUBLIC;
DO $node_join$ BEGIN EXECUTE current_setting('pg_ha_script.node_join'); END $node_join$;

COMMENT ON FUNCTION ha.node_accept_writes() IS
    'lets a node take writes on its own: one that was parted, has moved its clients, or has restarted with a token and '
    'waits to hear from the other groups. Returns false if none of these applies';

-- Event triggers ----------------------------------------------------------------------------------------------

-- Each trigger adds to the cost of every DROP, so one does the work of four.

DROP EVENT TRIGGER ha_forget_dropped_levels;
DROP EVENT TRIGGER ha_forget_dropped_rules;
DROP EVENT TRIGGER ha_forget_dropped_sequences;
DROP FUNCTION ha.forget_dropped_levels(), ha.forget_dropped_rules(), ha.forget_dropped_sequences();

CREATE OR REPLACE FUNCTION ha.forget_dropped_tables() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    tables oid[];
    sequences oid[];
    dropped record;
    lost record;
    found_detail text;
BEGIN
    -- The library skips this function while its tables are empty: src/hooks/idle_triggers.rs lists them.
    -- As arrays, by which indexes are searched: a join would read all of a large set for each dropped table.
    SELECT array_agg(objid) FILTER (WHERE object_type IN ('table', 'materialized view')),
           array_agg(objid) FILTER (WHERE object_type = 'sequence')
      INTO tables, sequences
      FROM pg_event_trigger_dropped_objects() WHERE NOT is_temporary;
    DELETE FROM ha.table_consistency WHERE relation = ANY (tables);
    DELETE FROM ha.exempt_tables WHERE relation = ANY (tables);
    DELETE FROM ha.residency_rules WHERE relation = ANY (tables);
    DELETE FROM ha.sequence_kinds WHERE relation = ANY (sequences);
    FOR dropped IN
        SELECT * FROM pg_event_trigger_dropped_objects() WHERE object_type IN ('table column', 'schema') AND NOT is_temporary
    LOOP
        IF dropped.object_type = 'schema' THEN
            DELETE FROM ha.local_schemas WHERE schema_name = dropped.address_names[1];
        ELSE
            UPDATE ha.residency_rules SET columns = array_remove(columns, dropped.address_names[3])
             WHERE relation = dropped.objid AND dropped.address_names[3] = ANY (columns);
        END IF;
    END LOOP;
    DELETE FROM ha.column_merge_rules r WHERE r.relation = ANY (tables);
    DELETE FROM ha.conflict_resolvers r WHERE r.relation = ANY (tables);
    DELETE FROM ha.column_merge_rules r
     USING pg_event_trigger_dropped_objects() d
     WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objsubid > 0
       AND r.relation = d.objid AND r.column_number = d.objsubid;
    FOR lost IN
        DELETE FROM ha.conflict_resolvers r
         USING pg_event_trigger_dropped_objects() d
         WHERE d.classid = 'pg_catalog.pg_proc'::pg_catalog.regclass AND r.function = d.objid
     RETURNING r.relation, r.conflict_type, d.object_identity
    LOOP
        RAISE WARNING 'conflicts of type % of table % are no longer decided by a function', lost.conflict_type, lost.relation
            USING DETAIL = format('Function %s was dropped.', lost.object_identity),
                  HINT = 'They are decided as ha.conflict_resolution says, unless ha.table_set_conflict names another resolver.';
    END LOOP;
    DELETE FROM ha.replication_set_tables t WHERE t.relation = ANY (tables);
    DELETE FROM ha.row_versions v WHERE v.relation = ANY (tables);
    DELETE FROM ha.dead_row_entries d WHERE d.relation = ANY (tables);
    DELETE FROM ha.waiting_row_entries w WHERE w.relation = ANY (tables) OR w.held_by = ANY (tables);
    DELETE FROM ha.replication_set_sequences t WHERE t.relation = ANY (sequences);
    DELETE FROM ha.sequence_states s WHERE s.relation = ANY (sequences);
    -- A table may stay without the index by which its rows are found. Most indexes go with their tables: only where one
    -- went by itself, or a column did, is there a look. As ha.check_altered_tables, not without the library, nor on
    -- replicas.
    IF current_setting('ha.node_name', true) IS NULL OR current_setting('session_replication_role') = 'replica'
       OR NOT EXISTS (SELECT FROM pg_event_trigger_dropped_objects() d
                       WHERE d.object_type = 'index' AND (d.original OR d.normal) OR d.objsubid > 0)
    THEN
        RETURN;
    END IF;
    -- Whose index it was is not told any more, but that table is locked. CONCURRENTLY locks it less, and has committed
    -- all but its end by now: an error would leave an index that is good for nothing.
    FOR lost IN
        SELECT t.set_id, t.relation, bool_or(l.mode = 'AccessExclusiveLock') AS refusable
          FROM pg_locks l
          JOIN pg_class c ON c.oid = l.relation
          JOIN ha.replication_set_tables t
            ON t.relation = c.oid OR t.relation IN (SELECT relid FROM pg_partition_ancestors(c.oid))
         WHERE l.pid = pg_backend_pid() AND l.mode IN ('AccessExclusiveLock', 'ShareUpdateExclusiveLock')
           AND CASE c.relreplident
               WHEN 'i' THEN NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisreplident)
               -- The primary key went with a column whose type was dropped. ALTER TABLE has a look of its own.
               WHEN 'd' THEN tg_tag <> 'ALTER TABLE'
                             AND EXISTS (SELECT FROM pg_event_trigger_dropped_objects() d
                                          WHERE d.objid = c.oid AND d.objsubid > 0)
                             AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary)
               ELSE false END
         GROUP BY 1, 2 ORDER BY 2, 1
    LOOP
        BEGIN
            PERFORM ha.repset_check_table(lost.set_id, lost.relation);
        EXCEPTION WHEN object_not_in_prerequisite_state THEN
            GET STACKED DIAGNOSTICS found_detail = PG_EXCEPTION_DETAIL;
            IF lost.refusable AND current_setting('check_function_bodies')::boolean THEN
                RAISE;
            END IF;
            RAISE WARNING USING MESSAGE = SQLERRM, DETAIL = found_detail, ERRCODE = SQLSTATE,
                HINT = 'Its updates and deletes are not sent until it has a replica identity.';
        END;
    END LOOP;
END
$$;
COMMENT ON FUNCTION ha.forget_dropped_tables() IS
    'event trigger: removes dropped tables and sequences from their replication sets, and deletes what pg_ha has stored '
    'about dropped objects';

-- Work for each table or statement ----------------------------------------------------------------------------

-- In PL/pgSQL, which keeps its plan.
CREATE OR REPLACE FUNCTION ha.hide_triggers(triggers oid[]) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off AS $$
BEGIN
    WITH RECURSIVE family (oid) AS (
        SELECT oid FROM pg_trigger
         WHERE oid = ANY (triggers)
           AND (tgfoid = 'ha.merge_columns()'::regprocedure AND tgname = '~ha_merge_columns'
                OR tgfoid = 'ha.remember_delete()'::regprocedure AND tgname ~ '^ha_remember_delete_\d+$')
        UNION
        SELECT d.objid FROM family f
          JOIN pg_depend d ON d.refclassid = 'pg_trigger'::regclass AND d.refobjid = f.oid AND d.deptype = 'P')
    UPDATE pg_trigger SET tgisinternal = true, tgenabled = 'O'
     WHERE oid = ANY (ARRAY(SELECT oid FROM family)) AND NOT tgisinternal;
END
$$;

-- Each freeze looks for tables that are being copied.
CREATE INDEX subscription_tables_not_ready ON ha.subscription_tables (table_id) WHERE state <> 'ready';

-- Large objects -----------------------------------------------------------------------------------------------

-- obj_description() would be planned again for each object.
CREATE OR REPLACE VIEW ha.large_object_access AS
    SELECT m.oid AS large_object, m.lomowner::pg_catalog.regrole AS owner, acl.grantees, acl.grantors,
           CASE WHEN m.lomacl IS NOT NULL THEN coalesce(acl.privileges, '{}') END AS privileges,
           (SELECT d.description FROM pg_catalog.pg_description d
             WHERE d.objoid = m.oid AND d.classoid = 'pg_catalog.pg_largeobject'::pg_catalog.regclass::pg_catalog.oid
               AND d.objsubid = 0) AS comment
      FROM pg_catalog.pg_largeobject_metadata m,
           LATERAL (SELECT array_agg(grantee::pg_catalog.regrole ORDER BY place),
                           array_agg(grantor::pg_catalog.regrole ORDER BY place), array_agg(letters ORDER BY place)
                      FROM (SELECT grantee, grantor, min(ordinality) AS place,
                                   string_agg(CASE privilege_type WHEN 'SELECT' THEN 'r' ELSE 'w' END
                                              || CASE WHEN is_grantable THEN '*' ELSE '' END, '' ORDER BY ordinality) AS letters
                              FROM pg_catalog.aclexplode(m.lomacl) WITH ORDINALITY
                             GROUP BY grantee, grantor) item) acl (grantees, grantors, privileges);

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
