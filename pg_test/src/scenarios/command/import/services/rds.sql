-- Amazon RDS. The master user owns the tables, and the application is a member of it. REPLICATION stands in for rds_replication.
CREATE ROLE rdsadmin LOGIN SUPERUSER;
CREATE ROLE rds_replication;
CREATE ROLE rds_password;
CREATE ROLE rds_iam;
CREATE ROLE rds_superuser IN ROLE rds_replication, rds_password, pg_monitor, pg_signal_backend;
CREATE ROLE postgres LOGIN CREATEDB CREATEROLE REPLICATION PASSWORD 'a long secret' IN ROLE rds_superuser VALID UNTIL 'infinity';
CREATE ROLE app LOGIN PASSWORD 'tea' IN ROLE postgres;
ALTER ROLE rdsadmin SET log_statement = 'all';
ALTER DATABASE postgres OWNER TO postgres;
CREATE DATABASE rdsadmin OWNER rdsadmin;
REVOKE ALL ON DATABASE rdsadmin FROM PUBLIC;
CREATE DATABASE shop OWNER postgres;
\connect shop
SET ROLE rdsadmin;
CREATE EXTENSION pg_stat_statements;
GRANT EXECUTE ON FUNCTION pg_stat_statements_reset TO rds_superuser;
SET ROLE postgres;
