-- Google Cloud SQL. The administrator owns nothing: a group role has the databases, and the application its tables.
CREATE ROLE cloudsqladmin LOGIN SUPERUSER;
CREATE ROLE cloudsqlsuperuser LOGIN CREATEDB CREATEROLE IN ROLE pg_monitor, pg_signal_backend;
CREATE ROLE cloudsqlagent LOGIN CREATEDB CREATEROLE IN ROLE cloudsqlsuperuser;
CREATE ROLE cloudsqlimportexport LOGIN CREATEDB CREATEROLE IN ROLE cloudsqlsuperuser;
CREATE ROLE cloudsqlreplica LOGIN REPLICATION IN ROLE pg_monitor;
CREATE ROLE cloudsqliamuser;
CREATE ROLE app LOGIN CREATEDB CREATEROLE PASSWORD 'tea' IN ROLE cloudsqlsuperuser;
CREATE ROLE postgres LOGIN CREATEDB CREATEROLE REPLICATION PASSWORD 'a long secret' IN ROLE cloudsqlsuperuser, app;
ALTER DATABASE postgres OWNER TO cloudsqlsuperuser;
CREATE DATABASE cloudsqladmin OWNER cloudsqladmin;
CREATE DATABASE shop OWNER cloudsqlsuperuser;
\connect shop
ALTER SCHEMA public OWNER TO cloudsqlsuperuser;
SET ROLE app;
