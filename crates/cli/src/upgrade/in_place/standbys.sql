-- Makes the catalog's standbys members of the new group, which has only its primary. A witness's server must run for that,
-- so it is registered from its own host.
DO $$
DECLARE
    member ha.node_catalog;
BEGIN
    FOR member IN SELECT * FROM ha.node_catalog
                   WHERE kind <> 'former' AND node_name <> (SELECT node_name FROM ha.node_info()) ORDER BY created_at
    LOOP
        PERFORM ha.node_drop(member.node_name);
        CONTINUE WHEN member.kind = 'witness';
        PERFORM ha.standby_create(member.node_name, member.dsn, member.priority, member.region);
        UPDATE ha.node_catalog SET (options, info, created_at) = (member.options, member.info, member.created_at)
         WHERE node_name = member.node_name;
    END LOOP;
END
$$
