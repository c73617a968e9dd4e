-- While pg_ha has raised a session's rights, no function of an ordinary role runs. A superuser plants the calls here, in
-- the place of a fault.
\set SHOW_CONTEXT never
CREATE EXTENSION pg_ha;
CREATE ROLE raised_owner;
CREATE SCHEMA app AUTHORIZATION raised_owner;
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
SET ROLE raised_owner;
CREATE FUNCTION app.who() RETURNS name STABLE LANGUAGE sql AS 'SELECT current_user';
CREATE FUNCTION app.fired() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'fired as %', current_user; END $$;
CREATE TABLE app.t (id integer PRIMARY KEY, n integer);
RESET ROLE;

-- in a function of the extension, although the planner could inline the call
CREATE FUNCTION ha.planted() RETURNS name SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    LANGUAGE sql AS 'SELECT app.who()';
SELECT ha.planted();

-- the session has its own rights again afterwards, and other definers are not affected
CREATE FUNCTION public.chosen() RETURNS boolean SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    LANGUAGE sql AS 'SELECT app.who() = session_user';
SELECT app.who() = session_user AS direct, public.chosen();

-- in a trigger, for which the server reports no expression
CREATE TRIGGER planted BEFORE INSERT ON ha.replication_sets FOR EACH ROW EXECUTE FUNCTION app.fired();
SELECT ha.repset_create('planted');
DROP TRIGGER planted ON ha.replication_sets;

-- an event trigger is a superuser's choice, whoever owns its function
CREATE FUNCTION app.noted() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE '% %', TG_TAG, app.who() = current_user; END $$;
ALTER FUNCTION app.noted OWNER TO raised_owner;
CREATE EVENT TRIGGER noted ON ddl_command_end WHEN TAG IN ('CREATE VIEW') EXECUTE FUNCTION app.noted();
SELECT ha.restore_statement('CREATE VIEW app.v AS SELECT 1;', 'raised_owner');
DROP EVENT TRIGGER noted;

-- a restored statement evaluates its expressions as the owner, who needs no privilege for the statement itself
SET ROLE raised_owner;
CREATE FUNCTION app.noisy(integer) RETURNS integer IMMUTABLE LANGUAGE plpgsql AS $$
    BEGIN RAISE NOTICE 'as % in a session of %', current_user, session_user; RETURN $1; END $$;
CREATE DOMAIN app.reading AS integer CHECK (pg_catalog.pg_read_file('PG_VERSION') IS NOT NULL);
RESET ROLE;
SELECT ha.restore_statement('CREATE TABLE public.folded (n integer GENERATED ALWAYS AS (app.noisy(1)) STORED);', 'raised_owner');
-- only some versions name a position
\set VERBOSITY sqlstate
SELECT ha.restore_statement($$CREATE TABLE app.reader (list app.reading[] DEFAULT '{1}');$$, 'raised_owner');
\set VERBOSITY default
\echo :LAST_ERROR_MESSAGE
-- a superuser's object does not lend its rights to the check of an ordinary role's domain
SELECT ha.restore_statement($$CREATE VIEW public.reader AS SELECT '{1}'::app.reading[];$$, quote_ident(current_user));
SELECT current_user = session_user AS same_user, current_setting('is_superuser') AS is_superuser;

DROP FUNCTION ha.planted, public.chosen;
SET client_min_messages = warning;
DROP OWNED BY raised_owner CASCADE;
DROP ROLE raised_owner;
