-- The functions that are known to run no query, and no code of a user's.
SELECT p.oid FROM pg_proc p JOIN pg_language l ON l.oid = prolang
 WHERE provolatile = 'i' AND (p.oid < 16384 OR lanname IN ('c', 'internal'))
    OR p.oid < 16384 AND proname ~ '^(now|clock_timestamp|random|gen_random_uuid|nextval|age|extract|to_char'
                                   '|date(_.*)?|timestamp.*|concat(_ws)?|array_to_string)$'
