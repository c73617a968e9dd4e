-- Takes out of the regression suite's database what pg_upgrade rejects too. Returns the names that step 1 must report.
SET client_min_messages = error;
SELECT proname FROM pg_proc WHERE probin LIKE '/%' UNION ALL VALUES ('gtest_normal_child'), ('gtest_normal_child2'), ('gtestxx_4');
DO $$
DECLARE
    function oid;
BEGIN
    -- Their libraries were built for the old version.
    FOR function IN SELECT oid FROM pg_proc WHERE probin LIKE '/%' LOOP
        CONTINUE WHEN NOT EXISTS (SELECT FROM pg_proc WHERE oid = function);
        EXECUTE format('DROP FUNCTION %s CASCADE', function::regprocedure);
    END LOOP;
END $$;
DROP TABLE gtest_normal_child, gtest_normal_child2;
-- Only a join needs this: it would reorder the columns, of which one is generated.
ALTER TABLE gtestxx_4 NO INHERIT gtest1;
-- Only pg_upgrade needs this, since it keeps the stored form.
ALTER TABLE tab_core_types DROP aclitem;
-- Filling this index needs a fix of SP-GiST that the new server's minor release may lack.
DROP INDEX IF EXISTS spgist_quad_fp_idx;
-- They would have to be created in the new group.
DROP PUBLICATION IF EXISTS dump_pub_all, dump_pub_nsp_1ct, dump_pub_nsp_2ct, dump_pub_qual_1ct, dump_pub_qual_2ct;
-- A join refreshes these, and pg_upgrade does not.
DO $$
DECLARE
    view regclass;
BEGIN
    FOR view IN SELECT oid FROM pg_class WHERE relkind = 'm' AND relispopulated ORDER BY oid LOOP
        EXECUTE format('REFRESH MATERIALIZED VIEW %s', view);
    END LOOP;
END $$
