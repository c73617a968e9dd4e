-- pg_ha_join::request::Description, without what the caller adds.
SELECT jsonb_build_object(
    'step', (SELECT step FROM ha.join_state),
    'providers', ARRAY(
        SELECT jsonb_build_object(
                   'group', n.group_name, 'subscription', c.subscription_name, 'slot', c.slot_name,
                   'sets', c.replication_sets, 'status', s.status, 'last_error', s.last_error, 'exceptions', s.exceptions,
                   'pending_copies', (SELECT count(*) FROM ha.subscription_tables t
                                       WHERE t.subscription_id = c.subscription_id AND t.state <> 'ready'),
                   'prepared', (SELECT count(*) FROM ha.prepared_transactions p
                                 WHERE p.subscription_name = c.subscription_name))
          FROM ha.subscription_catalog c
          JOIN ha.node_catalog n ON n.node_id = c.provider_node_id
          JOIN ha.status_subscriptions s USING (subscription_name)
         ORDER BY n.node_id),
    'sets', ARRAY(SELECT set_name FROM ha.replication_sets ORDER BY set_id),
    'slots', ARRAY(
        SELECT jsonb_build_object(
                   'name', slot_name,
                   'copied', coalesce(cardinality(copied_to), 0) >= (
                       SELECT count(*) - 1 FROM ha.node_catalog
                        WHERE kind IN ('data', 'standby') AND group_name = (SELECT group_name FROM ha.node_info())))
          FROM ha.status_slots WHERE plugin = 'pg_ha' AND database = current_database() AND NOT temporary
           AND wal_status IS DISTINCT FROM 'lost'),
    'joins', ARRAY(SELECT jsonb_build_object('name', node_name, 'id', node_id, 'has_turn', has_turn) FROM ha.joins),
    'parted', ARRAY(
        SELECT jsonb_build_object('group_name', group_name, 'node_name', node_name, 'node_id', node_id,
                                  'node_uid', node_uid, 'applied', applied_lsn - '0/0', 'last_commit', last_commit_lsn - '0/0')
          FROM ha.parted_nodes ORDER BY parted_at DESC))
