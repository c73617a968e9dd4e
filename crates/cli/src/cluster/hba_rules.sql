-- The rules of pg_hba.conf, and whether each applies to the role $1, which need not exist, and to the role $2.
-- Included files and regular expressions exist from PostgreSQL 16 on.
SELECT coalesce(to_jsonb(h) ->> 'file_name', current_setting('hba_file')) AS file, h.line_number,
       array_to_string(h.database, E'\n') AS databases, m.*
  FROM pg_hba_file_rules h,
       LATERAL (SELECT bool_or(r.name = $1) AS matches_role, bool_or(r.name = $2) AS matches_model
                  FROM unnest(ARRAY[$1, $2]::text[]) r (name), unnest(h.user_name) u
                 WHERE CASE WHEN u LIKE '/%' AND to_jsonb(h) ? 'file_name' THEN r.name ~ substr(u, 2)
                            ELSE u IN ('all', r.name, '+' || r.name)
                                 OR EXISTS (SELECT FROM pg_roles own, pg_roles g
                                             WHERE own.rolname = r.name AND u = '+' || g.rolname
                                               AND pg_has_role(own.oid, g.oid, 'MEMBER')) END) m
 ORDER BY (to_jsonb(h) ->> 'rule_number')::int, h.line_number
