-- pg_ha 0.1.0 to 0.2.0.
--
-- A new installation runs pg_ha--0.1.0.sql and then this script, so that it has the same definitions as an upgraded one.
-- The 0.2.0 library also runs on the 0.1.0 catalog, until this script has run.
--
-- A new function is executable by PUBLIC unless it is revoked here: put its REVOKE and GRANT beside it.

\echo Use "ALTER EXTENSION pg_ha UPDATE" to load this file. \quit

-- Locks -------------------------------------------------------------------------------------------------------

-- Appliers and sessions use these tables in any order. Waiting for one while holding another could deadlock, so take
-- all of them or none.
DO $lock$
DECLARE
    configured text := current_setting('lock_timeout');
BEGIN
    PERFORM set_config('lock_timeout', '100ms', true);
    FOR attempt IN 1..100 LOOP
        BEGIN
            LOCK TABLE ha.waiting_row_entries, ha.dead_row_entries, ha.row_versions, ha.applied_changes,
                ha.conflict_resolvers, ha.column_merge_rules;
            PERFORM set_config('lock_timeout', configured, true);
            RETURN;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            PERFORM pg_sleep(0.2);
        END;
    END LOOP;
    RAISE 'could not lock the tables of extension "pg_ha"'
        USING ERRCODE = 'lock_not_available', DETAIL = 'Other transactions kept using them.',
              HINT = 'Try again when long transactions, table copies and pg_dump have finished.';
END
$lock$;

-- Publications ------------------------------------------------------------------------------------------------

-- A publication FOR ALL TABLES includes our tables, and PostgreSQL then rejects UPDATE and DELETE on any of them that has
-- no replica identity. Keep these statements before all other DDL, and in this order: the event triggers write here.
ALTER TABLE ha.waiting_row_entries REPLICA IDENTITY FULL;
ALTER TABLE ha.dead_row_entries REPLICA IDENTITY FULL;
ALTER TABLE ha.row_versions REPLICA IDENTITY FULL;
ALTER TABLE ha.applied_changes REPLICA IDENTITY FULL;

-- Resolver functions by name ----------------------------------------------------------------------------------

-- pg_upgrade gives functions new OIDs, and rejects tables with a regprocedure column.
ALTER TABLE ha.conflict_resolvers RENAME TO resolver_catalog;
ALTER TABLE ha.resolver_catalog RENAME CONSTRAINT conflict_resolvers_pkey TO resolver_catalog_pkey;
ALTER TABLE ha.resolver_catalog ADD function_schema name, ADD function_name name, ADD altered_function oid;
UPDATE ha.resolver_catalog r SET function_schema = n.nspname, function_name = p.proname
  FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
 WHERE p.oid = r.function;
COMMENT ON TABLE ha.resolver_catalog IS 'what ha.conflict_resolvers shows, with functions by name';
COMMENT ON COLUMN ha.resolver_catalog.altered_function IS
    'the function''s OID when a function or schema was last altered; used only during that command';

CREATE VIEW ha.conflict_resolvers AS
    SELECT r.relation, r.conflict_type, r.resolver,
           (SELECT p.oid::regprocedure
              FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
             WHERE n.nspname = r.function_schema AND p.proname = r.function_name
               -- text, jsonb, timestamptz, name, jsonb, timestamptz, name
               AND p.proargtypes = '25 3802 1184 19 3802 1184 19') AS function
      FROM ha.resolver_catalog r;
COMMENT ON VIEW ha.conflict_resolvers IS
    'the resolver for each table and conflict type; change it with ha.table_set_conflict. Other conflicts follow ha.conflict_resolution';
GRANT SELECT ON ha.conflict_resolvers TO pg_monitor, ha_replication;

ALTER TABLE ha.resolver_catalog DROP function;
ALTER TABLE ha.resolver_catalog ADD CHECK (resolver = 'function' OR function_name IS NULL);

CREATE FUNCTION ha.insert_resolver() RETURNS trigger
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
    AS $$
BEGIN
    INSERT INTO ha.resolver_catalog (relation, conflict_type, resolver, function_schema, function_name)
    SELECT NEW.relation, NEW.conflict_type, NEW.resolver, n.nspname, p.proname
      FROM (SELECT) one
      LEFT JOIN pg_proc p ON p.oid = NEW.function
      LEFT JOIN pg_namespace n ON n.oid = p.pronamespace;
    RETURN NEW;
END
$$;
COMMENT ON FUNCTION ha.insert_resolver() IS 'trigger: inserts into ha.conflict_resolvers, as dumps of version 0.1.0 also do';
CREATE TRIGGER insert_resolver INSTEAD OF INSERT ON ha.conflict_resolvers
    FOR EACH ROW EXECUTE FUNCTION ha.insert_resolver();

CREATE FUNCTION ha.track_resolvers() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    lost record;
BEGIN
    CASE tg_event
    WHEN 'ddl_command_start' THEN
        UPDATE ha.resolver_catalog r SET altered_function = v.function
          FROM ha.conflict_resolvers v
         WHERE (v.relation, v.conflict_type) = (r.relation, r.conflict_type)
           AND r.altered_function IS DISTINCT FROM v.function::oid;
    WHEN 'ddl_command_end' THEN
        UPDATE ha.resolver_catalog r SET function_schema = n.nspname, function_name = p.proname
          FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
         WHERE p.oid = r.altered_function AND (r.function_schema, r.function_name) <> (n.nspname, p.proname);
    ELSE
        FOR lost IN
            DELETE FROM ha.resolver_catalog r
             USING pg_event_trigger_dropped_objects() d, ha.conflict_resolvers v
             WHERE d.classid = 'pg_proc'::regclass AND d.address_names = ARRAY[r.function_schema, r.function_name]::text[]
               AND (v.relation, v.conflict_type) = (r.relation, r.conflict_type) AND v.function IS NULL
         RETURNING r.relation, r.conflict_type, d.object_identity
        LOOP
            RAISE WARNING 'conflicts of type % of table % are no longer decided by a function', lost.conflict_type, lost.relation
                USING DETAIL = format('Function %s was dropped.', lost.object_identity),
                      HINT = 'They are decided as ha.conflict_resolution says, unless ha.table_set_conflict names another resolver.';
        END LOOP;
    END CASE;
END
$$;
COMMENT ON FUNCTION ha.track_resolvers() IS 'event trigger: keeps ha.resolver_catalog current when a function is renamed, moved or dropped';
CREATE EVENT TRIGGER ha_resolvers_before_alter ON ddl_command_start
    WHEN TAG IN ('ALTER FUNCTION', 'ALTER ROUTINE', 'ALTER SCHEMA', 'ALTER EXTENSION') EXECUTE FUNCTION ha.track_resolvers();
CREATE EVENT TRIGGER ha_resolvers_after_alter ON ddl_command_end
    WHEN TAG IN ('ALTER FUNCTION', 'ALTER ROUTINE', 'ALTER SCHEMA', 'ALTER EXTENSION') EXECUTE FUNCTION ha.track_resolvers();
CREATE EVENT TRIGGER ha_resolvers_after_drop ON sql_drop EXECUTE FUNCTION ha.track_resolvers();
ALTER EVENT TRIGGER ha_resolvers_before_alter ENABLE ALWAYS;
ALTER EVENT TRIGGER ha_resolvers_after_alter ENABLE ALWAYS;
ALTER EVENT TRIGGER ha_resolvers_after_drop ENABLE ALWAYS;
REVOKE ALL ON FUNCTION ha.insert_resolver(), ha.track_resolvers() FROM PUBLIC;

-- Triggers on users' tables are internal ----------------------------------------------------------------------

-- pg_dump leaves internal triggers out, so a dump of a table restores into any database. PostgreSQL has no SQL to
-- create one, does not give one to a new partition, and does not restore one. These functions do that.

CREATE FUNCTION ha.hide_triggers(triggers oid[]) RETURNS void
    LANGUAGE sql SET search_path = pg_catalog, pg_temp
    AS $$
    WITH RECURSIVE family (oid) AS (
        SELECT oid FROM pg_trigger
         WHERE oid = ANY (triggers)
           AND (tgfoid = 'ha.merge_columns()'::regprocedure AND tgname = '~ha_merge_columns'
                OR tgfoid = 'ha.remember_delete()'::regprocedure AND tgname ~ '^ha_remember_delete_\d+$')
        UNION
        SELECT d.objid FROM family f
          JOIN pg_depend d ON d.refclassid = 'pg_trigger'::regclass AND d.refobjid = f.oid AND d.deptype = 'P')
    UPDATE pg_trigger SET tgisinternal = true WHERE oid = ANY (ARRAY(SELECT oid FROM family)) AND NOT tgisinternal
$$;
COMMENT ON FUNCTION ha.hide_triggers(oid[]) IS
    'internal: marks those of these triggers that are pg_ha''s as internal, with their clones on partitions';

CREATE FUNCTION ha.maintain_triggers() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    missing record;
    clone oid;
BEGIN
    IF tg_tag = 'CREATE TRIGGER' THEN
        PERFORM ha.hide_triggers(ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands()));
        RETURN;
    END IF;
    FOR missing IN
        WITH changed AS (SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_class'::regclass)
        SELECT g.oid, g.tgname, g.tgfoid::regproc AS function, i.inhrelid::regclass AS partition,
               CASE g.tgname WHEN '~ha_merge_columns' THEN 'BEFORE INSERT' ELSE 'AFTER DELETE' END AS event,
               ARRAY(SELECT quote_literal(argument)
                       FROM string_to_table(encode(g.tgargs, 'escape'), E'\\000') argument WHERE argument <> '') AS arguments
          FROM (SELECT inhparent, inhrelid FROM pg_inherits JOIN changed ON inhrelid = objid
                 UNION
                SELECT inhparent, inhrelid FROM pg_inherits JOIN changed ON inhparent = objid) i
          JOIN pg_class c ON c.oid = i.inhrelid AND c.relispartition
          JOIN pg_trigger g ON g.tgrelid = i.inhparent AND g.tgisinternal
                           AND g.tgfoid IN ('ha.merge_columns()'::regprocedure, 'ha.remember_delete()'::regprocedure)
         WHERE NOT EXISTS (SELECT FROM pg_trigger k WHERE k.tgrelid = i.inhrelid AND k.tgparentid = g.oid)
    LOOP
        EXECUTE format('CREATE TRIGGER %I %s OR UPDATE ON %s FOR EACH ROW EXECUTE FUNCTION %s(%s)', missing.tgname,
                       missing.event, missing.partition, missing.function, array_to_string(missing.arguments, ', '));
        -- What PostgreSQL records for a clone: it goes with its parent trigger, and when the partition is detached.
        UPDATE pg_trigger SET tgparentid = missing.oid WHERE tgrelid = missing.partition AND tgname = missing.tgname
            RETURNING oid INTO clone;
        INSERT INTO pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
        VALUES ('pg_trigger'::regclass, clone, 0, 'pg_trigger'::regclass, missing.oid, 0, 'P'),
               ('pg_trigger'::regclass, clone, 0, 'pg_class'::regclass, missing.partition, 0, 'S');
    END LOOP;
END
$$;
COMMENT ON FUNCTION ha.maintain_triggers() IS
    'event trigger: makes pg_ha''s triggers on tables internal, and clones them to new partitions';
CREATE EVENT TRIGGER ha_add_triggers ON ddl_command_end
    WHEN TAG IN ('CREATE TRIGGER', 'CREATE TABLE', 'ALTER TABLE', 'CREATE SCHEMA') EXECUTE FUNCTION ha.maintain_triggers();
ALTER EVENT TRIGGER ha_add_triggers ENABLE ALWAYS;

SELECT ha.hide_triggers(ARRAY(SELECT oid FROM pg_catalog.pg_trigger WHERE NOT tgisinternal));

CREATE FUNCTION ha.create_missing_triggers() RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    wanted record;
BEGIN
    FOR wanted IN
        SELECT * FROM (
            SELECT m.relation, 'ha_remember_delete_' || m.relation::oid AS name, 'AFTER DELETE' AS event,
                   'ha.remember_delete'::regproc AS function, '' AS arguments
              FROM ha.replication_set_tables m JOIN pg_class c ON c.oid = m.relation
             WHERE m.include_partitions OR c.relkind = 'r'
             UNION
            SELECT r.relation, '~ha_merge_columns', 'BEFORE INSERT', 'ha.merge_columns'::regproc,
                   coalesce(string_agg(r.column_number::text, ', ' ORDER BY r.column_number) FILTER (WHERE r.rule = 'delta'), '')
              FROM ha.column_merge_rules r JOIN pg_class c ON c.oid = r.relation
             GROUP BY r.relation) t
         -- A partition gets the trigger of its parent, and then needs none of its own.
         ORDER BY (SELECT count(*) FROM pg_partition_ancestors(t.relation))
    LOOP
        CONTINUE WHEN EXISTS (SELECT FROM pg_trigger WHERE tgrelid = wanted.relation AND tgfoid = wanted.function);
        EXECUTE format('CREATE TRIGGER %I %s OR UPDATE ON %s FOR EACH ROW EXECUTE FUNCTION %s(%s)', wanted.name,
                       wanted.event, wanted.relation, wanted.function, wanted.arguments);
        EXECUTE format('ALTER TRIGGER %I ON %s DEPENDS ON EXTENSION pg_ha', wanted.name, wanted.relation);
    END LOOP;
END
$$;
COMMENT ON FUNCTION ha.create_missing_triggers() IS
    'creates the triggers that tables in replication sets or with merge rules lack, as after pg_upgrade';

CREATE FUNCTION ha.restore_triggers() RETURNS trigger
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
    AS $$
BEGIN
    -- A dump made with --inserts brings the rules of a table one by one.
    IF tg_table_name = 'column_merge_rules' THEN
        DECLARE
            relation regclass;
        BEGIN
            FOR relation IN SELECT DISTINCT g.tgrelid FROM restored r
                              JOIN pg_trigger g ON g.tgrelid = r.relation AND g.tgname = '~ha_merge_columns'
            LOOP
                EXECUTE format('DROP TRIGGER "~ha_merge_columns" ON %s', relation);
            END LOOP;
        END;
    END IF;
    PERFORM ha.create_missing_triggers();
    RETURN NULL;
END
$$;
COMMENT ON FUNCTION ha.restore_triggers() IS 'trigger: creates the triggers for sets and rules that a dump restores';
-- Dumps turn check_function_bodies off.
CREATE TRIGGER restore_triggers AFTER INSERT ON ha.replication_set_tables
    WHEN (NOT pg_catalog.current_setting('check_function_bodies')::boolean) EXECUTE FUNCTION ha.restore_triggers();
CREATE TRIGGER restore_triggers AFTER INSERT ON ha.column_merge_rules REFERENCING NEW TABLE AS restored
    WHEN (NOT pg_catalog.current_setting('check_function_bodies')::boolean) EXECUTE FUNCTION ha.restore_triggers();

CREATE FUNCTION ha.warn_of_replaced_tables() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    dropped text;
BEGIN
    IF current_setting('check_function_bodies')::boolean OR NOT EXISTS (SELECT FROM ha.node_catalog) THEN
        RETURN;
    END IF;
    FOR dropped IN
        SELECT d.object_identity FROM pg_event_trigger_dropped_objects() d
         WHERE d.object_type = 'table' AND d.objid IN (SELECT relation FROM ha.replication_set_tables)
    LOOP
        RAISE WARNING 'table % is no longer replicated', dropped
            USING DETAIL = 'A dropped table leaves its replication sets and loses its merge rules and resolvers.',
                  HINT = 'If the restore creates it again, add it with ha.repset_add_table() and set its rules.';
    END LOOP;
END
$$;
COMMENT ON FUNCTION ha.warn_of_replaced_tables() IS 'event trigger: warns when pg_restore --clean drops a replicated table';
-- Event triggers fire in the order of their names; ha_forget_dropped_tables must come later.
CREATE EVENT TRIGGER ha_check_dropped_tables ON sql_drop WHEN TAG IN ('DROP TABLE')
    EXECUTE FUNCTION ha.warn_of_replaced_tables();
REVOKE ALL ON FUNCTION ha.hide_triggers(oid[]), ha.maintain_triggers(), ha.create_missing_triggers(),
    ha.restore_triggers(), ha.warn_of_replaced_tables() FROM PUBLIC;

-- Changes that stay on one node -------------------------------------------------------------------------------

-- Without a unique index, so that sessions that add the same row do not wait for each other.
CREATE TABLE ha.unsent_changes (
    relation  oid NOT NULL,
    operation text NOT NULL,
    first_at  timestamptz NOT NULL
);
ALTER TABLE ha.unsent_changes REPLICA IDENTITY FULL;
COMMENT ON TABLE ha.unsent_changes IS
    'tables on which an UPDATE, DELETE or TRUNCATE ran that none of their replication sets sends. ha.doctor() reports them until their rows here are deleted';
COMMENT ON COLUMN ha.unsent_changes.relation IS 'the table that is a member of the sets';
COMMENT ON COLUMN ha.unsent_changes.operation IS 'UPDATE, DELETE or TRUNCATE';
COMMENT ON COLUMN ha.unsent_changes.first_at IS 'when it first happened';
GRANT SELECT ON ha.unsent_changes TO pg_monitor;

-- The library keeps row versions across a rewrite by itself, also where event triggers do not fire.
DROP EVENT TRIGGER ha_keep_versions;
COMMENT ON FUNCTION ha.keep_versions() IS 'internal: no longer used';
COMMENT ON FUNCTION ha.note_rewrite(oid) IS 'internal: no longer used';
