-- The acknowledged writes that have lost a conflict within a day, by table, with the call that prevents it. Only the newest
-- entries are read, so that a scrape stays cheap. Of two merged rows, one write is lost if their other columns differ;
-- an unchanged TOAST value is not sent. In a table without a key, an update loses by not finding its row.
SELECT relation::text AS "table", count(*) AS writes,
       CASE relation WHEN 'ha.large_object_chunks'::regclass THEN 'SELECT ha.set_consistency(''synchronous'')'
            ELSE format('SELECT ha.table_set_consistency(%L, ''strict'')', relation) END AS cure
  FROM ha.conflicts c
 WHERE conflict_id > (SELECT max(conflict_id) - 100000 FROM ha.conflicts) AND at > now() - interval '1 day'
   AND conflict_type <> 'delete_missing'
   AND (conflict_type <> 'update_missing'
        OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = relation AND (indisprimary OR indisreplident)))
   AND (resolution <> 'merge'
        OR EXISTS (SELECT FROM jsonb_each(remote_row) sent
                    WHERE sent.value <> local_row -> sent.key
                      AND sent.key NOT IN (SELECT column_name FROM ha.column_merge_rules m
                                            WHERE m.relation IN (c.relation, pg_partition_root(c.relation)))))
 GROUP BY relation
HAVING relation IN (SELECT oid FROM pg_class) AND ha.write_set_of(relation) IS NULL
 ORDER BY 2 DESC, 1
