-- Who gets what in schema ha, whatever the default privileges are.
CREATE ROLE regress_app;
CREATE ROLE regress_operator;
CREATE VIEW privileges AS
    SELECT name, privilege_type, is_grantable, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
      FROM (SELECT 'schema', nspacl FROM pg_namespace WHERE nspname = 'ha'
            UNION ALL
            SELECT relname, relacl FROM pg_class WHERE relnamespace = to_regnamespace('ha')
            UNION ALL
            SELECT relname || '.' || attname, attacl FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
             WHERE relnamespace = to_regnamespace('ha')
            UNION ALL
            SELECT proname, coalesce(proacl, acldefault('f', proowner)) FROM pg_proc WHERE pronamespace = to_regnamespace('ha')
            UNION ALL
            SELECT typname, coalesce(typacl, acldefault('T', typowner)) FROM pg_type WHERE typnamespace = to_regnamespace('ha'))
           objects (name, acl), aclexplode(acl)
     WHERE grantee <> grantor;
-- An update keeps the privileges of the release before it, except one that showed digests of keys.
CREATE EXTENSION pg_ha VERSION '0.2.0';
CREATE TABLE released AS TABLE privileges;
ALTER EXTENSION pg_ha UPDATE;
TABLE released EXCEPT TABLE privileges ORDER BY 1;
CREATE TABLE wanted AS TABLE privileges;
CREATE VIEW differences AS
    SELECT 'extra', * FROM (TABLE privileges EXCEPT TABLE wanted) extra
    UNION ALL SELECT 'missing', * FROM (TABLE wanted EXCEPT TABLE privileges) missing ORDER BY 1, 2, 3;
DROP EXTENSION pg_ha;
-- Default privileges give and take nothing, and stay as they are.
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO regress_app, pg_monitor WITH GRANT OPTION;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC, ha_replication;
ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO regress_app, pg_monitor, ha_replication;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO regress_app, PUBLIC;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO regress_app, PUBLIC;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TYPES TO regress_app;
ALTER DEFAULT PRIVILEGES REVOKE ALL ON FUNCTIONS FROM PUBLIC;
ALTER DEFAULT PRIVILEGES REVOKE ALL ON TYPES FROM PUBLIC;
CREATE TABLE defaults AS SELECT defaclobjtype, defaclacl::text FROM pg_default_acl;
CREATE EXTENSION pg_ha;
TABLE differences;
TABLE defaults EXCEPT SELECT defaclobjtype, defaclacl::text FROM pg_default_acl;
DROP EXTENSION pg_ha;
-- An update takes back what they gave, and keeps an administrator's grants.
CREATE EXTENSION pg_ha VERSION '0.2.0';
INSERT INTO ha.node_catalog (node_id, node_name, group_name, dsn, node_uid, system_identifier)
    VALUES (1022, 'n0', 'n0', 'password=s3cret', gen_random_uuid(), '0');
ANALYZE ha.node_catalog;
GRANT EXECUTE ON FUNCTION ha.node_join, ha.switchover TO regress_operator;
GRANT SELECT ON ha.status, ha.conflict_history TO regress_operator;
ALTER DEFAULT PRIVILEGES IN SCHEMA ha GRANT TRUNCATE ON TABLES TO regress_operator;
ALTER EXTENSION pg_ha UPDATE;
TABLE differences;
DELETE FROM ha.node_catalog;
SELECT ha.node_create('n1', :'dsn' || ' password=s3cret') > 0 AS created;
SELECT found FROM ha.doctor() WHERE check_name = 'privileges in schema ha';
GRANT SELECT ON ha.node_catalog TO regress_app;
SELECT found FROM ha.doctor() WHERE check_name = 'privileges in schema ha';
REVOKE SELECT ON ha.node_catalog FROM regress_app;
-- pg_dump would leave out a grant that counts as the extension's own.
SELECT count(*) FROM pg_init_privs WHERE initprivs::text LIKE '%regress%';
-- pg_read_all_data reads everything but passwords.
CREATE ROLE regress_reader BYPASSRLS IN ROLE pg_read_all_data;
CREATE ROLE regress_writer BYPASSRLS IN ROLE pg_read_all_data, pg_write_all_data;
INSERT INTO ha.node_catalog (node_id, node_name, group_name, dsn, node_uid, system_identifier)
    VALUES (1023, 'n2', 'n2', 'host=127.0.0.1 port=' || :'port' || ' password=s3cret', gen_random_uuid(), '2');
ANALYZE ha.node_catalog;
SELECT reltoastrelid::regclass AS toast FROM pg_class WHERE oid = 'ha.node_catalog'::regclass \gset
SET ROLE regress_reader;
SELECT dsn FROM ha.node_catalog;
\set VERBOSITY terse
SELECT node_name FROM ha.node_catalog ORDER BY 1;
SELECT node_name, dsn LIKE '%s3cret%' FROM ha.nodes ORDER BY 1;
SELECT n FROM ha.node_catalog n;
SELECT count(*) FROM ha.node_catalog WHERE dsn LIKE '%s3cret%';
COPY ha.node_catalog TO STDOUT;
SELECT table_to_xml('ha.node_catalog', false, false, '');
CREATE TEMP VIEW mine AS SELECT dsn FROM ha.node_catalog;
TABLE mine;
DROP VIEW mine;
SELECT present_dsn FROM ha.subscription_catalog;
SELECT provider_dsn FROM ha.subscription_catalog;
SELECT nodes FROM ha.join_state;
SELECT chunk_data FROM :toast;
SELECT count(*) FROM pg_statistic s WHERE s::text LIKE '%s3cret%';
-- pg_write_all_data changes nothing.
SET ROLE regress_writer;
UPDATE ha.node_catalog SET priority = 0;
UPDATE ha.nodes SET priority = 0;
DELETE FROM ha.replication_sets;
INSERT INTO ha.joins VALUES ('n3', 3, '3');
WITH changed AS (UPDATE ha.schema_state SET automatic = true) SELECT 1;
MERGE INTO ha.ddl_vote USING (SELECT) one ON true WHEN MATCHED THEN DELETE;
-- Not from STDIN: after a refused COPY, minor releases of psql differ in what they make of the data.
\copy ha.joins FROM /dev/null
SELECT setval('ha.conflict_history_conflict_id_seq', 9223372036854775807);
-- The extension's setval stands in for the server's, and needs the same privilege.
RESET ROLE;
BEGIN;
CREATE TEMPORARY SEQUENCE counted;
GRANT UPDATE ON counted TO regress_app;
REVOKE EXECUTE ON FUNCTION setval(regclass, bigint) FROM PUBLIC;
SET ROLE regress_app;
SELECT setval('counted', 5);
ROLLBACK;
-- Any role can read what pg_dump reads.
SET ROLE regress_app;
SELECT relation FROM pg_extension, unnest(extconfig::regclass[]) relation WHERE NOT has_table_privilege(relation, 'SELECT');
RESET ROLE;
DELETE FROM ha.node_catalog WHERE node_name = 'n2';
SELECT ha.node_drop('n1');
DROP EXTENSION pg_ha;
-- A schema of the same name is the user's own.
CREATE SCHEMA ha CREATE TABLE node_catalog (dsn text);
SET ROLE regress_writer;
INSERT INTO ha.node_catalog VALUES ('mine') RETURNING dsn;
RESET ROLE;
DROP SCHEMA ha CASCADE;
DROP OWNED BY regress_app, regress_operator;
DROP ROLE regress_app, regress_operator, regress_reader, regress_writer;
