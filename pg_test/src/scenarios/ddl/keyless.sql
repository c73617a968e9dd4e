-- Each paragraph runs as an ordinary role, on the node that its first line names.

-- n1
CREATE TABLE plain (a int, b text);
INSERT INTO plain SELECT n % 3, CASE WHEN n % 2 = 0 THEN 'even' END FROM generate_series(1, 30) n;
DELETE FROM plain WHERE ctid IN (SELECT ctid FROM plain WHERE a = 0 AND b IS NULL LIMIT 2);
UPDATE plain SET a = a + 1;
MERGE INTO plain USING (VALUES (1), (2), (9)) s (a) ON plain.a = s.a
    WHEN MATCHED AND plain.b IS NULL AND s.a = 2 THEN DELETE
    WHEN MATCHED THEN UPDATE SET b = 'merged'
    WHEN NOT MATCHED THEN INSERT VALUES (s.a);
WITH gone AS (DELETE FROM plain WHERE a = 9 RETURNING a) INSERT INTO plain SELECT a, 'again' FROM gone;
SAVEPOINT s; DELETE FROM plain; ROLLBACK TO s

-- n1
CREATE TYPE pair AS (j json, n numeric);
CREATE TABLE typed (j json, x xml, p point, n numeric, f float8, i interval, o oid, a int[], c pair, gone text,
                    g numeric GENERATED ALWAYS AS (n * 2) STORED);
INSERT INTO typed SELECT '{"a": 1}', '<?xml version="1.0"?><a/>', '(1,2)', n, f, i, 4000000000, '{NULL,2}', '([],1)', 'x'
  FROM unnest('{1.0,1.00}'::numeric[]) n, unnest('{0,-0,NaN}'::float8[]) f, unnest('{1 day,24 hours}'::interval[]) i;
UPDATE typed SET a[1] = 1;
ALTER TABLE typed DROP gone, ADD added int DEFAULT 7

-- n2
DELETE FROM typed WHERE n::text = '1.00' AND f::text = '-0';
UPDATE typed SET n = 5 WHERE i::text = '24:00:00' AND n::text = '1.00';
DELETE FROM typed WHERE f = 'NaN' AND n::text = '1.0'

-- n1
CREATE TABLE toasted (n int, big text);
INSERT INTO toasted SELECT 1, (SELECT string_agg(md5(k || ' ' || m % 2), '') FROM generate_series(1, 500) k)
  FROM generate_series(1, 4) m;
UPDATE toasted SET n = 2 WHERE ctid = '(0,2)';
UPDATE toasted SET big = big || 'x' WHERE ctid = '(0,3)';
DELETE FROM toasted WHERE ctid = '(0,4)'

-- n1
CREATE TABLE nothing ();
INSERT INTO nothing SELECT FROM generate_series(1, 5);
DELETE FROM nothing WHERE ctid < '(0,3)';
CREATE TABLE computed (g int GENERATED ALWAYS AS (1) STORED);
INSERT INTO computed SELECT FROM generate_series(1, 2);
UPDATE computed SET g = DEFAULT

-- n1
CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE, v int);
INSERT INTO deferred SELECT n, n FROM generate_series(1, 20) n;
UPDATE deferred SET id = id + 1;
CREATE TABLE emptied (id int UNIQUE DEFERRABLE);
INSERT INTO emptied VALUES (1);
TRUNCATE emptied;
CREATE TABLE derived (n int, id int GENERATED ALWAYS AS (n + 1) STORED PRIMARY KEY);
INSERT INTO derived VALUES (1), (5);
UPDATE derived SET n = 2 WHERE n = 1;
CREATE TABLE silent (id int PRIMARY KEY, v int);
ALTER TABLE silent REPLICA IDENTITY NOTHING;
INSERT INTO silent VALUES (1, 1), (2, 2);
UPDATE silent SET id = 3 WHERE id = 1;
DELETE FROM silent WHERE id = 2

-- n1
CREATE TABLE migrated (id int PRIMARY KEY, v int);
INSERT INTO migrated VALUES (1, 1), (2, 2)

-- n2
ALTER TABLE migrated DROP CONSTRAINT migrated_pkey;
UPDATE migrated SET id = 1;
ALTER TABLE migrated ADD PRIMARY KEY (id, v);
UPDATE migrated SET v = v + 10

-- n1
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE link (parent int REFERENCES parent ON UPDATE CASCADE ON DELETE CASCADE,
                   other int REFERENCES parent ON DELETE SET NULL);
CREATE INDEX ON link (other);
INSERT INTO parent VALUES (1), (2), (3);
INSERT INTO link VALUES (1, 3), (1, 3), (2, 3), (2, NULL), (3, 3);
UPDATE parent SET id = 4 WHERE id = 1;
DELETE FROM parent WHERE id = 3;
DELETE FROM link WHERE parent = 4 AND ctid = (SELECT min(ctid) FROM link WHERE parent = 4)

-- n1
-- A trigger that fires before pg_ha's changes the row again.
CREATE TABLE chained (step int);
CREATE FUNCTION next_step() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN UPDATE chained SET step = step + 1 WHERE step < 5; RETURN NULL; END $$;
CREATE TRIGGER a AFTER UPDATE ON chained FOR EACH ROW EXECUTE FUNCTION next_step();
INSERT INTO chained VALUES (0), (0);
UPDATE chained SET step = 1

-- n1
CREATE TABLE parts (k int, id int, v int) PARTITION BY LIST (k);
CREATE TABLE parts_1 PARTITION OF parts (PRIMARY KEY (id)) FOR VALUES IN (1);
CREATE TABLE parts_2 (v int, id int PRIMARY KEY, k int);
ALTER TABLE parts ATTACH PARTITION parts_2 FOR VALUES IN (2);
CREATE TABLE parts_rest PARTITION OF parts DEFAULT;
INSERT INTO parts SELECT k, id, 0 FROM generate_series(1, 4) k, generate_series(1, 3) id;
UPDATE parts SET v = 1 WHERE k = 2 AND id = 1;
UPDATE parts SET k = 3 WHERE id = 2;
DELETE FROM parts_2 WHERE id = 3;
DELETE FROM parts WHERE k = 3 AND id = 2 AND ctid = (SELECT min(ctid) FROM parts_rest WHERE id = 2)

-- n1
CREATE TABLE upserted (k int NOT NULL, v int, UNIQUE (k)) PARTITION BY HASH (k);
CREATE TABLE upserted_0 PARTITION OF upserted FOR VALUES WITH (MODULUS 1, REMAINDER 0);
INSERT INTO upserted VALUES (1, 1), (2, 1);
INSERT INTO upserted VALUES (2, 5), (3, 5) ON CONFLICT (k) DO UPDATE SET v = upserted.v + excluded.v;
CREATE TABLE optional (k int UNIQUE, v int);
INSERT INTO optional VALUES (1, 1), (NULL, 1), (NULL, 1);
INSERT INTO optional VALUES (1, 5), (NULL, 5) ON CONFLICT (k) DO UPDATE SET k = 2

-- n1
CREATE TABLE base (a int);
CREATE TABLE heir (b int) INHERITS (base);
INSERT INTO base VALUES (1), (2);
INSERT INTO heir VALUES (1, 1), (2, 2);
UPDATE base SET a = 3 WHERE a = 1;
DELETE FROM ONLY base WHERE a = 2

-- n1
CREATE TABLE whole (a int);
ALTER TABLE whole REPLICA IDENTITY FULL;
INSERT INTO whole SELECT n % 2 FROM generate_series(1, 10) n;
DELETE FROM whole WHERE ctid <= '(0,3)'

-- n1
CREATE TABLE accounts (name text NOT NULL, email text UNIQUE, v int);
CREATE UNIQUE INDEX ON accounts (name);
INSERT INTO accounts VALUES ('both', NULL, 0), ('deleted', NULL, 0);
CREATE TABLE shared (v int);
INSERT INTO shared VALUES (1), (2)
