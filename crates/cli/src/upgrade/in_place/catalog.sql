-- Puts right, in one database, what pg_upgrade has changed or left out. It can be repeated.
DO $$
DECLARE
    reader regprocedure;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'pg_ha') THEN
        RETURN;
    END IF;
    UPDATE ha.node_catalog SET system_identifier = (SELECT mod(system_identifier + 2::numeric ^ 64, 2::numeric ^ 64)::numeric(20)
                                                      FROM pg_control_system())
     WHERE kind <> 'witness';
    -- Replication origins and commit timestamps are gone.
    DELETE FROM ha.origin_ids;
    -- A database that is not replicated can have an outdated catalog.
    IF to_regproc('ha.create_missing_triggers') IS NOT NULL THEN
        PERFORM ha.create_missing_triggers();
    END IF;

    -- A rewind needs these. They were the extension's own grants, and are recorded as such again, so that no dump has them.
    FOREACH reader IN ARRAY ARRAY['pg_ls_dir(text, boolean, boolean)', 'pg_stat_file(text, boolean)',
                                  'pg_read_binary_file(text)', 'pg_read_binary_file(text, bigint, bigint, boolean)']
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO ha_replication', reader);
        UPDATE pg_init_privs SET initprivs = initprivs || makeaclitem('ha_replication'::regrole, 10, 'EXECUTE', false)
         WHERE (classoid, objoid) = ('pg_proc'::regclass, reader::oid)
           AND 'ha_replication'::regrole NOT IN (SELECT grantee FROM aclexplode(initprivs));
    END LOOP;
END
$$
