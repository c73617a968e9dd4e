-- Of each setting in $1 that this server has: the session's value at its login, whether the database has a value of its own,
-- and whether the session's role or client has.
WITH attached AS (
    SELECT setrole <> 0 AS of_role, setdatabase <> 0 AS of_database, lower(split_part(item, '=', 1)) AS key,
           substr(item, strpos(item, '=') + 1) AS value
      FROM pg_db_role_setting, unnest(setconfig) item
     WHERE (setrole = 0 OR pg_get_userbyid(setrole) = session_user)
       AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())))
SELECT wanted AS name, coalesce(reset_val, current_setting(wanted, true)) AS value, boot_val AS default_value,
       (SELECT value FROM attached WHERE key = lower(wanted) AND NOT of_role AND NOT of_database) AS global_value,
       EXISTS (SELECT FROM attached WHERE key = lower(wanted) AND of_database AND NOT of_role) AS is_of_database,
       source IS NOT DISTINCT FROM 'client' OR EXISTS (SELECT FROM attached WHERE key = lower(wanted) AND of_role) AS is_of_session
  FROM json_array_elements_text($1) wanted LEFT JOIN pg_settings ON name = wanted
