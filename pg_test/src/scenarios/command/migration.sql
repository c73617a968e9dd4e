-- A database on a managed service. Its administrator is no superuser.
CREATE ROLE admin LOGIN CREATEROLE CREATEDB REPLICATION PASSWORD 'a long secret';
SET ROLE admin;
CREATE ROLE shop LOGIN PASSWORD 'tea' ROLE admin;
CREATE ROLE readers;
CREATE ROLE report LOGIN PASSWORD 'news' IN ROLE readers;
ALTER ROLE report SET work_mem = '9MB';
CREATE DATABASE shop OWNER shop;

\connect shop
SET ROLE shop;
CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text);
CREATE TABLE events (id bigint PRIMARY KEY REFERENCES orders) PARTITION BY HASH (id);
CREATE TABLE even_events PARTITION OF events FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE odd_events PARTITION OF events FOR VALUES WITH (MODULUS 2, REMAINDER 1);
INSERT INTO orders (item) SELECT 'coffee' FROM generate_series(1, 1000);
-- It has no key, and is updated.
CREATE TABLE totals AS SELECT count(*) AS orders FROM orders;
CREATE MATERIALIZED VIEW summary AS SELECT count(*) FROM orders;
GRANT SELECT ON orders TO readers;

-- pg_sequences shows no value for this one.
CREATE SCHEMA "Billing";
CREATE SEQUENCE "Billing"."next invoice";
SELECT setval('"Billing"."next invoice"', 5000, false);
