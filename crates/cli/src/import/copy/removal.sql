-- How to remove row $2 of catalog $1, with all that depends on it. There is no row if it is gone. A table has no statement,
-- since it must leave the subscription first. The holder is the table itself, or the one that the object belongs to.
SELECT CASE type
           WHEN 'table' THEN NULL
           WHEN 'table constraint' THEN (SELECT format('ALTER TABLE %s DROP CONSTRAINT %I CASCADE', conrelid::regclass, conname)
                                           FROM pg_constraint WHERE oid = $2)
           WHEN 'domain constraint' THEN (SELECT format('ALTER DOMAIN %s DROP CONSTRAINT %I', contypid::regtype, conname)
                                            FROM pg_constraint WHERE oid = $2)
           WHEN 'default value' THEN (SELECT format('ALTER TABLE ONLY %s ALTER %I DROP DEFAULT', adrelid::regclass, attname)
                                        FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE d.oid = $2)
           WHEN 'user mapping' THEN (SELECT format('DROP USER MAPPING FOR %I SERVER %I', usename, srvname) FROM pg_user_mappings WHERE umid = $2)
           ELSE format('DROP %s %s CASCADE', CASE type WHEN 'statistics object' THEN 'statistics' WHEN 'composite type' THEN 'type'
                                                       ELSE replace(type, '-', ' ') END, identity)
       END AS statement,
       CASE type WHEN 'table' THEN $2
                 ELSE (SELECT min(refobjid) FROM pg_depend JOIN pg_class c ON (c.tableoid, c.oid) = (refclassid, refobjid)
                        WHERE (classid, objid) = ($1, $2) AND deptype IN ('a', 'i') AND relkind IN ('r', 'p'))
       END::bigint AS holder
  FROM pg_identify_object($1::oid, $2::oid, 0) WHERE identity IS NOT NULL
