-- The statements that give identity sequences their types. A dump restores such a sequence with the type of its column,
-- but LIKE ... INCLUDING IDENTITY can make it bigint, and the type decides what later DDL does to its bounds.
SELECT coalesce(string_agg(format('ALTER SEQUENCE %I.%I AS %s MINVALUE %s MAXVALUE %s',
                                  n.nspname, c.relname, s.seqtypid::regtype, s.seqmin, s.seqmax), '; '), '')
  FROM pg_sequence s
  JOIN pg_class c ON c.oid = s.seqrelid AND c.relpersistence <> 't'
  JOIN pg_namespace n ON n.oid = c.relnamespace
  JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'i'
  JOIN pg_attribute a ON a.attrelid = d.refobjid AND a.attnum = d.refobjsubid
 WHERE a.atttypid <> s.seqtypid
