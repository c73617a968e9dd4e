-- The settings with a dot that an application may rely on: those that its definitions read, and those of loaded extensions
-- that the server's configuration has. 2077 and 3294 are current_setting(). No other role may set the rest.
WITH definitions (text) AS (
    SELECT CASE WHEN prosrc = '' THEN pg_get_functiondef(oid) ELSE prosrc END FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT pg_get_ruledef(oid) FROM pg_rewrite WHERE oid >= 16384 AND ev_action::text ~ ':funcid (2077|3294) '
    UNION ALL
    SELECT pg_get_expr(tree, relation)
      FROM (SELECT polqual, polrelid FROM pg_policy UNION ALL SELECT polwithcheck, polrelid FROM pg_policy
            UNION ALL SELECT adbin, adrelid FROM pg_attrdef UNION ALL SELECT conbin, conrelid FROM pg_constraint) e (tree, relation)
     WHERE tree::text ~ ':funcid (2077|3294) ')
SELECT lower(found[1]) FROM definitions, regexp_matches(text, $$current_setting"?\s*\(\s*'+(\w+(?:\.\w+)+)'$$, 'gi') found
UNION SELECT name FROM pg_settings WHERE name ~ '[.]' AND source IN ('configuration file', 'command line', 'global')
EXCEPT SELECT name FROM pg_settings WHERE context <> 'user'
