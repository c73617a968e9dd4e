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
    UPDATE pg_trigger SET tgisinternal = true, tgenabled = 'O'
     WHERE oid = ANY (ARRAY(SELECT oid FROM family)) AND NOT tgisinternal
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
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '100ms'
    AS $$
DECLARE
    ruled regclass;
BEGIN
    -- This locks many tables while other jobs of pg_restore lock them in another order. As the victim of a deadlock it
    -- would lose the restored rows, so it gives its locks up early and tries again.
    LOOP
        BEGIN
            -- A dump made with --inserts brings the rules of a table one by one.
            IF tg_table_name = 'column_merge_rules' THEN
                FOR ruled IN SELECT DISTINCT g.tgrelid FROM restored r
                               JOIN pg_trigger g ON g.tgrelid = r.relation AND g.tgname = '~ha_merge_columns'
                LOOP
                    EXECUTE format('DROP TRIGGER "~ha_merge_columns" ON %s', ruled);
                END LOOP;
            END IF;
            PERFORM ha.create_missing_triggers();
            RETURN NULL;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            PERFORM pg_sleep(0.5);
        END;
    END LOOP;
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

-- Tombstone batches -------------------------------------------------------------------------------------------

-- Digests do not compress, and a batch fits into a page.
ALTER TABLE ha.dead_row_entries ADD keys bytea, ALTER keys SET STORAGE PLAIN;
COMMENT ON COLUMN ha.dead_row_entries.keys IS
    'in a batch, the digests of many deleted keys, 16 bytes each; key then only locates the batch in the index';

CREATE OR REPLACE VIEW ha.dead_rows AS
    SELECT d.relation::regclass AS relation, CASE WHEN d.key <> '' THEN d.key END AS key,
           coalesce(d.committed_at, pg_catalog.pg_xact_commit_timestamp(d.writer)) AS deleted_at,
           CASE WHEN d.committed_at IS NOT NULL THEN d.origin
                ELSE (SELECT o.node_id FROM ha.origin_ids o
                       WHERE o.roident = (pg_catalog.pg_xact_commit_timestamp_origin(d.writer)).roident) END AS origin
      FROM (SELECT e.relation, e.key, e.committed_at, e.origin, e.xmin AS writer
              FROM ha.dead_row_entries e WHERE e.keys IS NULL
            UNION ALL
            SELECT e.relation, pg_catalog.substr(e.keys, p.start, 16), e.committed_at, e.origin, e.xmin
              FROM ha.dead_row_entries e, pg_catalog.generate_series(1, pg_catalog.octet_length(e.keys), 16) p (start)
             WHERE e.keys IS NOT NULL) d;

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

-- Schema mode and replicated DDL -----------------------------------------------------------------------------

-- The event trigger must follow renamed columns where DDL is replayed, too.
ALTER EVENT TRIGGER ha_follow_altered_columns ENABLE ALWAYS;

CREATE TABLE ha.schema_state (
    only_row     boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    automatic    boolean NOT NULL DEFAULT false,
    ddl_position bigint NOT NULL DEFAULT 0,
    suspended_by name
);
INSERT INTO ha.schema_state DEFAULT VALUES;
COMMENT ON TABLE ha.schema_state IS 'one row: the schema mode of this node, and how far it has applied the cluster''s DDL';
COMMENT ON COLUMN ha.schema_state.ddl_position IS 'the ddl_id of the last entry of ha.ddl_history';
COMMENT ON COLUMN ha.schema_state.suspended_by IS 'the joining node for which DDL is suspended';

CREATE TABLE ha.ddl_vote (
    only_row       boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    holder         name,
    attempt        text,
    known_position bigint NOT NULL DEFAULT 0
);
INSERT INTO ha.ddl_vote DEFAULT VALUES;
COMMENT ON TABLE ha.ddl_vote IS 'one row: the other group that has this group''s vote for the DDL lock, if any, and its attempt';
COMMENT ON COLUMN ha.ddl_vote.known_position IS 'the highest DDL position that a request for the vote has named';

CREATE TABLE ha.ddl_log (
    ddl_id      bigint UNIQUE,
    at          timestamptz NOT NULL,
    origin_node name NOT NULL,
    role_name   name NOT NULL,
    command_tag text NOT NULL,
    command     text NOT NULL,
    state       text NOT NULL,
    entry       text NOT NULL
);
ALTER TABLE ha.ddl_log REPLICA IDENTITY FULL;
COMMENT ON TABLE ha.ddl_log IS 'what ha.ddl_history shows, with each entry as it was sent';

CREATE TABLE ha.added_columns (
    relation      oid,
    column_number integer,
    value         text,
    PRIMARY KEY (relation, column_number)
);
COMMENT ON TABLE ha.added_columns IS
    'columns that were added while a group was down, with the value that a change gets if it arrives without them';

CREATE VIEW ha.ddl_history AS
    SELECT ddl_id, at, origin_node, role_name, command_tag, command, state FROM ha.ddl_log ORDER BY ddl_id;
COMMENT ON VIEW ha.ddl_history IS 'the last 10,000 replicated DDL statements of all nodes. Passwords are masked';
COMMENT ON COLUMN ha.ddl_history.ddl_id IS
    'its place in the order of statements. In schema mode automatic it is the same on all nodes, and NULL for a '
    'statement from a provider in mode manual';
COMMENT ON COLUMN ha.ddl_history.at IS 'when the statement started on its origin';
COMMENT ON COLUMN ha.ddl_history.state IS
    'on this node: applied; building (CREATE INDEX CONCURRENTLY is still running); skipped; or unfrozen (applied after '
    'its freeze had ended, so rows that were written meanwhile may differ between nodes)';

CREATE FUNCTION ha.schema_mode() RETURNS text
    LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT CASE WHEN automatic THEN 'automatic' ELSE 'manual' END FROM ha.schema_state $$;
COMMENT ON FUNCTION ha.schema_mode() IS 'returns the schema mode: manual or automatic';

CREATE FUNCTION ha.cluster_create(node_name name, dsn text, region text = NULL) RETURNS integer
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'cluster_create_wrapper';
COMMENT ON FUNCTION ha.cluster_create(name, text, text) IS
    'makes this database, which may hold data, the first node of a cluster in schema mode automatic: all present and '
    'future tables and all DDL are replicated. The DSN must lead back to it. Returns the node''s id';

CREATE FUNCTION ha.ddl_position() RETURNS bigint
    LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
    AS $$ SELECT ddl_position FROM ha.schema_state $$;
COMMENT ON FUNCTION ha.ddl_position() IS 'returns the ddl_id of the last DDL that this node has applied';

CREATE FUNCTION ha.ddl_start_at(ddl_position bigint, mode text) RETURNS void
    LANGUAGE sql SET search_path = pg_catalog, pg_temp
    AS $$
    DELETE FROM ha.ddl_log;
    UPDATE ha.ddl_vote SET holder = NULL, attempt = NULL, known_position = 0;
    UPDATE ha.schema_state SET ddl_position = $1, automatic = $2 = 'automatic', suspended_by = NULL;
$$;
COMMENT ON FUNCTION ha.ddl_start_at(bigint, text) IS 'internal: gives a joining node the cluster''s DDL position and schema mode';

CREATE FUNCTION ha.ddl_suspend(node_name name) RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'ddl_suspend_wrapper';
COMMENT ON FUNCTION ha.ddl_suspend(name) IS
    'internal: suspends DDL in the cluster while a node joins, and returns the DDL position';

CREATE FUNCTION ha.ddl_resume(node_name name) RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'ddl_resume_wrapper';
COMMENT ON FUNCTION ha.ddl_resume(name) IS 'internal: ends ha.ddl_suspend. Returns false if DDL was not suspended for that node';

CREATE FUNCTION ha.ddl_forget(group_name name) RETURNS void
    LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
    UPDATE ha.ddl_vote SET holder = nullif(holder, $1), attempt = CASE WHEN holder <> $1 THEN attempt END, known_position = 0;
    UPDATE ha.schema_state SET suspended_by = NULL WHERE suspended_by = $1;
$$;
COMMENT ON FUNCTION ha.ddl_forget(name) IS
    'internal: takes this group''s vote back from a parted group, and ends a suspension of DDL for it';

CREATE FUNCTION ha.set_schema_mode(mode text) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'set_schema_mode_wrapper';
COMMENT ON FUNCTION ha.set_schema_mode(text) IS
    'sets the schema mode of the whole cluster. manual: DDL stays local, and tables are added to replication sets by '
    'hand. automatic: DDL and all tables are replicated, and sequences are interleaved; all groups must be reachable, '
    'subscribe to each other and have the same schema';

-- The command runs with the caller's rights and search path.
CREATE FUNCTION ha.replicate_ddl(command text, replication_sets text[] = '{ddl_sql}') RETURNS boolean
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'replicate_ddl_wrapper';
COMMENT ON FUNCTION ha.replicate_ddl(text, text[]) IS
    'runs DDL here and on the subscribers of these replication sets, in either schema mode. Returns true';

CREATE FUNCTION ha.ddl_catch_up(group_name name) RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'ddl_catch_up_wrapper';
COMMENT ON FUNCTION ha.ddl_catch_up(name) IS
    'applies the DDL that this node lacks from another group''s log, without the rows of those transactions. For DDL '
    'whose origin is lost, and whose subscription is disabled or dropped. Returns the new DDL position';

CREATE FUNCTION ha.ddl_request(request text) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'ddl_request_wrapper';
COMMENT ON FUNCTION ha.ddl_request(text) IS 'internal: answers another group''s request for a vote or a freeze';

REVOKE ALL ON FUNCTION ha.set_schema_mode(text), ha.replicate_ddl(text, text[]), ha.ddl_catch_up(name),
    ha.ddl_request(text) FROM PUBLIC;
GRANT SELECT ON ha.ddl_history TO pg_monitor;
GRANT EXECUTE ON FUNCTION ha.ddl_catch_up(name), ha.ddl_request(text) TO ha_replication;
REVOKE ALL ON FUNCTION ha.schema_mode(), ha.cluster_create(name, text, text), ha.ddl_position(),
    ha.ddl_start_at(bigint, text), ha.ddl_suspend(name), ha.ddl_resume(name), ha.ddl_forget(name) FROM PUBLIC;
GRANT SELECT ON ha.schema_state, ha.ddl_vote TO pg_monitor, ha_replication;
GRANT EXECUTE ON FUNCTION ha.schema_mode(), ha.ddl_position() TO pg_monitor, ha_replication;
GRANT EXECUTE ON FUNCTION ha.ddl_suspend(name), ha.ddl_resume(name), ha.ddl_forget(name) TO ha_replication;

-- Sequences that are safe on every group ---------------------------------------------------------------------

CREATE TABLE ha.sequence_slots (
    slot      integer PRIMARY KEY CHECK (slot >= 0 AND slot < stride),
    stride    integer NOT NULL,
    group_uid uuid NOT NULL UNIQUE
);
COMMENT ON TABLE ha.sequence_slots IS
    'internal: the slot in which each group draws from interleaved sequences. group_uid is the uid of the node that '
    'created the group. The row of a group that has left stays until its slot is needed';

CREATE TABLE ha.sequence_kinds (
    relation regclass PRIMARY KEY,
    kind     text NOT NULL CHECK (kind IN ('local', 'interleaved')),
    step     bigint,
    base     bigint,
    CHECK ((kind = 'interleaved') = (step IS NOT NULL AND base IS NOT NULL))
);
COMMENT ON TABLE ha.sequence_kinds IS
    'internal: the sequences that are interleaved or were declared local. A group draws the values base + step * (slot '
    '+ stride * k). Change it with ha.sequence_set_kind()';

-- In plpgsql, so that DROP goes on working in a server that no longer loads the library.
CREATE FUNCTION ha.forget_dropped_sequences() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    dropped oid[] := ARRAY(SELECT objid FROM pg_event_trigger_dropped_objects()
                            WHERE object_type = 'sequence' AND NOT is_temporary AND schema_name <> 'ha');
BEGIN
    IF dropped <> '{}' AND to_regclass('ha.sequence_kinds') IS NOT NULL THEN
        DELETE FROM ha.sequence_kinds WHERE relation = ANY (dropped);
    END IF;
END
$$;
COMMENT ON FUNCTION ha.forget_dropped_sequences() IS 'event trigger: forgets the kinds of dropped sequences';
CREATE EVENT TRIGGER ha_forget_dropped_sequences ON sql_drop EXECUTE FUNCTION ha.forget_dropped_sequences();
ALTER EVENT TRIGGER ha_forget_dropped_sequences ENABLE ALWAYS;
COMMENT ON EVENT TRIGGER ha_forget_dropped_sequences IS 'forgets the kinds of dropped sequences';

CREATE VIEW ha.sequence_columns AS
    SELECT u.sequence::pg_catalog.regclass, u.relation::pg_catalog.regclass, a.attname AS column_name, a.attlen AS bytes
      FROM (SELECT d.objid, d.refobjid, d.refobjsubid FROM pg_catalog.pg_depend d
             WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.refclassid = d.classid
               AND d.deptype IN ('a', 'i')
             UNION
            SELECT d.refobjid, f.adrelid, f.adnum FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_attrdef f ON f.oid = d.objid
             WHERE d.classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass
               AND d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass) u (sequence, relation, number)
      JOIN pg_catalog.pg_sequence s ON s.seqrelid = u.sequence
      JOIN pg_catalog.pg_class c ON c.oid = u.relation
      JOIN pg_catalog.pg_attribute a ON a.attrelid = u.relation AND a.attnum = u.number
      JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
     WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND c.relpersistence <> 't'
       AND coalesce(nullif(t.typbasetype, 0), t.oid) = ANY ('{smallint,integer,bigint}'::pg_catalog.regtype[]);
COMMENT ON VIEW ha.sequence_columns IS
    'internal: the integer columns that own a sequence or use it in their default, and their size';

CREATE OR REPLACE VIEW ha.status_sequences AS
    SELECT relation, t.replication_sets, v.last_value, s.told_value, s.buffer, s.received_value,
           coalesce(k.kind, 'local') AS kind,
           CASE WHEN v.readable THEN
               (SELECT round(coalesce(100 * CASE WHEN q.seqincrement > 0 THEN v.last_value - r.low
                                                 ELSE r.high - v.last_value END / nullif(r.high - r.low, 0), 0), 2)
                  FROM pg_catalog.pg_sequence q,
                       LATERAL (SELECT 2::numeric ^ (8 * coalesce(min(c.bytes), 8) - 1) FROM ha.sequence_columns c
                                 WHERE c.sequence = q.seqrelid) w (bound),
                       LATERAL (SELECT greatest(q.seqmin, -w.bound), least(q.seqmax, w.bound - 1)) r (low, high)
                 WHERE q.seqrelid = relation)
           END AS percent_used
      FROM (SELECT m.relation, array_agg(r.set_name ORDER BY r.set_name) AS replication_sets
              FROM ha.replication_set_sequences m JOIN ha.replication_sets r USING (set_id)
             GROUP BY m.relation) t
      FULL JOIN ha.sequence_states s USING (relation)
      FULL JOIN ha.sequence_kinds k USING (relation)
     CROSS JOIN LATERAL (SELECT readable, CASE WHEN readable THEN pg_catalog.pg_sequence_last_value(relation) END
                           FROM pg_catalog.has_sequence_privilege(relation, 'SELECT,USAGE') readable) v (readable, last_value);
COMMENT ON COLUMN ha.status_sequences.kind IS 'local or interleaved';
COMMENT ON COLUMN ha.status_sequences.percent_used IS
    'how much of its range this group has passed, going by the narrowest column that uses it; like last_value, NULL '
    'without a privilege on the sequence';

CREATE FUNCTION ha.sequence_set_kind(sequence regclass, kind text) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'sequence_set_kind_wrapper';
COMMENT ON FUNCTION ha.sequence_set_kind(regclass, text) IS
    'sets the kind of a sequence on all groups; call it on one node. interleaved: each group draws different values, '
    'above the highest that any group has used. local: each group counts by itself. The other groups commit the change '
    'at once';

CREATE FUNCTION ha.sequence_exchange(request text) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'sequence_exchange_wrapper';
COMMENT ON FUNCTION ha.sequence_exchange(text) IS 'internal, called by other nodes: reads and converts sequences';

-- These check the caller's privileges on the sequence as pg_catalog.setval does.
CREATE FUNCTION ha.setval(sequence regclass, value bigint) RETURNS bigint
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'setval_wrapper';
COMMENT ON FUNCTION ha.setval(regclass, bigint) IS
    'internal: called in place of setval(). Raises the value of an interleaved sequence to one of this group''s';
CREATE FUNCTION ha.setval(sequence regclass, value bigint, is_called boolean) RETURNS bigint
    LANGUAGE c VOLATILE STRICT AS 'MODULE_PATHNAME', 'setval_is_called_wrapper';
COMMENT ON FUNCTION ha.setval(regclass, bigint, boolean) IS
    'internal: called in place of setval(). Raises the value of an interleaved sequence to one of this group''s';

CREATE FUNCTION ha.snowflake_nextval() RETURNS bigint
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'snowflake_nextval_wrapper';
COMMENT ON FUNCTION ha.snowflake_nextval() IS
    'returns an id that is unique in the cluster and ordered by time, for the default of a bigint column';
CREATE FUNCTION ha.snowflake_timestamp(id bigint) RETURNS timestamptz
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN (timestamp '2025-01-01' + (id >> 22) * interval '1 millisecond') AT TIME ZONE interval '0';
COMMENT ON FUNCTION ha.snowflake_timestamp(bigint) IS 'returns the time at which a snowflake id was drawn';
CREATE FUNCTION ha.snowflake_node(id bigint) RETURNS integer
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN (id >> 12 & 1023)::integer;
COMMENT ON FUNCTION ha.snowflake_node(bigint) IS 'returns the id of the node that drew a snowflake id';

CREATE VIEW ha.tables AS
    SELECT c.oid::pg_catalog.regclass AS relation, s.set_name,
           CASE WHEN c.relreplident = 'f' THEN 'full'
                ELSE coalesce((SELECT CASE WHEN i.indisreplident THEN 'index' ELSE 'primary key' END
                                 FROM pg_catalog.pg_index i
                                WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
                                  AND (i.indisreplident AND c.relreplident = 'i' OR i.indisprimary AND c.relreplident = 'd')),
                              'nothing') END AS replica_identity,
           s.set_name IS NOT NULL AND c.relpersistence = 'p' AS replicated,
           CASE WHEN c.relpersistence = 'u' THEN 'unlogged'
                WHEN s.set_name IS NOT NULL THEN
                    'its set does not send ' ||
                    nullif(concat_ws(', ', CASE WHEN NOT s.replicate_insert THEN 'INSERT' END,
                                     CASE WHEN NOT s.replicate_update THEN 'UPDATE' END,
                                     CASE WHEN NOT s.replicate_delete THEN 'DELETE' END,
                                     CASE WHEN NOT s.replicate_truncate THEN 'TRUNCATE' END), '')
                WHEN EXISTS (SELECT FROM pg_catalog.pg_depend d
                              WHERE d.classid = c.tableoid AND d.objid = c.oid AND d.deptype = 'e')
                    THEN 'belongs to an extension'
                ELSE 'in no replication set' END AS reason
      FROM pg_catalog.pg_class c
      JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
      LEFT JOIN LATERAL (
           SELECT DISTINCT r.* FROM ha.replication_set_tables m JOIN ha.replication_sets r USING (set_id)
            WHERE m.relation = ANY (c.oid::pg_catalog.regclass ||
                                    ARRAY(SELECT pg_catalog.pg_partition_ancestors(c.oid) WHERE c.relispartition))
              AND (m.relation = c.oid OR m.include_partitions)) s ON true
     WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
       AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'ha');
COMMENT ON VIEW ha.tables IS
    'every user table, with one row for each replication set that it or its partitioned table is in';
COMMENT ON COLUMN ha.tables.set_name IS 'NULL if the table is in no set';
COMMENT ON COLUMN ha.tables.replica_identity IS 'how its rows are found: primary key, index, full or nothing';
COMMENT ON COLUMN ha.tables.replicated IS 'whether subscribers of the set receive its changes';
COMMENT ON COLUMN ha.tables.reason IS 'why some or all of its changes are not sent; NULL if all are';

CREATE FUNCTION ha.schema_diff(node_name name = NULL) RETURNS TABLE (node_name name, object text, difference text)
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'schema_diff_wrapper';
COMMENT ON FUNCTION ha.schema_diff(name) IS
    'returns the objects that differ between this database and the group of a node, or all other groups. Compares '
    'names, types and kinds, and within one major version of PostgreSQL also definitions';

REVOKE ALL ON FUNCTION ha.forget_dropped_sequences(), ha.sequence_set_kind(regclass, text), ha.sequence_exchange(text),
    ha.schema_diff(name) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.sequence_exchange(text) TO ha_replication;
GRANT EXECUTE ON FUNCTION ha.schema_diff(name) TO pg_monitor;
GRANT SELECT ON ha.sequence_slots, ha.sequence_kinds, ha.sequence_columns, ha.tables TO pg_monitor;

-- Joining and parting ----------------------------------------------------------------------------------------

CREATE TABLE ha.join_state (
    node_id    integer PRIMARY KEY REFERENCES ha.node_catalog (node_id) ON DELETE CASCADE,
    step       text NOT NULL,
    state      text NOT NULL,
    started_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
    groups     text[] NOT NULL DEFAULT '{}',
    nodes      jsonb NOT NULL DEFAULT '[]',
    undo       text[] NOT NULL DEFAULT '{}',
    attempts   integer NOT NULL DEFAULT 0,
    failed     boolean NOT NULL DEFAULT false,
    sqlstate   text,
    message    text,
    detail     text,
    hint       text
);
COMMENT ON TABLE ha.join_state IS
    'internal: the progress of the local group''s join or part, in at most one row. Use ha.status_join instead';
COMMENT ON COLUMN ha.join_state.groups IS 'the groups that take part in the join; the first is the source of the copy';
COMMENT ON COLUMN ha.join_state.nodes IS 'their members, with unmasked connection strings';
COMMENT ON COLUMN ha.join_state.undo IS 'the statements that remove the copied roles if the join is canceled';

CREATE TABLE ha.joins (
    node_name         name PRIMARY KEY,
    node_id           integer NOT NULL UNIQUE,
    system_identifier text NOT NULL,
    has_turn          boolean NOT NULL DEFAULT false,
    started_at        timestamptz NOT NULL DEFAULT pg_catalog.now()
);
COMMENT ON TABLE ha.joins IS
    'internal: the other nodes that are joining the cluster, with the names and ids that they have reserved. One at a '
    'time has the turn';

CREATE TABLE ha.parted_nodes (
    node_uid        uuid PRIMARY KEY,
    node_id         integer NOT NULL,
    node_name       name NOT NULL,
    group_name      name NOT NULL,
    parted_at       timestamptz NOT NULL DEFAULT pg_catalog.now(),
    applied_lsn     pg_lsn,
    last_commit_lsn pg_lsn
);
COMMENT ON TABLE ha.parted_nodes IS
    'the groups that were parted, by the node that created them. They are refused if they return';
COMMENT ON COLUMN ha.parted_nodes.applied_lsn IS
    'the position in that group''s WAL up to which its changes are here; NULL if this node did not subscribe to it';
COMMENT ON COLUMN ha.parted_nodes.last_commit_lsn IS 'no transaction that was applied from it ends after this position';

CREATE VIEW ha.status_join AS
    SELECT n.node_name,
           CASE WHEN j.step = 'release' AND j.message IS NOT NULL THEN 'ready'
                WHEN j.failed AND j.state IN ('waiting', 'joining') THEN 'failed' ELSE j.state END AS state,
           j.step, s.copy_tables_done AS tables_done, s.copy_tables_total AS tables_total, s.copy_bytes AS bytes,
           CASE WHEN j.state = 'ready' THEN 100 WHEN j.state IN ('waiting', 'joining')
                THEN coalesce(s.copy_percent, 0) END AS percent,
           s.copy_eta AS eta,
           j.message || coalesce(' DETAIL: ' || j.detail, '') || coalesce(' HINT: ' || j.hint, '') AS last_error,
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
COMMENT ON VIEW ha.status_join IS
    'the local node''s join or part, and one row without details for each other node that is joining. tables_done to '
    'eta describe the copy';
COMMENT ON COLUMN ha.status_join.state IS
    'waiting (for another join), joining, failed (still retried; see last_error), ready, canceling, parting or parted';
COMMENT ON COLUMN ha.status_join.last_error IS 'why the last attempt at the current step did not succeed';
GRANT SELECT ON ha.status_join, ha.parted_nodes TO pg_monitor;

CREATE FUNCTION ha.node_join(existing_dsn text, node_name name, local_dsn text, region text = NULL) RETURNS integer
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'node_join_wrapper';
COMMENT ON FUNCTION ha.node_join(text, name, text, text) IS
    'makes the current, empty database a new writable group of the cluster that existing_dsn belongs to, and returns '
    'its node id. After the commit a worker copies roles, schema and rows from that node, and subscribes both ways with '
    'every group. Local writes are refused until it has finished. local_dsn is how other nodes reach this database';

CREATE FUNCTION ha.wait_for_join(timeout interval = NULL) RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'wait_for_join_wrapper';
COMMENT ON FUNCTION ha.wait_for_join(interval) IS
    'waits until the local node has joined and accepts writes. Returns false on timeout, and raises an error if the '
    'join has failed or was canceled';

CREATE FUNCTION ha.node_join_cancel(force boolean = false) RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'node_join_cancel_wrapper';
COMMENT ON FUNCTION ha.node_join_cancel(boolean) IS
    'cancels the local node''s join, and removes what it has created here and on the other nodes. force skips groups '
    'that cannot be reached. Returns false if no join is under way. A rollback does not undo it';

CREATE FUNCTION ha.node_part(node_name name, force boolean = false) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'node_part_wrapper';
COMMENT ON FUNCTION ha.node_part(name, boolean) IS
    'removes a node and its standbys from the cluster, after the other groups have applied all its changes. With force '
    'the node may be gone for good: the others then even out what they had received from it. Run it on the primary of '
    'any group. A rollback does not undo it; if it is interrupted, call it again';

CREATE FUNCTION ha.node_accept_writes() RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'node_accept_writes_wrapper';
COMMENT ON FUNCTION ha.node_accept_writes() IS
    'lets a parted node accept writes again, as a cluster of its own. Also takes back clients that were moved, without '
    'waiting for the other group''s changes. Returns false if the node has neither parted nor moved its clients';

CREATE FUNCTION ha.join_request(request jsonb) RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'join_request_wrapper';
COMMENT ON FUNCTION ha.join_request(jsonb) IS 'internal, called by other nodes: performs one request of a join or part';

REVOKE ALL ON FUNCTION ha.node_join(text, name, text, text), ha.wait_for_join(interval), ha.node_join_cancel(boolean),
    ha.node_part(name, boolean), ha.node_accept_writes(), ha.join_request(jsonb) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.wait_for_join(interval) TO pg_monitor;
GRANT EXECUTE ON FUNCTION ha.join_request(jsonb) TO ha_replication;

-- Large objects ----------------------------------------------------------------------------------------------

-- vacuumlo would take a column of type oid for a reference, and remove nothing.
CREATE DOMAIN ha.large_object_id AS oid;
COMMENT ON DOMAIN ha.large_object_id IS 'the OID of a large object';

-- Roles are not stored in an aclitem[], which pg_upgrade rejects, nor by name, which a rename would outdate.
CREATE TABLE ha.large_object_chunks (
    large_object ha.large_object_id,
    chunk        integer,
    digest       bytea NOT NULL,
    owner        regrole,
    grantees     regrole[],
    grantors     regrole[],
    privileges   text[],
    comment      text,
    data         bytea NOT NULL,
    PRIMARY KEY (large_object, chunk)
);
COMMENT ON TABLE ha.large_object_chunks IS
    'the replicated large objects, in chunks of 1 MB. Only pg_ha changes it; see ha.replicate_large_objects()';
COMMENT ON COLUMN ha.large_object_chunks.chunk IS 'the offset in megabytes. Chunk 0 has the owner, privileges and comment';
COMMENT ON COLUMN ha.large_object_chunks.digest IS 'of the whole object. A chunk with another digest than chunk 0 is stale';

CREATE VIEW ha.large_object_access AS
    SELECT m.oid AS large_object, m.lomowner::pg_catalog.regrole AS owner, acl.grantees, acl.grantors,
           CASE WHEN m.lomacl IS NOT NULL THEN coalesce(acl.privileges, '{}') END AS privileges,
           pg_catalog.obj_description(m.oid, 'pg_largeobject') AS comment
      FROM pg_catalog.pg_largeobject_metadata m,
           LATERAL (SELECT array_agg(grantee::pg_catalog.regrole ORDER BY place),
                           array_agg(grantor::pg_catalog.regrole ORDER BY place), array_agg(letters ORDER BY place)
                      FROM (SELECT grantee, grantor, min(ordinality) AS place,
                                   string_agg(CASE privilege_type WHEN 'SELECT' THEN 'r' ELSE 'w' END
                                              || CASE WHEN is_grantable THEN '*' ELSE '' END, '' ORDER BY ordinality) AS letters
                              FROM pg_catalog.aclexplode(m.lomacl) WITH ORDINALITY
                             GROUP BY grantee, grantor) item) acl (grantees, grantors, privileges);
COMMENT ON VIEW ha.large_object_access IS
    'internal: the owner, privileges and comment of each large object, as ha.large_object_chunks stores them';

CREATE FUNCTION ha.apply_large_object() RETURNS trigger
    LANGUAGE c AS 'MODULE_PATHNAME', 'ha_apply_large_object';
COMMENT ON FUNCTION ha.apply_large_object() IS 'trigger: rebuilds a large object from the chunks that have arrived';
CREATE TRIGGER apply_rows AFTER INSERT OR UPDATE OR DELETE ON ha.large_object_chunks
    FOR EACH ROW EXECUTE FUNCTION ha.apply_large_object();
CREATE TRIGGER apply_truncate BEFORE TRUNCATE ON ha.large_object_chunks EXECUTE FUNCTION ha.apply_large_object();
ALTER TABLE ha.large_object_chunks ENABLE ALWAYS TRIGGER apply_rows, ENABLE ALWAYS TRIGGER apply_truncate;

CREATE FUNCTION ha.replicate_large_objects(enabled boolean = true, set_name name = 'default') RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'replicate_large_objects_wrapper';
COMMENT ON FUNCTION ha.replicate_large_objects(boolean, name) IS
    'switches the replication of large objects on or off, on all groups. When on, it sends the existing objects that are '
    'not replicated yet, and returns their number';
REVOKE ALL ON FUNCTION ha.apply_large_object(), ha.replicate_large_objects(boolean, name) FROM PUBLIC;

-- Operating a group ------------------------------------------------------------------------------------------

CREATE FUNCTION ha.parameter_set(name text, value text) RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'parameter_set_wrapper';
COMMENT ON FUNCTION ha.parameter_set(text, text) IS
    'sets a PostgreSQL parameter on all present and future members of the group that have data; a NULL value resets '
    'it. It needs a quorum and the privilege for ALTER SYSTEM, and rejects a value with which the server would not '
    'start. A rollback does not undo it';

CREATE FUNCTION ha.parameters_read(OUT name text, OUT value text, OUT requires_restart boolean) RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'parameters_read_wrapper';
COMMENT ON FUNCTION ha.parameters_read() IS 'internal: returns the rows of ha.parameters';

CREATE VIEW ha.parameters AS SELECT name, value, requires_restart FROM ha.parameters_read();
COMMENT ON VIEW ha.parameters IS
    'one row per parameter that was set with ha.parameter_set(), with secrets masked. requires_restart is true if a '
    'change takes effect only when a member restarts';

CREATE FUNCTION ha.is_restart_pending(node_name text) RETURNS boolean
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'is_restart_pending_wrapper';
COMMENT ON FUNCTION ha.is_restart_pending(text) IS 'internal: returns the column pending_restart of ha.status';

CREATE OR REPLACE VIEW ha.status AS
    SELECT node_name, group_name, region, role, state, is_local, epoch, timeline, lsn, lag_bytes,
           replay_lag, sync_state, lease_remaining, last_seen,
           CASE WHEN version_num IS NOT NULL THEN version_num / 10000 || '.' || version_num % 10000 END AS pg_version,
           extension_version, clock_skew, ha.is_restart_pending(node_name) AS pending_restart
      FROM ha.node_states();
COMMENT ON COLUMN ha.status.pending_restart IS
    'true if a changed parameter waits for a restart of the member; NULL for a node of another group';

REVOKE ALL ON FUNCTION ha.parameter_set(text, text), ha.parameters_read(), ha.is_restart_pending(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.parameters_read(), ha.is_restart_pending(text) TO pg_monitor;
GRANT SELECT ON ha.parameters TO pg_monitor;

CREATE FUNCTION ha.restart(node_name name DEFAULT NULL) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'restart_wrapper';
COMMENT ON FUNCTION ha.restart(name) IS
    'begins to restart the named member, or (NULL) all members one at a time in the order that the changed parameters '
    'need, without a failover. Returns at once with a description; ha.status_restart shows the progress';

CREATE FUNCTION ha.reinit(node_name name) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'reinit_wrapper';
COMMENT ON FUNCTION ha.reinit(name) IS
    'makes a running standby replace its data with a new base backup of the primary. Returns at once with a '
    'description; ha.status_restart shows the progress';

CREATE FUNCTION ha.restart_cancel() RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'restart_cancel_wrapper';
COMMENT ON FUNCTION ha.restart_cancel() IS
    'cancels the steps of ha.restart() that have not begun, or stops waiting for ha.reinit(). Returns false if there '
    'was nothing to cancel';

CREATE FUNCTION ha.restart_states(OUT "position" integer, OUT node_name name, OUT state text, OUT detail text,
                                  OUT requested_at timestamptz) RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'restart_states_wrapper';
COMMENT ON FUNCTION ha.restart_states() IS 'internal: returns the rows of ha.status_restart';

CREATE VIEW ha.status_restart AS SELECT "position", node_name, state, detail, requested_at FROM ha.restart_states();
COMMENT ON VIEW ha.status_restart IS
    'one row per step of the latest ha.restart() or ha.reinit(). state is waiting, restarting, done, failed or '
    'canceled; detail says what a step waits for, or why it failed';

REVOKE ALL ON FUNCTION ha.restart(name), ha.reinit(name), ha.restart_cancel(), ha.restart_states() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.restart_states() TO pg_monitor;
GRANT SELECT ON ha.status_restart TO pg_monitor;

-- Router and HTTP --------------------------------------------------------------------------------------------

CREATE FUNCTION ha.router_pools() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'router_pools_wrapper';
COMMENT ON FUNCTION ha.router_pools() IS 'internal: returns the rows of ha.status_router';

CREATE VIEW ha.status_router AS
    SELECT database, role_name, node_name, pool_mode, clients_active, clients_waiting, clients_pinned,
           backends_active, backends_idle, max_wait_us * interval '1 microsecond' AS max_wait,
           transactions, queries, bytes_received, bytes_sent
      FROM pg_catalog.jsonb_to_recordset(ha.router_pools())
           AS p (database name, role_name name, node_name name, pool_mode text, clients_active bigint,
                 clients_waiting bigint, clients_pinned bigint, backends_active bigint, backends_idle bigint,
                 max_wait_us bigint, transactions bigint, queries bigint, bytes_received bigint, bytes_sent bigint);
COMMENT ON VIEW ha.status_router IS
    'one row per pool of this server''s router: a database, a role and the member that the backends run on. The '
    'counters start from zero when the router starts';
COMMENT ON COLUMN ha.status_router.clients_pinned IS 'clients whose session state ties them to a backend';
COMMENT ON COLUMN ha.status_router.max_wait IS 'how long the oldest waiting client has waited for a backend';

CREATE FUNCTION ha.router_clients() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'router_clients_wrapper';
COMMENT ON FUNCTION ha.router_clients() IS 'internal: returns the rows of ha.status_router_clients';

CREATE VIEW ha.status_router_clients AS
    SELECT nullif(client_addr, '')::inet AS client_addr, client_port, database, role_name, application_name,
           read_only, ssl, state, pinned, node_name, backend_pid,
           pg_catalog.to_timestamp(connected_at_us / 1e6) AS connected_at
      FROM pg_catalog.jsonb_to_recordset(ha.router_clients())
           AS c (client_addr text, client_port integer, database name, role_name name, application_name text,
                 read_only boolean, ssl boolean, state text, pinned text, node_name name, backend_pid integer,
                 connected_at_us bigint);
COMMENT ON VIEW ha.status_router_clients IS 'one row per client of this server''s router';
COMMENT ON COLUMN ha.status_router_clients.read_only IS 'true if the client came through the read port';
COMMENT ON COLUMN ha.status_router_clients.pinned IS 'why the client is tied to its backend; NULL if it is not';
COMMENT ON COLUMN ha.status_router_clients.backend_pid IS
    'the process id of the client''s backend on node_name; NULL while it has none';

CREATE FUNCTION ha.router_topology() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'router_topology_wrapper';
COMMENT ON FUNCTION ha.router_topology() IS
    'internal, called by the router of another member while its own server is down: returns the members of the '
    'group and their roles';

REVOKE ALL ON FUNCTION ha.router_pools(), ha.router_clients(), ha.router_topology() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.router_pools(), ha.router_clients() TO pg_monitor;
GRANT EXECUTE ON FUNCTION ha.router_topology() TO ha_replication;
GRANT SELECT ON ha.status_router, ha.status_router_clients TO pg_monitor;

-- Moving clients to another group ----------------------------------------------------------------------------

CREATE FUNCTION ha.move_clients(node_name name, timeout interval = '10 seconds') RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'move_clients_wrapper';
COMMENT ON FUNCTION ha.move_clients(name, interval) IS
    'makes the local group refuse writes, and its routers lead to the group of that node once it has applied all local '
    'changes. timeout limits the wait for those, after the routers have drained. Returns false if the clients are there '
    'already. A rollback does not undo it; to move them back, call it on the other group';

CREATE FUNCTION ha.move_state() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'move_state_wrapper';
COMMENT ON FUNCTION ha.move_state() IS 'internal: returns the row of ha.status_move';

CREATE VIEW ha.status_move AS
    SELECT * FROM pg_catalog.jsonb_to_record(ha.move_state()) AS move (moved_to name, moved_from name);
COMMENT ON VIEW ha.status_move IS 'one row: the last ha.move_clients() that the local group took part in';
COMMENT ON COLUMN ha.status_move.moved_to IS 'the group that serves this group''s clients; NULL if it serves them itself';
COMMENT ON COLUMN ha.status_move.moved_from IS 'the group that moved its clients here last';

CREATE FUNCTION ha.router_guest(report jsonb) RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'router_guest_wrapper';
COMMENT ON FUNCTION ha.router_guest(jsonb) IS
    'internal, called by the routers of a group that has moved its clients here: returns the members of the group and '
    'their roles';

CREATE FUNCTION ha.router_try_logins(topology jsonb) RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'router_try_logins_wrapper';
COMMENT ON FUNCTION ha.router_try_logins(jsonb) IS
    'internal, called by "pg_ha upgrade": has the local router log in to the primary of another group''s '
    'ha.router_topology() as each role that has clients, and returns the failures';

REVOKE ALL ON FUNCTION ha.move_clients(name, interval), ha.move_state(), ha.router_guest(jsonb),
    ha.router_try_logins(jsonb) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.move_state() TO pg_monitor;
GRANT EXECUTE ON FUNCTION ha.router_guest(jsonb) TO ha_replication;
GRANT SELECT ON ha.status_move TO pg_monitor;

-- Backups ----------------------------------------------------------------------------------------------------

CREATE FUNCTION ha.backup_configure(driver text, location text, schedule text = NULL, retention interval = '7 days',
                                    verify_schedule text = '@weekly') RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_configure_wrapper';
COMMENT ON FUNCTION ha.backup_configure(text, text, text, interval, text) IS
    'turns backups on for the group, or changes them. driver is directory, pgbackrest or command. The schedules are in '
    'cron syntax and UTC; NULL means on demand only. retention is how far back a restore can go. Needs archive_mode, '
    'and sets archive_command on all members unless the user has one. It runs programs as the server''s user, so grant '
    'it as you would superuser. A rollback does not undo it';

CREATE FUNCTION ha.backup_disable() RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_disable_wrapper';
COMMENT ON FUNCTION ha.backup_disable() IS
    'turns backups off and empties ha.backups. The repository is left as it is. An archive_command that pg_ha has set '
    'then discards WAL. Returns false if backups were not configured';

CREATE FUNCTION ha.backup_start() RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_start_wrapper';
COMMENT ON FUNCTION ha.backup_start() IS
    'queues a backup and returns its id, or that of a backup that is already waiting to start';

CREATE FUNCTION ha.backup_verify(backup_id bigint = NULL) RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_verify_wrapper';
COMMENT ON FUNCTION ha.backup_verify(bigint) IS
    'queues the verification of a backup (NULL: the newest completed one) and returns that backup''s id. A member '
    'restores it in a scratch directory, replays the archive to the present and runs pg_amcheck';

CREATE FUNCTION ha.backup_wait(backup_id bigint, timeout interval = NULL) RETURNS boolean
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'backup_wait_wrapper';
COMMENT ON FUNCTION ha.backup_wait(bigint, interval) IS
    'waits for a backup, and for its verification if one is queued. Returns false after the timeout, and raises an '
    'error if either has failed';

CREATE FUNCTION ha.backups_read() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'backups_read_wrapper';
COMMENT ON FUNCTION ha.backups_read() IS 'internal: returns the rows of ha.backups from the group''s state';

CREATE VIEW ha.backups AS
    SELECT * FROM pg_catalog.jsonb_to_recordset(ha.backups_read()) AS backup (
        backup_id bigint, node_name name, kind text, state text, started_at timestamptz, finished_at timestamptz,
        timeline integer, start_lsn pg_lsn, stop_lsn pg_lsn, bytes bigint, verified_at timestamptz,
        restore_time interval, error text, label text, verification text, progress text);
COMMENT ON VIEW ha.backups IS
    'the group''s backups, oldest first; the same on every member. About 200 rows are kept';
COMMENT ON COLUMN ha.backups.node_name IS 'the member on which it was taken';
COMMENT ON COLUMN ha.backups.kind IS 'full, or incremental on top of the last full backup';
COMMENT ON COLUMN ha.backups.state IS
    'pending, running, completed, failed or expired. A backup is completed once its WAL is archived';
COMMENT ON COLUMN ha.backups.bytes IS 'its size in the repository';
COMMENT ON COLUMN ha.backups.verified_at IS 'when it passed its last verification';
COMMENT ON COLUMN ha.backups.restore_time IS 'how long that verification took to restore it and replay the WAL';
COMMENT ON COLUMN ha.backups.error IS 'why the backup or its last verification failed';
COMMENT ON COLUMN ha.backups.label IS 'its name in the repository, for pg_ha restore --backup';
COMMENT ON COLUMN ha.backups.verification IS 'pending, running, passed or failed; NULL if there was none';
COMMENT ON COLUMN ha.backups.progress IS 'what the running backup or verification is doing';

CREATE FUNCTION ha.archive_read() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'archive_read_wrapper';
COMMENT ON FUNCTION ha.archive_read() IS 'internal: returns the row of ha.status_archive';

CREATE VIEW ha.status_archive AS
    SELECT * FROM pg_catalog.jsonb_to_recordset(ha.archive_read()) AS archive (
        archived_through text, segments_waiting bigint, gaps integer, last_error text, recoverable_from timestamptz,
        recoverable_to timestamptz, driver text, location text, schedule text, retention interval,
        next_backup_at timestamptz, last_backup_at timestamptz, last_verified_at timestamptz, backup_overdue boolean,
        verification_overdue boolean);
COMMENT ON VIEW ha.status_archive IS
    'the state of the WAL archive and of the backups: one row, or none if archive_mode is off. The columns from '
    'recoverable_from on are NULL unless backups are configured';
COMMENT ON COLUMN ha.status_archive.archived_through IS 'the last WAL segment before the first that is not archived';
COMMENT ON COLUMN ha.status_archive.gaps IS 'the number of ranges that a failover left unarchived, and of damaged files';
COMMENT ON COLUMN ha.status_archive.last_error IS 'why this server''s archiver is failing; NULL while it works';
COMMENT ON COLUMN ha.status_archive.recoverable_from IS 'the end of the oldest good backup after the last gap';
COMMENT ON COLUMN ha.status_archive.recoverable_to IS
    'the latest time that can be a recovery target: just before the last archived commit';
COMMENT ON COLUMN ha.status_archive.backup_overdue IS
    'true if there is no backup, the last one has failed, or a scheduled one is a period or a day late';
COMMENT ON COLUMN ha.status_archive.verification_overdue IS
    'true if no backup was verified, the last verification has failed, or a scheduled one is a period or a day late';

REVOKE ALL ON FUNCTION ha.backup_configure(text, text, text, interval, text), ha.backup_disable(), ha.backup_start(),
    ha.backup_verify(bigint), ha.backup_wait(bigint, interval), ha.backups_read(), ha.archive_read() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.backup_wait(bigint, interval), ha.backups_read(), ha.archive_read() TO pg_monitor;
GRANT SELECT ON ha.backups, ha.status_archive TO pg_monitor;

-- Compare and repair ------------------------------------------------------------------------------------------

CREATE FUNCTION ha.orphans_query(constraint_oid oid, leaf regclass) RETURNS text
    LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
    AS $$
    SELECT format('SELECT jsonb_build_object(%s) AS key, c.ctid AS place FROM ONLY %s c '
                  'WHERE %s AND NOT EXISTS (SELECT FROM %s%s p WHERE %s)',
                  (SELECT string_agg(format('%L, c.%I', a.attname, a.attname), ', ')
                     FROM pg_attribute a
                    WHERE a.attrelid = k.conrelid
                      AND a.attnum = ANY (k.conkey || (SELECT conkey FROM pg_constraint
                                                        WHERE conrelid = k.conrelid AND contype = 'p'))),
                  leaf,
                  -- With MATCH FULL, a key that is partly NULL has no parent either.
                  format(CASE k.confmatchtype WHEN 'f' THEN 'num_nonnulls(%s) > 0' ELSE 'num_nulls(%s) = 0' END, m.columns),
                  CASE WHEN parent.relkind <> 'p' THEN 'ONLY ' END, k.confrelid::regclass, m.conditions)
      FROM pg_constraint k
      JOIN pg_class parent ON parent.oid = k.confrelid
     CROSS JOIN LATERAL (
           SELECT string_agg(format('c.%I', c.attname), ', '),
                  string_agg(format('p.%I%s OPERATOR(%s.%s) c.%I%s%s',
                                    p.attname, CASE WHEN p.atttypid <> o.oprleft THEN '::' || format_type(o.oprleft, -1) END,
                                    o.oprnamespace::regnamespace, o.oprname,
                                    c.attname, CASE WHEN c.atttypid <> o.oprright THEN '::' || format_type(o.oprright, -1) END,
                                    CASE WHEN p.attcollation NOT IN (0, c.attcollation)
                                         THEN ' COLLATE ' || p.attcollation::regcollation END), ' AND ')
             FROM unnest(k.conkey, k.confkey, k.conpfeqop) u (child_column, parent_column, equality)
             JOIN pg_attribute c ON c.attrelid = k.conrelid AND c.attnum = u.child_column
             JOIN pg_attribute p ON p.attrelid = k.confrelid AND p.attnum = u.parent_column
             JOIN pg_operator o ON o.oid = u.equality) m (columns, conditions)
     WHERE k.oid = constraint_oid
    $$;
COMMENT ON FUNCTION ha.orphans_query(oid, regclass) IS
    'internal: returns the query for the rows of a table or partition that violate a foreign key';

CREATE FUNCTION ha.foreign_keys(OUT constraint_oid oid, OUT leaf regclass) RETURNS SETOF record
    LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
    AS $$
    SELECT k.oid, c.oid::regclass
      FROM pg_constraint k
     CROSS JOIN LATERAL (SELECT k.conrelid UNION SELECT relid FROM pg_partition_tree(k.conrelid)) t (oid)
      JOIN pg_class c ON c.oid = t.oid AND c.relkind = 'r' AND c.relpersistence <> 't'
     WHERE k.contype = 'f' AND k.conparentid = 0 AND k.connamespace <> 'ha'::regnamespace
       -- A foreign key with PERIOD, of PostgreSQL 18, does not compare by equality.
       AND (to_jsonb(k) -> 'conperiod') IS DISTINCT FROM 'true'
    $$;
COMMENT ON FUNCTION ha.foreign_keys() IS 'internal: returns each foreign key with each table or partition that it constrains';

CREATE FUNCTION ha.orphans(query text) RETURNS SETOF jsonb
    LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp SET row_security = off
    AS $$ BEGIN RETURN QUERY EXECUTE format('SELECT key FROM (%s) o', query); END $$;
COMMENT ON FUNCTION ha.orphans(text) IS 'internal: runs a query of ha.orphans_query() with the caller''s privileges';

CREATE FUNCTION ha.check_foreign_keys(relation regclass DEFAULT NULL)
    RETURNS TABLE (relation regclass, constraint_name name, key jsonb)
    LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
    AS $$
    WITH wanted AS MATERIALIZED (
        SELECT k.conrelid, k.conname, ha.orphans_query(k.oid, f.leaf) AS query
          FROM ha.foreign_keys() f JOIN pg_constraint k ON k.oid = f.constraint_oid
         WHERE $1 IS NULL OR $1 IN (k.conrelid, k.confrelid, f.leaf)
         ORDER BY k.conrelid::regclass::text, k.conname)
    SELECT w.conrelid::regclass, w.conname, o.key FROM wanted w, ha.orphans(w.query) o (key)
    $$;
COMMENT ON FUNCTION ha.check_foreign_keys(regclass) IS
    'returns the rows of this node that violate a foreign key from or to the relation (NULL: of any table). key has the '
    'row''s primary key and its foreign key. It reads the tables with the caller''s privileges';

REVOKE ALL ON FUNCTION ha.orphans_query(oid, regclass), ha.foreign_keys(), ha.orphans(text),
    ha.check_foreign_keys(regclass) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.orphans_query(oid, regclass), ha.foreign_keys(), ha.orphans(text),
    ha.check_foreign_keys(regclass) TO pg_monitor;

CREATE TABLE ha.orphan_places (
    constraint_oid oid,
    leaf           oid,
    places         tid[],
    checked_at     timestamptz NOT NULL,
    PRIMARY KEY (constraint_oid, leaf)
);
COMMENT ON TABLE ha.orphan_places IS
    'internal: where the last scheduled comparison found orphans in large tables. ha.doctor() checks these rows again';

CREATE TABLE ha.comparison_results (
    node_id     integer REFERENCES ha.node_catalog (node_id) ON DELETE CASCADE,
    relation    oid,
    differences bigint NOT NULL,
    undecided   bigint NOT NULL,
    error       text,
    compared_at timestamptz NOT NULL,
    PRIMARY KEY (node_id, relation)
);
COMMENT ON TABLE ha.comparison_results IS
    'internal: the last comparison of each table with each group; relation 0 is a failed run. Use ha.comparisons instead';

CREATE FUNCTION ha.compare_record(node_id integer, relation text, differences bigint, undecided bigint, error text)
    RETURNS void
    LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
    DELETE FROM ha.comparison_results r WHERE r.node_id = $1 AND r.relation = 0;
    INSERT INTO ha.comparison_results
    SELECT n.node_id, t.oid, $3, $4, $5, now()
      FROM ha.node_catalog n, (SELECT CASE WHEN $2 IS NULL THEN 0 ELSE to_regclass($2)::oid END) t (oid)
     WHERE n.node_id = $1 AND t.oid IS NOT NULL
        ON CONFLICT ON CONSTRAINT comparison_results_pkey
        DO UPDATE SET differences = $3, undecided = $4, error = $5, compared_at = now()
    $$;
COMMENT ON FUNCTION ha.compare_record(integer, text, bigint, bigint, text) IS
    'internal, called by a comparison on its own node: stores the result for a table, or for NULL that of a failed run';

CREATE VIEW ha.comparisons AS
    SELECT c.oid::regclass AS relation, n.group_name AS node_name,
           CASE WHEN r.differences > 0 THEN 'different' WHEN r.error IS NOT NULL THEN 'failed'
                WHEN r.undecided > 0 THEN 'undecided' ELSE 'equal' END AS state,
           r.differences, r.undecided, r.compared_at, r.error
      FROM ha.comparison_results r
      JOIN ha.node_catalog n USING (node_id)
      LEFT JOIN pg_catalog.pg_class c ON c.oid = r.relation
     WHERE c.oid IS NOT NULL OR r.relation = 0;
COMMENT ON VIEW ha.comparisons IS
    'the result of this node''s last comparison of each replicated table with each other group, by ha.table_diff(), a '
    'join or ha.compare_schedule';
COMMENT ON COLUMN ha.comparisons.relation IS 'NULL for a run that failed as a whole';
COMMENT ON COLUMN ha.comparisons.state IS
    'equal, different, undecided (no row is known to differ, but some kept changing) or failed (see error)';

CREATE FUNCTION ha.compare_progress() RETURNS jsonb
    LANGUAGE c VOLATILE
    AS 'MODULE_PATHNAME', 'compare_progress_wrapper';
COMMENT ON FUNCTION ha.compare_progress() IS 'internal: returns the rows of ha.status_compare';

CREATE VIEW ha.status_compare AS
    SELECT p.pid, p.purpose, nullif(p.relation, 0)::regclass AS relation, n.group_name AS node_name, p.phase,
           CASE WHEN p.phase IN ('scanning', 'listing') AND p.total_bytes > 0
                THEN least(100, pg_catalog.round(100.0 * p.scanned_bytes / p.total_bytes, 1)) END AS percent,
           p.tables_done, p.tables_total, p.differences, pg_catalog.to_timestamp(p.started_at / 1e6) AS started_at
      FROM pg_catalog.jsonb_to_recordset(ha.compare_progress())
           AS p (pid integer, purpose text, relation oid, node_id integer, phase text, scanned_bytes bigint,
                 total_bytes bigint, tables_done bigint, tables_total bigint, differences bigint, started_at float8)
      LEFT JOIN ha.node_catalog n USING (node_id);
COMMENT ON VIEW ha.status_compare IS 'the comparisons and repairs that this server runs now. pg_cancel_backend(pid) ends one';
COMMENT ON COLUMN ha.status_compare.purpose IS 'diff, repair, join, part or schedule';
COMMENT ON COLUMN ha.status_compare.phase IS
    'preparing, scanning (the first scan), listing (the second, if anything differs) or confirming';
COMMENT ON COLUMN ha.status_compare.percent IS 'how far this node''s scan of the table is';
COMMENT ON COLUMN ha.status_compare.tables_total IS 'a table counts once for each group that it is compared with';
COMMENT ON COLUMN ha.status_compare.differences IS 'the confirmed differences so far, in all tables';

-- Scans run as the table's owner, so every role may call this.
CREATE FUNCTION ha.compare_pace(place tid) RETURNS boolean
    LANGUAGE c VOLATILE
    AS 'MODULE_PATHNAME', 'compare_pace_wrapper';
COMMENT ON FUNCTION ha.compare_pace(tid) IS 'internal: throttles the scan of a comparison, and does nothing outside one';

REVOKE ALL ON FUNCTION ha.compare_record(integer, text, bigint, bigint, text), ha.compare_progress() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.compare_pace(tid) TO PUBLIC;
GRANT EXECUTE ON FUNCTION ha.compare_record(integer, text, bigint, bigint, text) TO ha_replication;
GRANT EXECUTE ON FUNCTION ha.compare_progress() TO pg_monitor;
GRANT SELECT ON ha.comparisons, ha.status_compare TO pg_monitor;

-- JSON is returned as text and converted here, so that numbers keep all their digits.
CREATE FUNCTION ha.compare_tables(relation regclass, node_name name)
    RETURNS TABLE (relation oid, node_name name, kind text, key text, local_row text, remote_row text)
    LANGUAGE c VOLATILE
    AS 'MODULE_PATHNAME', 'compare_tables_wrapper';
COMMENT ON FUNCTION ha.compare_tables(regclass, name) IS 'internal: returns the rows of ha.table_diff()';

CREATE FUNCTION ha.table_diff(relation regclass DEFAULT NULL, node_name name DEFAULT NULL)
    RETURNS TABLE (relation regclass, node_name name, kind text, key jsonb, local_row jsonb, remote_row jsonb)
    LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
    SELECT d.relation::regclass, d.node_name, d.kind, d.key::jsonb, d.local_row::jsonb, d.remote_row::jsonb
      FROM ha.compare_tables($1, $2) d
    $$;
COMMENT ON FUNCTION ha.table_diff(regclass, name) IS
    'compares a table (NULL: all replicated tables) with another node (NULL: all) while they are in use. kind is '
    'missing_local, missing_remote, differs, or undecided for a row that kept changing. A change in flight is no '
    'difference. The caller must be able to read the table on both nodes';

CREATE FUNCTION ha.repair_table(relation regclass, source name, dry_run boolean)
    RETURNS TABLE (node_name name, key text, action text)
    LANGUAGE c VOLATILE
    AS 'MODULE_PATHNAME', 'repair_table_wrapper';
COMMENT ON FUNCTION ha.repair_table(regclass, name, boolean) IS 'internal: does the work of ha.table_repair()';

CREATE FUNCTION ha.table_repair(relation regclass, source name DEFAULT NULL, dry_run boolean DEFAULT true)
    RETURNS TABLE (node_name name, key jsonb, action text)
    LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$ SELECT r.node_name, r.key::jsonb, r.action FROM ha.repair_table($1, $2, $3) r $$;
COMMENT ON FUNCTION ha.table_repair(regclass, name, boolean) IS
    'makes a table equal on all nodes, or with dry_run only returns what it would do. With a source, that node''s rows '
    'win. Without one, the newer of two rows wins and missing rows are skipped. A concurrent write is never replaced. '
    'action is insert, update, delete, or begins with skip. The repair commits on each node; a rollback does not undo it';

CREATE FUNCTION ha.compare_rows(relation text, request text) RETURNS SETOF text[]
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'compare_rows_wrapper';
COMMENT ON FUNCTION ha.compare_rows(text, text) IS
    'internal, called by ha.table_diff() on any node: returns hashes or rows of a table, which it reads as its owner';

CREATE FUNCTION ha.repair_rows(relation text, changes text) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET session_replication_role = replica
    AS 'MODULE_PATHNAME', 'repair_rows_wrapper';
COMMENT ON FUNCTION ha.repair_rows(text, text) IS
    'internal, called by ha.table_repair() on any node: writes rows with their true versions, and sends them to no node';

REVOKE ALL ON FUNCTION ha.compare_tables(regclass, name), ha.table_diff(regclass, name),
    ha.repair_table(regclass, name, boolean), ha.table_repair(regclass, name, boolean), ha.repair_rows(text, text),
    ha.compare_rows(text, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.table_diff(regclass, name) TO pg_monitor;
GRANT EXECUTE ON FUNCTION ha.sync_event(), ha.compare_rows(text, text), ha.repair_rows(text, text) TO ha_replication;

-- Reference comments ------------------------------------------------------------------------------------------

-- These replace the comments of 0.1.0. `cargo xtask docs` generates docs/reference/sql.md from them.

-- Nodes

COMMENT ON SCHEMA ha IS 'high availability and multi-master replication (extension pg_ha)';
COMMENT ON FUNCTION ha.mask_dsn(text) IS 'returns the connection string with its passwords replaced by asterisks';
COMMENT ON TABLE ha.node_catalog IS
    'internal: all known nodes, including the local one, with unmasked connection strings. Use ha.nodes instead. The '
    'identity file in the state directory determines which row is the local node';
COMMENT ON COLUMN ha.node_catalog.kind IS
    'data: created its group, whose changes carry its id as origin; standby or witness: joined a group; former: '
    'created a group and has left it, but its id remains the group''s origin';
COMMENT ON VIEW ha.nodes IS 'one row per known node, including the local one. Passwords are masked';
COMMENT ON FUNCTION ha.node_create(name, text, name, integer, text, jsonb) IS
    'makes the current database a node and the first member of a new group, which is named after the node unless '
    'group_name is given. dsn is the connection string that other nodes use, and must reach this database. Returns '
    'the node id, which is chosen automatically if node_id is NULL';
COMMENT ON FUNCTION ha.standby_create(name, text, integer, text) IS
    'registers a physical standby in the local group and returns its node id. The standby need not exist yet; it '
    'needs only a base backup and its own ha.node_name. A higher priority (0 to 1000) is preferred in a failover, and '
    '0 is never promoted';
COMMENT ON FUNCTION ha.witness_create(name, text, text) IS
    'registers a witness, which votes but holds no data, in the local group and returns its node id. dsn must reach a '
    'separate running server that has the library loaded and the extension installed';
COMMENT ON FUNCTION ha.node_drop(name, boolean) IS
    'drops the local node, or removes another node from the catalog and from the local group. Fails while '
    'subscriptions or replication slots depend on the node. Returns true, or false if the node does not exist and '
    'if_exists is set';
COMMENT ON FUNCTION ha.node_set(name, text, text) IS
    'sets an option of a node: dsn, region, priority (0 to 1000; the highest is preferred and 0 is never promoted), '
    'nofailover (on: never promoted automatically), nosync (on: commits never wait for it), noloadbalance (on: gets '
    'no reads from routers, and fails the HTTP check /replica) or weight (0 to 1000, default 100: its share of the '
    'routers'' reads). A new dsn also applies to the local subscription to that node''s group, which reconnects';
COMMENT ON FUNCTION ha.node_info() IS
    'returns the id, name, group, system identifier, database and versions of the local node. Raises an error if the '
    'database is not a node';
COMMENT ON FUNCTION ha.node_exchange(jsonb) IS
    'internal, called by other nodes: merges the caller''s nodes into the catalog, rejecting duplicate ids and names, '
    'and returns the nodes known here';

-- Groups

COMMENT ON FUNCTION ha.control(bytea) IS
    'internal, called by the controllers of other members: passes a message to the local controller and returns its '
    'response';
COMMENT ON FUNCTION ha.promote(name, boolean) IS
    'makes the named standby the primary (NULL: this server) and returns a description of the outcome. This is a '
    'lossless switchover if the primary is alive, and otherwise a failover by quorum. force is allowed only without a '
    'quorum and on the member itself: it continues without the other members, and the result says what may be lost';
COMMENT ON FUNCTION ha.switchover(name, timestamptz) IS
    'makes target the primary (NULL: the best standby) without data loss or a rewind, and returns a description of '
    'the outcome. It runs now, or at the time given in at; infinity cancels a scheduled switchover. It waits until '
    'the logical slots are synchronized to the target, and fails if they are not';
COMMENT ON FUNCTION ha.pause() IS
    'pauses automatic failover until ha.resume() is called. Returns false if it was already paused';
COMMENT ON FUNCTION ha.resume() IS 'resumes automatic failover. Returns false if it was not paused';
COMMENT ON FUNCTION ha.rejoin(name) IS
    'readmits a member that a forced promotion left in an older generation; call it on that member or on the primary. '
    'For any other member it retries a postponed rejoin now, and on a stand-alone node that lost its state directory '
    'it recovers the node''s identity. Returns a description of the outcome';
COMMENT ON FUNCTION ha.config_set(text, text) IS
    'changes a setting of the whole group, which needs a quorum. ha.config lists the settings';
COMMENT ON FUNCTION ha.config_read() IS 'internal: returns the rows of ha.config';
COMMENT ON VIEW ha.config IS
    'the settings of the group as this member knows them, with defaults and descriptions. Change them with '
    'ha.config_set()';
COMMENT ON FUNCTION ha.history_read() IS 'internal: returns the rows of ha.history';
COMMENT ON VIEW ha.history IS
    'one row per epoch of the group, oldest first: which node became primary, when and why, and where its WAL begins. '
    'It is the same on every member';
COMMENT ON FUNCTION ha.explain_failover() IS
    'returns one row per member: whether it could be promoted now and why, according to this member''s information';

-- Replication sets

COMMENT ON TABLE ha.replication_sets IS
    'the replication sets of this node and the operations that each replicates. Change them with ha.repset_create(), '
    'ha.repset_alter() and ha.repset_drop()';
COMMENT ON TABLE ha.replication_set_tables IS
    'the tables of each replication set, with their column lists and row filters. Change them with '
    'ha.repset_add_table() and ha.repset_remove_table()';
COMMENT ON TABLE ha.replication_set_sequences IS
    'the sequences of each replication set. Change them with ha.repset_add_seq() and ha.repset_remove_seq()';
COMMENT ON TABLE ha.sequence_states IS
    'internal: the replication state of sequences. told_value is the last value sent to subscribers, which was ahead '
    'by buffer values; received_value is the last value set from a provider';
COMMENT ON FUNCTION ha.repset_create(name, boolean, boolean, boolean, boolean) IS
    'creates a replication set that replicates the selected operations, and returns its id';
COMMENT ON FUNCTION ha.repset_alter(name, boolean, boolean, boolean, boolean) IS
    'changes the operations that a replication set replicates, and returns its id. A NULL argument leaves that '
    'operation unchanged';
COMMENT ON FUNCTION ha.repset_drop(name, boolean) IS
    'drops a replication set, but not its tables. The predefined sets cannot be dropped. Returns true, or false if '
    'the set does not exist and if_exists is set';
COMMENT ON FUNCTION ha.repset_add_table(name, regclass, boolean, text[], text, boolean) IS
    'adds a table to a replication set, with its partitions unless include_partitions is false, and returns true. '
    'columns and row_filter limit what is sent; with synchronize_data, subscribers copy the existing rows into their '
    'table, which must be empty. If the set replicates updates or deletes, the table needs a primary key or replica '
    'identity, columns must include it, and row_filter can use only its columns';
COMMENT ON FUNCTION ha.repset_add_tables(name, text) IS
    'adds every table that matches a psql pattern to a replication set. If the set replicates updates or deletes, '
    'tables without a key are added to default_insert_only instead. Returns one row per table, with its set and what '
    'was done';
COMMENT ON FUNCTION ha.repset_add_all_tables(name, text[], boolean) IS
    'adds every table of the given schemas to a replication set, and returns true. If the set replicates updates or '
    'deletes, tables without a key are added to default_insert_only instead. With synchronize_data, subscribers copy '
    'the existing rows';
COMMENT ON FUNCTION ha.repset_remove_table(name, regclass) IS
    'removes a table from a replication set and returns true. Raises an error if the table is not in the set';
COMMENT ON FUNCTION ha.repset_add_seq(name, regclass, boolean) IS
    'adds a sequence to a replication set and returns true. Subscribers advance their sequence of the same name to '
    'its value plus ha.sequence_buffer values, and again before those are used up. The first value is sent at once '
    'with synchronize_data, otherwise within a few seconds';
COMMENT ON FUNCTION ha.repset_remove_seq(name, regclass) IS
    'removes a sequence from a replication set and returns true. Raises an error if the sequence is not in the set';
COMMENT ON FUNCTION ha.sync_seq(regclass) IS
    'sends the current value of a sequence to subscribers, in order with other changes; call it on the provider. '
    'Returns false if the sequence has not been used yet';
COMMENT ON FUNCTION ha.sequence_values(text[]) IS
    'internal, called by other nodes: returns the values of the sequences in these sets (published is true), and of '
    'the sequences owned by columns of the sets'' tables';
COMMENT ON FUNCTION ha.repset_check_table(integer, regclass) IS
    'internal: raises an error if the set cannot replicate the table with its current definition';
COMMENT ON FUNCTION ha.attaches_partition() IS
    'internal, for event triggers: returns whether the running ALTER TABLE attaches a partition';
COMMENT ON FUNCTION ha.check_altered_tables() IS
    'event trigger: rejects a change of a table after which its replication set could not replicate it, and warns '
    'when a partition is attached with existing rows';
COMMENT ON EVENT TRIGGER ha_check_altered_tables IS
    'rejects a change of a table after which its replication set could not replicate it';
COMMENT ON FUNCTION ha.forget_dropped_tables() IS
    'event trigger: removes dropped tables and sequences from their replication sets, and deletes the rules and '
    'conflict metadata of dropped objects. Rejects dropping the replica identity index of a replicated table';
COMMENT ON EVENT TRIGGER ha_forget_dropped_tables IS
    'removes dropped tables from their replication sets and deletes their rules; rejects dropping the replica '
    'identity index of a replicated table';

-- Subscriptions

COMMENT ON TABLE ha.subscription_catalog IS
    'internal: the subscriptions of this node, with unmasked connection strings. Use ha.subscriptions to read them '
    'and the ha.sub_ functions to change them';
COMMENT ON COLUMN ha.subscription_catalog.present_node IS
    'the member of the provider''s group that currently sends the changes, reached by present_dsn; NULL if '
    'provider_dsn is used';
COMMENT ON COLUMN ha.subscription_catalog.lineage IS
    'the timeline history of the applied WAL: each timeline with the LSN at which it ended. generation and epoch '
    'identify the primary that sent it';
COMMENT ON COLUMN ha.subscription_catalog.slot_lsn IS 'the provider LSN at which the replication slot started';
COMMENT ON COLUMN ha.subscription_catalog.skip_lsn IS
    'the end LSN of the transaction to skip, set by ha.sub_skip_lsn(); NULL once it has been skipped';
COMMENT ON VIEW ha.subscriptions IS
    'one row per subscription of this node, with its configuration. Passwords are masked';
COMMENT ON FUNCTION ha.sub_create(name, text, text[], boolean, boolean, text[], interval, boolean) IS
    'subscribes the local node to the node at provider_dsn, creates a replication slot there and returns the '
    'subscription id. synchronize_structure copies the schema first, synchronize_data copies the existing rows, and '
    'apply_delay postpones each transaction. forward_origins names other nodes whose changes the provider forwards '
    'with their original origin and commit timestamp, or is {all} for every origin';
COMMENT ON FUNCTION ha.sub_drop(name, boolean) IS
    'drops a subscription and, after the commit, its slot on the provider; a warning names a slot that could not be '
    'dropped. Fails with SQLSTATE 55006 if the subscription has pending changes in ha.exceptions and another '
    'subscription delivers the same origins. Returns true, or false if the subscription does not exist and if_exists '
    'is set';
COMMENT ON FUNCTION ha.sub_enable(name) IS 'enables a subscription. Returns false if it was already enabled';
COMMENT ON FUNCTION ha.sub_disable(name) IS
    'disables a subscription. Its slot remains and retains WAL on the provider. Returns false if it was already '
    'disabled';
COMMENT ON FUNCTION ha.sub_add_repset(name, name, boolean) IS
    'adds one of the provider''s replication sets to a subscription. With synchronize_data, the newly subscribed '
    'tables are copied and must be empty here; NULL uses the value given to ha.sub_create(). Returns false if the '
    'subscription already has the set';
COMMENT ON FUNCTION ha.sub_remove_repset(name, name) IS
    'removes a replication set from a subscription; the last set cannot be removed. Returns false if the subscription '
    'does not have the set';
COMMENT ON FUNCTION ha.sub_alter_options(name, jsonb) IS
    'changes options of a subscription and restarts its workers; a JSON null resets an option to its default. The '
    'options are forward_origins (array of node names, or of all), apply_delay (interval), streaming (boolean), '
    'two_phase (boolean), run_as (table_owner or subscription_owner), copy_workers (1 to 64) and workers (only 1 is '
    'supported). Returns false if nothing changed';
COMMENT ON FUNCTION ha.sub_skip_lsn(name, pg_lsn) IS
    'skips all changes of the transaction that ends at this provider LSN, as shown in '
    'ha.status_subscriptions.last_error, so the tables then differ from the provider''s. The request remains until '
    'that transaction or a later one has been processed; NULL cancels it. Returns false if nothing changed';
COMMENT ON FUNCTION ha.sub_show_status(name) IS
    'returns the status and configuration of one subscription, or of all if the name is NULL. status is initializing, '
    'copying, replicating, disabled, down (the provider is unreachable) or failed (see '
    'ha.status_subscriptions.last_error)';
COMMENT ON FUNCTION ha.require_subscription(name) IS
    'internal: raises an error if the name is not NULL and no such subscription exists';
COMMENT ON FUNCTION ha.require_relation(name, regclass) IS
    'internal: raises an error unless both the subscription and the relation exist';
COMMENT ON TABLE ha.origin_ids IS
    'internal: maps local replication origins (roident) to origin nodes and replication paths. node_uid is the '
    'provider; lane is 0 for its own transactions, the path id for forwarded ones, and 65536 or more for retries. A '
    'node re-created with an old id gets its own replication origin, and ordinal -1 marks rows copied from the node';
COMMENT ON TABLE ha.applied_changes IS
    'internal: 8-byte digests of the applied or quarantined changes of each transaction, used for deduplication when '
    'several subscriptions deliver the same origin. A row is kept until the transaction has arrived on every path, at '
    'most for ha.duplicate_retention. commit_time is in microseconds since 2000';
COMMENT ON TABLE ha.seen_origins IS
    'internal: the progress that each provider has reported. known maps origin ids to the last applied commit time, '
    'in microseconds since 2000; settled is the time up to which the provider had applied all origins';
COMMENT ON TABLE ha.kept_transactions IS
    'internal: transactions that are prepared on a provider but could not be prepared here, and are applied when they '
    'commit. reason says why, and aborted lists the rolled-back subtransactions';
COMMENT ON TABLE ha.kept_changes IS
    'internal: the changes of the transactions in ha.kept_transactions, in stream format and order';
COMMENT ON FUNCTION ha.asked_row(text, text[], text[], text[]) IS
    'internal, called by other nodes: returns a row of a replicated table by its key, for a subscriber that lacks an '
    'unchanged TOAST value';

-- Table sync

COMMENT ON FUNCTION ha.sub_resync_table(name, regclass, boolean) IS
    'requests a new copy of a table from the subscription''s provider, while replication continues. With truncate, '
    'the local rows are removed in the transaction that loads the new ones. Returns true at once; use '
    'ha.sub_wait_for_sync() to wait for the copy';
COMMENT ON FUNCTION ha.sub_cancel_copy(name, text) IS
    'cancels a pending or running table copy; table_name is text, schema-qualified if ambiguous, because the table '
    'need not exist. Local rows remain and later changes are applied, but the provider''s changes since the copy was '
    'requested are lost. Returns false if the copy has already finished';
COMMENT ON FUNCTION ha.sub_wait_for_sync(name, interval) IS
    'waits until the subscription is streaming and all its table copies have finished. Returns true then, or false on '
    'timeout; a NULL timeout waits indefinitely';
COMMENT ON FUNCTION ha.sub_show_table(name, regclass) IS
    'returns the sync status of a table in a subscription: initializing, copying, catchup, replicating or failed. A '
    'table for which no copy was requested is replicating';
COMMENT ON TABLE ha.subscription_tables IS
    'the table copies of each subscription; see also ha.copied_tables. state is init (not copied yet; streamed '
    'changes are skipped), catchup (copied or canceled; changes are skipped up to sync_lsn) or ready (replicated '
    'normally)';
COMMENT ON COLUMN ha.subscription_tables.subscription_id IS
    'NULL if the subscription was dropped. The row then remains until the table is copied again, because other '
    'subscriptions may still deliver changes that the copy contained';
COMMENT ON COLUMN ha.subscription_tables.copied_lsn IS
    'the provider LSN up to which the last completed copy, made at copied_at, contains all changes; NULL if the rows '
    'did not come from a copy. Later requests do not change it until they complete';
COMMENT ON TABLE ha.copied_progress IS
    'internal: for each copied table, the changes of other origins that the copy contains: all that the origin '
    'committed before lsn and that the provider receives through replication_sets. A row without sets describes the '
    'provider of a dropped subscription';
COMMENT ON VIEW ha.copied_tables IS
    'one row per table that a subscription copies or has copied, with its progress. status is initializing, copying, '
    'catchup, replicating or failed (see last_error). phase and started_at describe the tablesync worker, as in '
    'ha.copy_states()';
COMMENT ON FUNCTION ha.copy_states() IS
    'returns one row per running table copy. phase is starting, copying, indexing (all rows have arrived) or catchup. '
    'pid is the tablesync worker, which may copy several tables';
COMMENT ON FUNCTION ha.applied_progress() IS
    'internal, called by other nodes: returns for each origin the LSN in its WAL up to which this node has applied '
    'its changes';
COMMENT ON FUNCTION ha.applied_after(pg_lsn) IS
    'internal, called by nodes that copy tables: returns the remote transactions applied after this local LSN, in '
    'order, by replication origin and origin LSN';

-- Waiting

COMMENT ON FUNCTION ha.sync_event() IS
    'writes a marker into the local node''s change stream and returns its LSN. Pass the LSN to '
    'ha.wait_for_sync_event() on a subscriber to wait for all earlier changes';
COMMENT ON FUNCTION ha.wait_for_sync_event(name, pg_lsn, interval) IS
    'waits until everything that origin_node committed before lsn, a result of ha.sync_event() on that node, is '
    'applied and visible here. For forwarded changes it connects to the forwarding node. Returns true then, or false '
    'on timeout; a NULL timeout waits indefinitely';
COMMENT ON FUNCTION ha.pass_sync_event(name, pg_lsn, interval, integer[]) IS
    'internal, called by nodes to which this one forwards changes: waits like ha.wait_for_sync_event(), then writes a '
    'local marker and returns its LSN. Returns NULL on timeout, and 0/0 if this node does not receive the origin''s '
    'changes';
COMMENT ON FUNCTION ha.wait_slot_confirm_lsn(name, pg_lsn, interval) IS
    'waits until the consumer of a local slot (NULL: of every subscriber''s slot) has confirmed that it has flushed '
    'target (NULL: the current end of flushed WAL). Returns true then, or false on timeout. Raises an error if the '
    'slot does not exist';

-- Conflicts

COMMENT ON FUNCTION ha.column_set_merge(regclass, name, text) IS
    'sets how concurrent changes of a column are combined: last_update (the latest value wins), delta (differences '
    'are summed, and an insert adds its value), max or min (the value only grows or only shrinks while the row '
    'exists). Set the same rule on every node; the table gets the trigger "~ha_merge_columns". delta is equivalent to '
    'ALTER TABLE ... ALTER COLUMN ... SET (LOG_OLD_VALUE = true)';
COMMENT ON FUNCTION ha.table_set_conflict(regclass, text, text) IS
    'sets a table''s resolver for the conflict type insert_exists, update_origin_differs, update_exists or '
    'delete_origin_differs, and warns if the nodes may then diverge. resolver is last_update_wins, first_update_wins, '
    'apply_remote, keep_local, skip (keep_local without merging columns), error (quarantine the change), NULL (use '
    'ha.conflict_resolution) or a schema-qualified function name. The function runs as the table''s owner, takes '
    '(conflict_type text, local_row jsonb, local_commit_ts timestamptz, local_origin name, remote_row jsonb, '
    'remote_commit_ts timestamptz, remote_origin name), and returns the text apply_remote or keep_local';
COMMENT ON TABLE ha.column_merge_rules IS
    'the merge rule of each merge column; any other column takes the value of the latest change. Change the rules '
    'with ha.column_set_merge() or ALTER TABLE ... ALTER COLUMN ... SET (LOG_OLD_VALUE = true)';
COMMENT ON FUNCTION ha.number_merge_column() IS
    'trigger: sets column_number from the column name, also when a dump is restored';
COMMENT ON TRIGGER number_merge_column ON ha.column_merge_rules IS
    'sets column_number from the column name, also when a dump is restored';
COMMENT ON FUNCTION ha.merge_columns() IS
    'trigger on tables with merge columns: sends the old values that other nodes need to merge a change, and keeps '
    'the greater or lesser value of max and min columns';
COMMENT ON FUNCTION ha.check_merge_rules(regclass) IS
    'internal: raises an error if a merge rule is not valid for the table''s current definition';
COMMENT ON FUNCTION ha.follow_altered_columns() IS
    'event trigger: updates merge rules and parked rows when a column is renamed, and rejects a change of a table '
    'that would invalidate a merge rule';
COMMENT ON EVENT TRIGGER ha_follow_altered_columns IS
    'updates merge rules when a column is renamed, and rejects a change of a table that would invalidate one';
COMMENT ON FUNCTION ha.rules_of(text[]) IS
    'internal, called by other nodes: returns the merge rules and resolvers of the given tables and of every table '
    'that has any';
COMMENT ON TABLE ha.row_versions IS
    'internal: the version (commit time and origin id) of rows that were written locally by a copy or a fetch from '
    'the provider; copied rows older than ha.conflict_horizon have none. key is a digest of the row''s key, and the '
    'entry is valid while holds_for is the row''s last writing transaction. If origin is NULL, committed_at is an '
    'upper bound; null_columns lists delta columns that are NULL in this version although other nodes have added to '
    'them';
COMMENT ON FUNCTION ha.remember_delete() IS
    'trigger on tables in replication sets: records tombstones in ha.dead_rows for deleted rows and changed keys, '
    'while this node receives changes from others';
COMMENT ON TABLE ha.dead_row_entries IS
    'internal: the storage of ha.dead_rows. key is a digest of the row''s key, or empty for TRUNCATE, and step '
    'numbers the deletes of one key within a transaction. If committed_at and origin are NULL, those of the entry''s '
    'own transaction apply; if only origin is NULL, committed_at is an upper bound';
COMMENT ON VIEW ha.dead_rows IS
    'tombstones: deleted keys that are recorded because an older change of the row may still arrive. Each is kept '
    'until all origins'' earlier changes have been applied, within the limits ha.dead_row_retention and '
    'ha.max_dead_rows';
COMMENT ON COLUMN ha.dead_rows.relation IS 'the table; for a partition, its root table';
COMMENT ON COLUMN ha.dead_rows.key IS 'a digest of the row''s key; NULL for a TRUNCATE';
COMMENT ON COLUMN ha.dead_rows.deleted_at IS 'the commit timestamp of the delete on its origin';
COMMENT ON COLUMN ha.dead_rows.origin IS 'the id of the node that deleted the row; NULL for the local node';
COMMENT ON TABLE ha.forgotten_deletes IS
    'records tombstones that were pruned early, because of ha.dead_row_retention or ha.max_dead_rows, while older '
    'changes could still arrive. Such changes are quarantined in ha.exceptions. The table is empty if this has never '
    'happened';
COMMENT ON COLUMN ha.forgotten_deletes.node_id IS
    'the id of the node that made the deletes, as in ha.nodes; 0 if unknown';
COMMENT ON COLUMN ha.forgotten_deletes.up_to IS 'the commit timestamp of the newest tombstone that was pruned early';
COMMENT ON TABLE ha.waiting_row_entries IS
    'internal, for superusers only: the storage of ha.waiting_rows. key and rivals are digests of the row''s key and '
    'of the conflicting rows'' keys; held_by is the row''s table or partition, and numbers holds its column numbers '
    'so that renames can be followed. committed_at, origin and null_columns are the row version, as in '
    'ha.row_versions';
COMMENT ON VIEW ha.waiting_rows IS
    'parked rows: rows kept outside their table because a newer row holds one of their values in a secondary unique '
    'or exclusion constraint. They are the same on all nodes, still receive remote changes, and are limited by '
    'ha.max_waiting_rows. A row is reinserted automatically once the conflicting row is changed or deleted';
COMMENT ON COLUMN ha.waiting_rows.relation IS 'the table; for a partition, its root table';
COMMENT ON COLUMN ha.waiting_rows."row" IS
    'the row, with its values as text; NULL unless the user has SELECT on the whole table and is not subject to row '
    'security';
COMMENT ON COLUMN ha.waiting_rows.committed_at IS 'the commit timestamp of the row on its origin';
COMMENT ON COLUMN ha.waiting_rows.origin IS
    'the id of the node that wrote the row; NULL if unknown, in which case committed_at is an upper bound';
COMMENT ON COLUMN ha.waiting_rows.waiting_since IS 'when the row was parked on this node';
COMMENT ON COLUMN ha.waiting_rows.key IS 'a digest of the row''s key';
COMMENT ON TABLE ha.conflict_history IS
    'internal, for superusers only: the storage of ha.conflicts, limited by ha.conflict_retention and '
    'ha.max_conflicts';
COMMENT ON VIEW ha.conflicts IS
    'one row per conflict that this node has resolved, with the local and the remote row. It is written in the '
    'transaction that applied the change, and kept within the limits ha.conflict_retention and ha.max_conflicts';
COMMENT ON COLUMN ha.conflicts.conflict_id IS 'an increasing id; failed transactions leave gaps';
COMMENT ON COLUMN ha.conflicts.at IS 'when this node resolved the conflict';
COMMENT ON COLUMN ha.conflicts.subscription_name IS
    'the subscription that delivered the remote change, under its name at that time';
COMMENT ON COLUMN ha.conflicts.relation IS 'the local table; shown as an OID after it is dropped (see relation_name)';
COMMENT ON COLUMN ha.conflicts.conflict_type IS
    'insert_exists, update_origin_differs, update_exists, update_missing, update_deleted, delete_origin_differs, '
    'delete_missing or multiple_unique_conflicts. For insert_exists, update_exists and multiple_unique_conflicts, the '
    'local row may have another key and share a unique value with the remote row (the newest, if there are several). '
    'The loser is then parked in ha.waiting_rows';
COMMENT ON COLUMN ha.conflicts.resolution IS
    'apply_remote (the remote change won), keep_local (the local row won), merge (columns of both were merged) or '
    'skip (the resolver is skip, or there was no row)';
COMMENT ON COLUMN ha.conflicts.key IS
    'the key used to find the row, or the whole old row if the table has no key. key, local_row and remote_row are '
    'NULL unless the user has SELECT on the whole table and is not subject to row security. For a dropped table, only '
    'superusers and members of pg_read_all_data with BYPASSRLS see them';
COMMENT ON COLUMN ha.conflicts.local_row IS 'the local row before the conflict; NULL if there was none';
COMMENT ON COLUMN ha.conflicts.local_origin IS
    'the node that wrote the local row, or that deleted it (update_deleted, delete_missing); NULL if unknown';
COMMENT ON COLUMN ha.conflicts.local_commit_ts IS
    'the commit timestamp of the local row or its delete on local_origin; NULL if unknown';
COMMENT ON COLUMN ha.conflicts.remote_row IS 'the remote row, with the columns that were sent; NULL for a delete';
COMMENT ON COLUMN ha.conflicts.remote_origin IS 'the node that made the remote change';
COMMENT ON COLUMN ha.conflicts.remote_commit_ts IS 'the commit timestamp of the remote change on its origin';
COMMENT ON COLUMN ha.conflicts.remote_lsn IS 'the commit LSN of the remote change in its origin''s WAL';
COMMENT ON COLUMN ha.conflicts.omitted IS
    'the columns missing from the rows, with the reason, for example {"remote_row": {"doc": "unchanged"}}; NULL if '
    'none. The reasons are unchanged (a TOAST value that was not sent), too large (over ha.conflict_max_row_size) and '
    'unreadable (a function of the type raised an error)';
COMMENT ON COLUMN ha.conflicts.relation_name IS
    'the qualified and quoted name of the local table at the time of the conflict';

-- Quarantine

COMMENT ON FUNCTION ha.exception_retry(bigint) IS
    'retries the quarantined transaction that contains the exception, or all pending ones in commit order if '
    'exception_id is NULL, and returns one row per transaction. Each is applied in its own transaction with its '
    'original origin and commit timestamp, so newer rows are not overwritten. Do not call it from a transaction that '
    'holds locks on the affected tables';
COMMENT ON FUNCTION ha.exception_discard(bigint) IS
    'discards the quarantined transaction that contains the exception. Its changes are never applied here, so the '
    'tables then differ from the provider''s. Returns false if it was already applied or discarded';
COMMENT ON TABLE ha.exception_transactions IS
    'internal: remote transactions that were quarantined in whole or in part; ha.exceptions shows their changes. head '
    'is the start of the transaction in stream format. spooled means that the changes are in a file in the state '
    'directory (see ha.exception_max_size)';
COMMENT ON TABLE ha.exception_changes IS
    'internal, for superusers only: the changes of the transactions in ha.exception_transactions, in stream format '
    'and order. The digests determine which later changes must wait for them';
COMMENT ON VIEW ha.exceptions IS
    'the quarantine: one row per remote change that could not be applied, per other change of its transaction (unless '
    'ha.exception_behaviour is quarantine_row), and per later change of the same rows. Apply them with '
    'ha.exception_retry() or discard them with ha.exception_discard(). Finished rows are kept for '
    'ha.exception_retention';
COMMENT ON COLUMN ha.exceptions.exception_id IS 'an id that increases in the order of the changes';
COMMENT ON COLUMN ha.exceptions.at IS 'when the change was quarantined';
COMMENT ON COLUMN ha.exceptions.subscription_name IS
    'the subscription that delivered the change, under its name at that time';
COMMENT ON COLUMN ha.exceptions.relation IS
    'the qualified and quoted name of the provider''s table; the first table of a TRUNCATE; NULL for a message';
COMMENT ON COLUMN ha.exceptions.operation IS
    'INSERT, UPDATE, DELETE, TRUNCATE or MESSAGE (for example, a sequence value)';
COMMENT ON COLUMN ha.exceptions.remote_xid IS 'the transaction id on the provider';
COMMENT ON COLUMN ha.exceptions.remote_lsn IS 'the commit LSN in the origin''s WAL';
COMMENT ON COLUMN ha.exceptions.remote_origin IS 'the node that made the change';
COMMENT ON COLUMN ha.exceptions."row" IS
    'the new row, or the content of a message; NULL for a delete and for changes in a spool file. row, old_key and '
    'detail are NULL unless the user has SELECT on the whole table and is not subject to row security. If the table '
    'does not exist, only superusers and members of pg_read_all_data with BYPASSRLS see them';
COMMENT ON COLUMN ha.exceptions.old_key IS 'the key used to find the row, or the whole old row; NULL for an insert';
COMMENT ON COLUMN ha.exceptions.sqlstate IS
    'the SQLSTATE of the error, on the change that caused it; NULL on the other changes of the transaction. An error '
    'at commit is shown on the last change';
COMMENT ON COLUMN ha.exceptions.message IS 'the error message of the last attempt, on the same change as sqlstate';
COMMENT ON COLUMN ha.exceptions.attempts IS 'the number of attempts to apply the transaction, including retries';
COMMENT ON COLUMN ha.exceptions.state IS 'pending, applied or discarded';
COMMENT ON COLUMN ha.exceptions.detail IS 'the detail of the error, which can contain row values';
COMMENT ON COLUMN ha.exceptions.transaction_id IS 'identifies the changes that are applied or discarded together';
COMMENT ON COLUMN ha.exceptions.remote_commit_ts IS
    'the commit timestamp on the origin, which is the row version when the change is applied';
COMMENT ON COLUMN ha.exceptions.waits_for IS
    'the exception_id of an earlier change of the same row that must be finished first; NULL if none';
COMMENT ON COLUMN ha.exceptions.tried_at IS 'the time of the last retry; NULL if there was none';
COMMENT ON COLUMN ha.exceptions.finished_at IS 'when the change was applied or discarded';
COMMENT ON COLUMN ha.exceptions.omitted IS
    'the columns missing from row and old_key, with the reason, as in ha.conflicts';
COMMENT ON COLUMN ha.exceptions.spool_file IS
    'the file in the state directory that holds the changes of a large transaction; NULL if they are stored in the '
    'database';

-- Monitoring

COMMENT ON FUNCTION ha.doctor() IS
    'checks this server''s configuration and health and its connection to each known peer; on a primary it includes '
    'the findings of the other members. Returns one row per check, with the value found, the value wanted and, if ok '
    'is false, a hint';
COMMENT ON FUNCTION ha.events_read() IS
    'internal: returns the rows of ha.events from the events file in the state directory';
COMMENT ON VIEW ha.events IS
    'this server''s event log, oldest first: changes of role, membership and policy, and problems reported by its '
    'workers. It is also available on standbys';
COMMENT ON FUNCTION ha.node_states() IS 'internal: returns the rows of ha.status from shared memory, without blocking';
COMMENT ON VIEW ha.status IS
    'one row per known node, including the local one; a stand-alone node is primary in epoch 1 and needs no lease. '
    'lsn is the node''s last known WAL position, and lag_bytes is how far a member of the local group is behind its '
    'primary, or how far this node is behind in applying another group''s changes. state is fenced while commits are '
    'rejected, and isolated if this server is not primary and cannot reach a majority, in which case the other rows '
    'may be stale';
COMMENT ON COLUMN ha.status.clock_skew IS
    'how far the node''s clock is ahead of the local one (negative: behind). It is underestimated by the transit time '
    'of the fastest message in a minute';
COMMENT ON FUNCTION ha.subscription_states() IS
    'internal: returns the shared memory state behind ha.status_subscriptions, one row per subscription. Counters '
    'start at server start';
COMMENT ON VIEW ha.status_subscriptions IS
    'one row per subscription, with its status, lag, copy progress and counters. Counters start at server start';
COMMENT ON COLUMN ha.status_subscriptions.lag_bytes IS
    'the provider''s WAL that is not applied yet; 0 when nothing is pending';
COMMENT ON COLUMN ha.status_subscriptions.copy_eta IS
    'the estimated time until all tables are copied, at the rate of the running copies; NULL while no rows are '
    'arriving';
COMMENT ON COLUMN ha.status_subscriptions.exceptions IS 'the number of pending changes in ha.exceptions';
COMMENT ON COLUMN ha.status_subscriptions.blocked_by IS
    'the processes whose locks block the applier, or else a tablesync worker; current_action then names the lock';
COMMENT ON COLUMN ha.status_subscriptions.last_error IS 'the reason for status down or failed';
COMMENT ON COLUMN ha.status_subscriptions.spool_transactions IS
    'transactions in progress on the provider that are spooled here until they commit; see ha.spool_mem and '
    'ha.spool_max_size';
COMMENT ON FUNCTION ha.slot_states() IS
    'internal: returns for each logical slot whether it is a standby''s copy, which members have a copy, and the '
    'standbys that its sender waits for';
COMMENT ON VIEW ha.status_slots IS
    'one row per replication slot of this server, including slots that do not belong to pg_ha. inactive_since, '
    'conflicting and invalidation_reason are NULL if the PostgreSQL version does not provide them';
COMMENT ON COLUMN ha.status_slots.subscriber IS 'the node whose subscription reads from the slot';
COMMENT ON COLUMN ha.status_slots.application_name IS 'the subscription, while the slot is active';
COMMENT ON COLUMN ha.status_slots.retained_bytes IS 'the WAL that the slot retains';
COMMENT ON COLUMN ha.status_slots.unconfirmed_bytes IS 'the WAL that the consumer has not confirmed yet';
COMMENT ON COLUMN ha.status_slots.limit_bytes IS 'ha.max_slot_retained, above which the slot is invalidated';
COMMENT ON COLUMN ha.status_slots.wal_status IS
    'as in pg_replication_slots; if lost, the subscription must be re-created';
COMMENT ON COLUMN ha.status_slots.synced IS 'true if this server is a standby and the slot is a copy of the primary''s';
COMMENT ON COLUMN ha.status_slots.copied_to IS 'on the primary, the members that have a copy of the slot';
COMMENT ON COLUMN ha.status_slots.waits_for IS
    'the standbys that must receive the next transaction before the consumer does';
COMMENT ON VIEW ha.prepared_transactions IS
    'one row per received transaction that is prepared on a provider, where its identifier is gid. state is prepared '
    'if it is also prepared here, as local_gid, or kept if it is stored until it commits; reason then says why';
COMMENT ON FUNCTION ha.table_states() IS
    'internal: returns the rows applied and the conflicts per subscription and table since server start';
COMMENT ON VIEW ha.status_tables IS
    'one row per table that is in a replication set, receives changes or is copied, with counters of the changes '
    'applied since server start. sync_state is local, initializing, copying, catchup, replicating or failed. '
    'rows_waiting counts its rows in ha.waiting_rows, and copy_eta is the estimated remaining copy time, or NULL '
    'while no rows are arriving';
COMMENT ON VIEW ha.status_sequences IS
    'one row per sequence that is interleaved, was declared local, is in a replication set or was set from a '
    'provider. last_value is the local value, '
    'told_value the last value sent to subscribers, and received_value the last value set from a provider';
