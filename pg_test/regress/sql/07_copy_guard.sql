-- A tablesync session must not copy through a view. A view's oid as a constant is harmless: the subscriber sends the
-- oids of its own tables, which can be anything on the provider.
CREATE TABLE t (id integer PRIMARY KEY);
CREATE VIEW v AS SELECT id FROM t;
GRANT SELECT ON v TO PUBLIC;
SELECT 'v'::regclass::oid AS view_oid, :'dsn' || ' replication=database' AS sender \gset
\connect :sender
CREATE_REPLICATION_SLOT copy_guard TEMPORARY LOGICAL pg_ha NOEXPORT_SNAPSHOT \gset
COPY (SELECT relname FROM pg_class WHERE oid = :view_oid::oid) TO STDOUT;
COPY (SELECT id FROM v) TO STDOUT;
