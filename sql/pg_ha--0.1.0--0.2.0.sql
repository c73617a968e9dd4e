-- pg_ha 0.1.0 to 0.2.0.
--
-- A new installation runs pg_ha--0.1.0.sql and then this script, so that it has the same definitions as an upgraded one.
-- The 0.2.0 library also runs on the 0.1.0 catalog, until this script has run.
--
-- A new function is executable by PUBLIC unless it is revoked here: put its REVOKE and GRANT beside it.

\echo Use "ALTER EXTENSION pg_ha UPDATE" to load this file. \quit
