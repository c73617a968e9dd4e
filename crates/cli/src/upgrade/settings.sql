-- The server's settings. Where this session, its role or its database hides the server's value, the files tell it. They
-- also have the custom settings that no library defines.
WITH files AS (
    SELECT DISTINCT ON (lower(name)) lower(name) AS name, setting, sourcefile, applied
      FROM pg_file_settings WHERE name IS NOT NULL ORDER BY lower(name), seqno DESC
), known AS (
    SELECT lower(name) AS name, boot_val, source, sourcefile, pending_restart,
           source IN ('default', 'environment variable', 'configuration file', 'command line', 'override') AS is_servers
      FROM pg_settings WHERE context <> 'internal')
SELECT name, CASE WHEN is_servers THEN current_setting(name) ELSE coalesce(f.setting, boot_val) END AS effective,
       CASE WHEN f.applied AND NOT pending_restart AND k.sourcefile = f.sourcefile THEN f.setting END AS written,
       f.name IS NOT NULL OR source IN ('configuration file', 'command line') AS is_configured, f.sourcefile AS file
  FROM known k FULL JOIN files f USING (name)
