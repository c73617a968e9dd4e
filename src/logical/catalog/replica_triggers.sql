-- The triggers, rules and event triggers of users that fire where changes or DDL are applied: relation, name, description.
SELECT tgrelid, tgname::text, format('trigger %I on %s', tgname, tgrelid::regclass)
  FROM pg_trigger t JOIN pg_proc p ON p.oid = tgfoid
 WHERE tgenabled IN ('A', 'R') AND pronamespace <> 'ha'::regnamespace
   -- For each row, or for TRUNCATE. The applier fires no other statement trigger.
   AND tgtype & 33 <> 0
   AND NOT EXISTS (SELECT FROM pg_trigger parent WHERE parent.oid = t.tgparentid AND parent.tgenabled IN ('A', 'R'))
 UNION ALL
SELECT ev_class, rulename::text, format('rule %I on %s', rulename, ev_class::regclass)
  FROM pg_rewrite WHERE ev_enabled IN ('A', 'R')
 UNION ALL
SELECT 0::oid, evtname::text, format('event trigger %I', evtname)
  FROM pg_event_trigger e
 WHERE evtenabled IN ('A', 'R') AND evtevent <> 'login'
   AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (e.tableoid, e.oid, 'e'))
 ORDER BY 3
