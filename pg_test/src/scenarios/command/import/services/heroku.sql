-- Heroku Postgres. One role with a generated name is all that a team has. It cannot replicate, nor reach another database.
CREATE ROLE postgres LOGIN SUPERUSER;
CREATE ROLE heroku_admin LOGIN SUPERUSER;
CREATE ROLE u7k2m9qd4hs1vb LOGIN PASSWORD 'a long secret';
CREATE DATABASE d3f8n5c1j6t0pa OWNER u7k2m9qd4hs1vb;
REVOKE ALL ON DATABASE postgres, template1, d3f8n5c1j6t0pa FROM PUBLIC;
\connect d3f8n5c1j6t0pa
SET ROLE postgres;
CREATE EXTENSION pg_stat_statements;
CREATE SCHEMA _heroku AUTHORIZATION heroku_admin;
SET ROLE heroku_admin;
CREATE FUNCTION _heroku.validate_extension() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN END';
CREATE EVENT TRIGGER validate_extension ON ddl_command_end EXECUTE FUNCTION _heroku.validate_extension();
SET ROLE u7k2m9qd4hs1vb;
