-- The capture of large objects on one node: the chunk table follows every way to change an object.
\set VERBOSITY terse
CREATE EXTENSION pg_ha;
SELECT ha.replicate_large_objects();
SELECT ha.node_create('n1', :'dsn') > 0 AS created;
SELECT ha.replicate_large_objects(NULL);
SELECT ha.replicate_large_objects(set_name => 'missing');
SELECT ha.replicate_large_objects(set_name => 'default_insert_only');
BEGIN ISOLATION LEVEL REPEATABLE READ;
SELECT ha.replicate_large_objects();
ROLLBACK;
CREATE VIEW chunks AS
    SELECT large_object, chunk, length(data), encode(substr(data, 1, 8), 'escape') AS start, privileges, comment
      FROM ha.large_object_chunks ORDER BY 1, 2;

-- off: nothing is stored; the call sends the existing objects, once
SELECT lo_from_bytea(101, 'old');
TABLE chunks;
SELECT ha.replicate_large_objects();
SELECT ha.replicate_large_objects();
TABLE chunks;

-- holes take no room, and a truncation removes chunks
SELECT lo_create(102), lo_put(102, 5 * 1024 * 1024, 'far');
TABLE chunks;
SELECT lo_truncate(lo_open(102, 131072), 2 * 1024 * 1024);
TABLE chunks;
SELECT lo_truncate64(lo_open(102, 131072), 0), lowrite(lo_open(102, 131072), 'again');
TABLE chunks;

-- what is rolled back is not sent
SELECT xmin AS writer FROM ha.large_object_chunks WHERE large_object = 101 \gset
BEGIN;
SAVEPOINT s;
SELECT lo_put(101, 0, 'new'), lo_create(103);
ROLLBACK TO s;
SELECT lo_put(102, 0, 'A');
COMMIT;
BEGIN;
SELECT lo_unlink(101);
ROLLBACK;
SELECT xmin = :'writer' AS untouched FROM ha.large_object_chunks WHERE large_object = 101;
TABLE chunks;

-- owners, privileges and comments, with a role that has no rights in schema ha
CREATE ROLE regress_lo_owner;
CREATE ROLE regress_lo_reader;
SET ROLE regress_lo_owner;
SELECT lo_from_bytea(104, 'mine');
GRANT SELECT ON LARGE OBJECT 104 TO regress_lo_reader WITH GRANT OPTION;
COMMENT ON LARGE OBJECT 104 IS 'a comment';
SELECT lo_put(101, 0, 'not mine');
RESET ROLE;
ALTER LARGE OBJECT 102 OWNER TO regress_lo_reader;
SELECT large_object, owner, grantees, grantors, privileges, comment FROM ha.large_object_chunks WHERE large_object > 101 ORDER BY 1;
DROP OWNED BY regress_lo_reader;
SELECT large_object, owner, grantees, privileges FROM ha.large_object_chunks WHERE large_object > 101 ORDER BY 1;
REASSIGN OWNED BY regress_lo_owner TO CURRENT_USER;
SELECT large_object, owner::text = current_user AS reassigned FROM ha.large_object_chunks ORDER BY 1;
DROP ROLE regress_lo_owner, regress_lo_reader;

-- the server's own errors stay
SELECT lo_unlink(999);
SELECT lowrite(7, 'x');
SELECT lo_create(101);
DELETE FROM ha.large_object_chunks;
TRUNCATE ha.large_object_chunks;

-- new OIDs are those of the group's slot, also in an expression that would be compiled
SET jit_above_cost = 0;
CREATE TABLE made AS SELECT lo_from_bytea(0, 'x') AS a, lo_creat(-1) AS b, lo_create(0) AS c, lo_import('PG_VERSION') AS d
                       FROM generate_series(1, 20);
SELECT count(lo_put(a, 0, 'y')) FROM made;
RESET jit_above_cost;
SELECT count(DISTINCT o), bool_and(o::bigint % stride = slot) AS in_slot, count(*) FILTER (WHERE data = 'y') AS written
  FROM made, unnest(ARRAY[a, b, c, d]) o JOIN ha.large_object_chunks ON large_object = o, ha.sequence_slots;

-- a trigger of the extension lo removes objects without the SQL function
CREATE EXTENSION lo;
CREATE TRIGGER manage BEFORE DELETE ON made FOR EACH ROW EXECUTE FUNCTION lo_manage(a);
DELETE FROM made;
SELECT count(*) FROM ha.large_object_chunks WHERE data = 'y';

-- off again: the objects stay
SELECT ha.replicate_large_objects(false);
SELECT lo_put(101, 0, 'n');
SELECT (SELECT count(*) FROM ha.large_object_chunks) AS chunks, count(*) AS objects FROM pg_largeobject_metadata;
SELECT ha.node_drop('n1');
