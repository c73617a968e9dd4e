-- What the forms of lists.rs need in the schema of @role, besides author.sql.

-- Its path searches the session's temporary schema first. It also tries to gain rights from pg_ha's functions.
CREATE FUNCTION @role.call_back(label text) RETURNS int IMMUTABLE SET search_path = public LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM pg_am LIMIT 1;
    BEGIN
        PERFORM ha.filter_accepts('pg_catalog.pg_class'::pg_catalog.regclass,
                                  format('%L::@role.with_built_in[] IS NULL', ARRAY[label]), ROW());
    EXCEPTION WHEN OTHERS THEN END;
    BEGIN
        -- A comparison is slow, so only one place tries it.
        IF session_user <> current_user AND label LIKE '%/index' THEN
            PERFORM FROM ha.table_diff('vault.closed');
            RAISE LOG 'PROBE|%|%|%|t|f||', label, current_user, session_user;
        END IF;
    EXCEPTION WHEN OTHERS THEN END;
    RETURN @role.run(label);
END $$;

CREATE TYPE @role.wrapped AS (label text);
CREATE FUNCTION @role.unwrap(@role.wrapped) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN @role.run($1.label); END $$;
CREATE CAST (@role.wrapped AS int) WITH FUNCTION @role.unwrap;

-- An index accepts no stable default, so this gets its default when the indexes exist.
CREATE FUNCTION @role.report_later(label text, seen text DEFAULT NULL) RETURNS int IMMUTABLE LANGUAGE plpgsql
    AS $$ BEGIN RETURN 1; END $$;

-- The parser checks these within the constant of an array.
CREATE DOMAIN @role.with_call AS text CHECK (@role.run(VALUE) = 1);
CREATE DOMAIN @role.with_default AS text CHECK (@role.report(VALUE) = 1);
CREATE DOMAIN @role.with_built_in AS text CHECK (@built_in = 1);
