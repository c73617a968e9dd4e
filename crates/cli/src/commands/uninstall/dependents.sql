-- The user's objects that DROP EXTENSION pg_ha would need CASCADE for; NULL if there are none.
WITH members AS MATERIALIZED (
    SELECT d.classid, d.objid FROM pg_depend d JOIN pg_extension e ON (e.tableoid, e.oid) = (d.refclassid, d.refobjid)
     WHERE e.extname = 'pg_ha' AND d.deptype = 'e')
SELECT string_agg(DISTINCT pg_describe_object(d.classid, d.objid, d.objsubid), ', ')
  FROM pg_depend d JOIN members m ON (m.classid, m.objid) = (d.refclassid, d.refobjid)
 WHERE d.deptype = 'n' AND d.classid <> 'pg_trigger'::regclass AND (d.classid, d.objid) NOT IN (TABLE members)
   AND (pg_identify_object(d.classid, d.objid, d.objsubid)).identity !~ '(^| on |^for )ha\.'
