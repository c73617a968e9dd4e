-- A table of each kind that decoding describes differently.
CREATE TYPE mood AS ENUM ('calm', 'busy');
CREATE TABLE plain (id int PRIMARY KEY, mood mood, body text);
CREATE TABLE contested (id int PRIMARY KEY, writer int, total int NOT NULL);
CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY HASH (id);
CREATE TABLE parted_0 PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES WITH (MODULUS 2, REMAINDER 1);
CREATE TABLE keyless (id int, v text);
CREATE TABLE moved (id int PRIMARY KEY, is_sent boolean);
CREATE TABLE partial (id int PRIMARY KEY, secret text);
CREATE TABLE kept (id int PRIMARY KEY);
CREATE SCHEMA home;
CREATE TABLE home.kept (id int PRIMARY KEY);

-- One step of node `node`. Its rows have ids that end with that number.
CREATE PROCEDURE write(node int, step int) LANGUAGE plpgsql AS $$
DECLARE
    own int := step * 10 + node;
BEGIN
    INSERT INTO plain SELECT own, 'calm', string_agg(md5(own || ' ' || n), '') FROM generate_series(1, 200) n;
    UPDATE plain SET mood = 'busy' WHERE id = own - 10;
    DELETE FROM plain WHERE id = own - 30;
    UPDATE contested SET writer = own, total = total + 1;
    INSERT INTO parted VALUES (own);
    INSERT INTO keyless VALUES (own, 'new');
    UPDATE keyless SET v = 'old' WHERE id = own - 10;
    INSERT INTO partial VALUES (own, 'secret'), (-own, 'secret');
    INSERT INTO kept VALUES (own);
    INSERT INTO home.kept VALUES (own);
END $$;
