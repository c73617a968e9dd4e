-- Azure Database for PostgreSQL, flexible server. The team names the administrator, which owns the tables and grants them.
CREATE ROLE azuresu LOGIN SUPERUSER;
CREATE ROLE replication LOGIN REPLICATION;
CREATE ROLE azure_pg_admin IN ROLE pg_monitor, pg_signal_backend;
CREATE ROLE pgadmin LOGIN CREATEDB CREATEROLE REPLICATION PASSWORD 'a long secret' IN ROLE azure_pg_admin;
CREATE ROLE app LOGIN PASSWORD 'tea' ROLE pgadmin;
ALTER DATABASE postgres OWNER TO azure_pg_admin;
CREATE DATABASE azure_maintenance OWNER azuresu;
CREATE DATABASE azure_sys OWNER azuresu;
CREATE DATABASE shop OWNER azure_pg_admin;
\connect shop
ALTER SCHEMA public OWNER TO azure_pg_admin;
GRANT CREATE ON SCHEMA public TO app;
SET ROLE pgadmin;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO app;
