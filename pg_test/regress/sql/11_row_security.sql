-- What row security hides from a role is in none of the extension's relations for it. The rows are made up.
CREATE EXTENSION pg_ha VERSION '0.5.0';
CREATE ROLE regress_watcher IN ROLE pg_monitor;
CREATE ROLE regress_auditor IN ROLE pg_monitor, pg_read_all_data;
CREATE ROLE regress_archivist BYPASSRLS IN ROLE pg_monitor, pg_read_all_data;
CREATE TABLE open (mail text PRIMARY KEY);
CREATE TABLE guarded (mail text PRIMARY KEY);
ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
-- "anna" is a value of the guarded table, or stands for its digest. Two equal rows get it into the statistics.
INSERT INTO ha.conflict_history (at, subscription_name, relation, relation_name, conflict_type, resolution, key, local_row, remote_row,
                                 remote_origin, remote_commit_ts, remote_lsn)
    SELECT now(), 's', 'guarded', 'guarded', 'insert_exists', 'keep_local', '"anna"', '"anna"', '"anna"', 'n2', now(), '0/1'
      FROM generate_series(1, 2);
INSERT INTO ha.exception_transactions (at, subscription_id, subscription_name, remote_xid, remote_lsn, remote_origin,
                                       remote_commit_ts, head, whole, changes, bytes, spooled, attempts)
    VALUES (now(), 1, 's', 77, '0/1', 'n1', now(), '', true, 2, 10, false, 1);
-- A deferred constraint of the first table has failed after the last change.
INSERT INTO ha.exception_changes (transaction_id, number, nspname, relname, operation, change, "row", sqlstate, message,
                                  detail, table_digests, row_digests)
    VALUES (1, 1, 'public', 'guarded', 'INSERT', 'anna', '"anna"', NULL, NULL, NULL, '{}', '{}'),
           (1, 2, 'public', 'open', 'INSERT', '', '"bob"', '42P01', 'no "anna"', 'Key (mail)=(anna) exists.', '{}', '{}');
INSERT INTO ha.dead_row_entries (relation, key, step, committed_at, origin)
    VALUES ('guarded'::regclass, 'anna', 1, now(), 1), ('guarded'::regclass, 'anna', 2, now(), 1), ('open'::regclass, 'bob', 1, now(), 1);
INSERT INTO ha.row_versions (relation, key, committed_at, origin, holds_for) VALUES ('guarded'::regclass, 'anna', now(), 1, '1');
INSERT INTO ha.waiting_row_entries (relation, key, held_by, columns, "values", committed_at, origin, rivals, since)
    VALUES ('guarded'::regclass, 'anna', 'guarded'::regclass, '{mail}', '{anna}', now(), 1, '{anna}', now());
INSERT INTO ha.applied_changes VALUES (1, '0/1', 0, 'anna');
SET session_replication_role = replica;
INSERT INTO ha.kept_changes VALUES (1, 1, 1, 'anna');
RESET session_replication_role;
INSERT INTO ha.ddl_log VALUES (1, now(), 'n1', 'app', 'ALTER TABLE', $$ALTER TABLE guarded ADD CHECK (mail <> 'anna')$$, 'applied', 'anna');
INSERT INTO ha.ddl_trials VALUES ('a', 'Key (mail)=(anna) is duplicated.');
INSERT INTO ha.subscription_tables (nspname, relname, last_error)
    VALUES ('public', 'guarded', 'too long [SQLSTATE 54000] DETAIL: Context: COPY guarded, line 1: "anna".');
INSERT INTO ha.copy_errors SELECT table_id, last_error FROM ha.subscription_tables;
-- The relations in which the current user finds the value, in any column that it can read.
CREATE FUNCTION places() RETURNS text LANGUAGE plpgsql SET bytea_output = escape AS $$
DECLARE
    place record;
    has_value boolean;
    places text[];
BEGIN
    FOR place IN
        SELECT attrelid::regclass AS relation, attname FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
         WHERE relnamespace = 'ha'::regnamespace AND relkind IN ('r', 'v') AND attnum > 0 AND NOT attisdropped
    LOOP
        BEGIN
            EXECUTE format('SELECT bool_or(%I::text ~ ''anna'') FROM %s', place.attname, place.relation) INTO has_value;
            places := places || CASE WHEN has_value THEN place.relation::text END;
        EXCEPTION WHEN insufficient_privilege OR object_not_in_prerequisite_state THEN
        END;
    END LOOP;
    RETURN (SELECT string_agg(DISTINCT substr(name, 4) COLLATE "C", E'\n') FROM unnest(places) name);
END $$;
-- The library alone closes the tables.
SET ROLE regress_auditor;
SELECT places();
SELECT * FROM ha.conflict_history;
SELECT count(*), max(conflict_id) FROM ha.conflict_history;
RESET ROLE;
ANALYZE ha.conflict_history, ha.dead_row_entries;
ALTER EXTENSION pg_ha UPDATE;
ANALYZE ha.conflict_history, ha.dead_row_entries;
SELECT places();
SET ROLE regress_archivist;
SELECT places();
SET ROLE regress_auditor;
SELECT places();
SELECT count(*) FROM pg_stats s WHERE schemaname = 'ha' AND s::text ~ 'anna|616e6e61';
SELECT relation, encode(key, 'escape') FROM ha.dead_rows ORDER BY 1;
SELECT relation, "row", message FROM ha.exceptions ORDER BY exception_id;
SET ROLE regress_watcher;
SELECT places();
SELECT count(*) FROM ha.dead_rows WHERE key = 'anna';
SELECT count(committed_at) FROM ha.row_versions;
SELECT last_error FROM ha.subscription_tables;
RESET ROLE;
-- An administrator's own grant holds.
GRANT SELECT ON ha.conflict_history TO regress_watcher;
SET ROLE regress_watcher;
SELECT places();
RESET ROLE;
DROP EXTENSION pg_ha;
DROP ROLE regress_watcher, regress_auditor, regress_archivist;
