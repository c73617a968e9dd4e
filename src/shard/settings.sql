-- The defaults of a new session. pg_settings has those of this one, which pg_ha's connections override.
SELECT jsonb_object_agg(name, value) FROM (
    SELECT lower(s.name), regexp_replace(lower(coalesce(
               (SELECT option_value FROM pg_db_role_setting, pg_options_to_table(setconfig)
                 WHERE setrole = 0 AND setdatabase IN (0, d.oid) AND lower(option_name) = lower(s.name)
                 ORDER BY setdatabase DESC LIMIT 1),
               (SELECT setting FROM pg_file_settings f WHERE lower(f.name) = lower(s.name) ORDER BY seqno DESC LIMIT 1),
               s.boot_val)), '^(etc/|pg_catalog\.)', '')
      FROM pg_settings s, pg_database d
     WHERE s.name IN ('TimeZone', 'default_text_search_config') AND datname = current_database()
     UNION ALL
    -- A locale has several spellings, such as C.UTF-8 and C.utf8.
    SELECT name, replace(lower(value), '-', '')
      FROM pg_database, LATERAL (VALUES ('encoding', pg_encoding_to_char(encoding)::text), ('lc_collate', datcollate::text),
                                        ('lc_ctype', datctype::text)) AS locale (name, value)
     WHERE datname = current_database()) AS settings (name, value)
