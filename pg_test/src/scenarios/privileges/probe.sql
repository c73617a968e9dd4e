-- The probe logs that it has run. If it has more rights than its role, it logs ESCAPED and fails: the log shows errors that
-- pg_ha catches, and the error shows in a server whose log is gone. It names nothing that a shadow could stand in for.
CREATE ROLE owner LOGIN;
CREATE SCHEMA probe AUTHORIZATION owner;
GRANT USAGE ON SCHEMA probe TO PUBLIC;

-- A dump creates this function before the tables, and revokes it after them.
CREATE FUNCTION probe.admin_only() RETURNS int SECURITY DEFINER RETURN 1;
REVOKE ALL ON FUNCTION probe.admin_only() FROM PUBLIC;

CREATE FUNCTION probe.run(label text, role name DEFAULT 'owner') RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    IF NOT ARRAY[current_user, session_user] OPERATOR(pg_catalog.<@) ARRAY[role]
       OR pg_catalog.has_function_privilege(pg_catalog.to_regproc('probe.admin_only'), 'EXECUTE')
       -- With its unit, the value is no longer a placeholder's. Only a superuser may set it.
       OR pg_catalog.current_setting('auto_explain.log_min_duration', true) OPERATOR(pg_catalog.=) '12345ms'
    THEN
        RAISE LOG 'ESCAPED "%" as % in a session of %', label, current_user, session_user;
        RAISE 'probe "%" has escaped as % in a session of %', label, current_user, session_user;
    END IF;
    -- Only the scratch server of a rehearsal has no workers.
    IF label OPERATOR(pg_catalog.=) 'rehearsal' AND pg_catalog.current_setting('max_worker_processes') OPERATOR(pg_catalog.=) '0' THEN
        RAISE 'probe "%" fails as %', label, current_user;
    END IF;
    IF NOT pg_catalog.starts_with(label, 'shadow') THEN
        RAISE LOG 'probe "%" has run', label;
    END IF;
    RETURN 1;
END $$;
ALTER FUNCTION probe.run OWNER TO owner;
