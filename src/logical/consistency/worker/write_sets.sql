-- The rows of the token worker, each with the reason why this group lacks writes that it has received.
WITH quarantined AS MATERIALIZED (
    SELECT relname IS NULL AS concerns_all,
           ha.write_set_of(to_regclass(quote_ident(nspname) || '.' || quote_ident(relname))) AS write_set
      FROM (SELECT DISTINCT nspname, relname FROM ha.exception_transactions JOIN ha.exception_changes USING (transaction_id)
             WHERE state = 'pending' AND operation <> 'MESSAGE') changes
), copied AS MATERIALIZED (
    SELECT ha.write_set_of(to_regclass(format('%I.%I', nspname, relname))) AS write_set
      FROM ha.subscription_tables WHERE state <> 'ready' AND subscription_id IS NOT NULL
)
SELECT write_set_id, slot, token_number, holder, giver,
       -- An old id would wrap around, and appear to be a future one.
       CASE WHEN age(s.xmin) BETWEEN 0 AND 500000000 THEN s.xmin::text::bigint ELSE 0 END,
       CASE WHEN n.node_id IS NOT NULL THEN format('the part of group "%s" to end', n.group_name)
            WHEN EXISTS (SELECT FROM quarantined q WHERE concerns_all OR q.write_set = s.write_set)
                THEN 'the quarantined changes in ha.exceptions'
            WHEN s.write_set IN (SELECT write_set FROM copied) THEN 'the copy of a table' END,
       covers_database
  FROM ha.write_sets s LEFT JOIN ha.node_catalog n ON n.node_id = s.lacks
