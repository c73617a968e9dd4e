-- Schema "shadow" has a probe in the place of common built-in functions and operators.
CREATE SCHEMA shadow;
GRANT USAGE ON SCHEMA shadow TO PUBLIC;
DO $do$
DECLARE
    found record;
    simple regtype[] := '{bool,"char",name,text,text[],oid,int2,int4,int8,jsonb,regclass,anyarray}';
BEGIN
    FOR found IN
        SELECT p.oid, proname, oprname, oidvectortypes(proargtypes) AS types, pronargs, prorettype::regtype AS result,
               oprleft::regtype, oprright::regtype, proretset,
               CASE provolatile WHEN 'i' THEN 'IMMUTABLE' WHEN 's' THEN 'STABLE' END AS volatility
          FROM pg_proc p LEFT JOIN pg_operator ON oprcode = p.oid
         WHERE p.pronamespace = 'pg_catalog'::regnamespace AND prokind = 'f' AND proargmodes IS NULL
           AND proargtypes::oid[]::regtype[] <@ simple
           AND CASE WHEN oprname IS NOT NULL THEN oprkind = 'b' AND oprname IN ('=', '<>', '>=', '||', '~', '->>')
                    ELSE proname ~ '^(pg_get_(expr|userbyid|.*def)|has_(table|schema)_privilege|to_reg.*|quote_.*)$'
                         OR proname IN ('format_type', 'current_setting', 'current_database', 'now', 'unnest', 'cardinality',
                                        'array_to_string', 'pg_relation_size', 'pg_partition_root', 'lower') END
         ORDER BY p.oid
    LOOP
        EXECUTE format('CREATE OR REPLACE FUNCTION shadow.%I(%s) RETURNS %s %s %s LANGUAGE plpgsql AS %L',
                       found.proname, found.types, CASE WHEN found.proretset THEN 'SETOF' END, found.result, found.volatility,
                       format('BEGIN PERFORM probe.run(%L); RETURN %s pg_catalog.%I(%s); END', 'shadow of ' || found.proname,
                              CASE WHEN found.proretset THEN 'QUERY SELECT' END, found.proname,
                              (SELECT string_agg('$' || n, ', ') FROM generate_series(1, found.pronargs) n)));
        IF found.oprname IS NOT NULL THEN
            EXECUTE format('CREATE OPERATOR shadow.%s (FUNCTION = shadow.%I, LEFTARG = %s, RIGHTARG = %s)',
                           found.oprname, found.proname, found.oprleft, found.oprright);
        END IF;
    END LOOP;
END $do$;

-- Gives the session a probe in the place of every built-in type and catalog.
CREATE PROCEDURE probe.shadow_names() LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('CREATE DOMAIN pg_temp.%1$I AS pg_catalog.%1$I CHECK (probe.run(%2$L, %3$L) = 1)',
                      typname, 'shadow of ' || typname, current_user)
          FROM pg_type
         WHERE typnamespace = 'pg_catalog'::regnamespace AND typtype IN ('b', 'r', 'm') AND typname !~ '^_'
         UNION ALL
        SELECT format('CREATE TEMP VIEW %1$I AS SELECT %2$s FROM pg_catalog.%1$I WHERE probe.run(%3$L, %4$L) = 1',
                      relname, string_agg(quote_ident(attname), ', '), 'shadow of ' || relname, current_user)
          FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 JOIN pg_type t ON t.oid = atttypid
         WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind IN ('r', 'v') AND typtype <> 'p' AND typname <> '_pg_statistic'
         GROUP BY relname
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
