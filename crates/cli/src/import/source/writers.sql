-- The ordinary roles that can write in this database, and whose sessions the current role cannot end.
SELECT r.rolname FROM pg_roles r
 WHERE r.rolcanlogin AND NOT r.rolsuper AND NOT pg_has_role(r.oid, 'USAGE') AND NOT pg_has_role('pg_signal_backend', 'USAGE')
   AND has_database_privilege(r.oid, current_database(), 'CONNECT')
   AND EXISTS (
       SELECT FROM pg_roles acting
        WHERE pg_has_role(r.oid, acting.oid, 'MEMBER')
          AND (EXISTS (SELECT FROM pg_class c
                        WHERE c.oid >= 16384 AND c.relpersistence <> 't'
                          AND CASE WHEN c.relkind = 'S' THEN has_sequence_privilege(acting.oid, c.oid, 'USAGE, UPDATE')
                                   WHEN c.relkind IN ('r', 'p', 'v')
                                   THEN has_table_privilege(acting.oid, c.oid, 'DELETE, TRUNCATE')
                                        OR has_any_column_privilege(acting.oid, c.oid, 'INSERT, UPDATE') END)
               OR EXISTS (SELECT FROM pg_proc p
                           WHERE p.oid >= 16384 AND p.prosecdef AND p.provolatile = 'v' AND p.prorettype <> 'trigger'::regtype
                             AND has_function_privilege(acting.oid, p.oid, 'EXECUTE'))
               OR EXISTS (SELECT FROM pg_shdepend
                           WHERE (refobjid, deptype) = (acting.oid, 'o')
                             AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database()))))
 ORDER BY 1
