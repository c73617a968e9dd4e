-- The examples of the SQL reference. Each stands under the first function that it calls. The server parses them, with
-- the tables of the first paragraph.
CREATE TABLE orders (id serial PRIMARY KEY, region text);
CREATE TABLE products (id integer PRIMARY KEY, stock integer);

-- Each night at 02:00 UTC
SELECT ha.backup_configure('directory', '/mnt/backup/shop', schedule => '0 2 * * *', retention => '14 days');

-- Take a backup now, and wait for it
SELECT ha.backup_wait(ha.backup_start());

-- What needs attention
SELECT check_name, found, hint FROM ha.doctor() WHERE NOT ok;

-- Which members could take over now
SELECT node_name FROM ha.explain_failover() WHERE eligible;

-- In ten minutes
SELECT ha.switchover('n2', at => now() + interval '10 min');

-- Commits wait for two standbys
SELECT ha.config_set('sync_count', '2');

-- On all members of the group
SELECT ha.parameter_set('work_mem', '32MB');

-- Never promote this member automatically
SELECT ha.node_set('n3', 'priority', '0');

-- On the primary, before the standby starts
SELECT ha.standby_create('n2', 'host=db2 dbname=shop user=ha_link');

-- A third vote for two members with data
SELECT ha.witness_create('w1', 'host=db3 dbname=shop user=ha_link');

-- The string says how other nodes reach this one
SELECT ha.node_create('n1', 'host=db1 dbname=shop user=ha_link');

-- On the new node
SELECT ha.node_join('host=db1 dbname=shop user=ha_link', 'us1', 'host=us1 dbname=shop user=ha_link', consistency => 'synchronous');

-- A group that is lost for good
SELECT ha.node_part('us1', force => true);

-- Its unique keys and row locks hold across groups
SELECT ha.table_set_consistency('orders', 'strict');

-- Add concurrent changes up
SELECT ha.column_set_merge('products', 'stock', 'delta');

-- Of two inserts with one key, keep the earlier
SELECT ha.table_set_conflict('orders', 'insert_exists', 'first_update_wins');

-- Show what a repair would change
SELECT * FROM ha.table_repair('orders', source => 'us1', dry_run => true);

-- No rows: the schemas are equal
SELECT * FROM ha.schema_diff('us1');

-- Each group draws its own share of the values
SELECT ha.sequence_set_kind('orders_id_seq', 'interleaved');

-- Subscribers keep what is deleted here
SELECT ha.repset_create('archive', replicate_delete => false, replicate_truncate => false);

-- Only some rows
SELECT ha.repset_add_table('archive', 'orders', row_filter => $$region = 'eu'$$);

-- On the subscriber
SELECT ha.sub_create('from_n1', 'host=db1 dbname=shop user=ha_link', ARRAY['archive'], synchronize_data => true);

-- Stay an hour behind
SELECT ha.sub_alter_options('from_n1', '{"apply_delay": "1 hour"}');

-- Until all subscribers have what is committed here
SELECT ha.wait_slot_confirm_lsn(timeout => '30 s');
