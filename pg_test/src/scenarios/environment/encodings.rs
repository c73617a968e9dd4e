//! Failure story: in a database that is not UTF-8 nothing replicates, a name with an accent ends in a panic, or text
//! arrives as other characters. A byte that is not UTF-8 in a configuration file prevents a failover.

use anyhow::{Result, bail, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

const STORY: &str = "names, values, dumps or messages are spoiled in a database that is not UTF-8";

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new("encoding_latin1", STORY, |stage| {
        replication(stage, "LATIN1", "größe", "a0ff")
    }),
    // 0x81 has no equivalent in Unicode.
    Scenario::new("encoding_win1252", STORY, |stage| {
        replication(stage, "WIN1252", "œuvre€", "81")
    })
    .full_only(),
    // 0xadf0 comes back from Unicode as 0xa2e2; 0xf5a1 is a user-defined character.
    Scenario::new("encoding_euc_jp", STORY, |stage| {
        replication(stage, "EUC_JP", "表示", "adf0f5a1")
    })
    .full_only(),
    Scenario::new("encoding_sql_ascii", STORY, |stage| {
        replication(stage, "SQL_ASCII", "größe", "f6df")
    })
    .full_only(),
    Scenario::new(
        "encoding_failover",
        "LATIN1 text in a configuration file prevents a failover, or is changed by one",
        failover,
    )
    .full_only(),
    Scenario::new(
        "encoding_every",
        "characters of a server encoding are lost in replication",
        every,
    )
    .full_only(),
];

fn create_database(node: &Node, database: &str, encoding: &str) -> Result<()> {
    node.on("postgres").exec(&format!(
        "CREATE DATABASE {database} ENCODING '{encoding}' TEMPLATE template0 STRATEGY file_copy"
    ))?;
    node.on(database).exec("CREATE EXTENSION pg_ha")
}

/// `word` is in names and values. `odd` is text in hex that no UTF-8 client can type or be shown.
fn replication(stage: &Stage, encoding: &str, word: &str, odd: &str) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, cluster.database.as_str());
    let odd = format!("convert_from('\\x{odd}', '{encoding}')");
    // In the statements below, @ is the word, ~ the odd text and # the subscription.
    let name = literal(&Cluster::subscription_name(one, two));
    let spell = |text: &str| text.replace('@', word).replace('~', &odd).replace('#', &name);
    let exec = |node: &Node, text: &str| node.exec(&spell(text));
    let check = |node: &Node, query: &str, wanted: &str| node.expect(&spell(query), &spell(wanted));
    cluster.on_all(|node| {
        create_database(node, database, encoding)?;
        let (name, dsn) = (&node.name, literal(&node.dsn()));
        exec(
            node,
            &format!(r#"SELECT ha.node_create('@_{name}', {dsn}, region => '@', info => '{{"@": "@"}}')"#),
        )
    })?;
    exec(
        one,
        r"CREATE SCHEMA s@;
          CREATE TABLE s@.@ (k@ text PRIMARY KEY, v@ text, big text, n@ int NOT NULL DEFAULT 0,
                             flat text GENERATED ALWAYS AS (replace(v@, E'\r\n', ' ')) STORED);
          ALTER TABLE s@.@ ALTER big SET STORAGE EXTERNAL;
          COMMENT ON TABLE s@.@ IS '@';
          DO $$ BEGIN EXECUTE format('CREATE TABLE s@.%1$I (%1$I int PRIMARY KEY); INSERT INTO s@.%1$I VALUES (1)', ~); END $$;
          SELECT ha.repset_create('set@');
          SELECT ha.repset_add_table('set@', 's@.@', columns => '{k@,v@,big,n@}', row_filter => $$k@ <> 'not @'$$);
          SELECT FROM ha.repset_add_tables('set@', 's@.*');
          SELECT ha.column_set_merge('s@.@', 'n@', 'delta')",
    )?;
    let insert = |key: &str| {
        exec(
            one,
            &format!(r"INSERT INTO s@.@ VALUES ('{key}', E'@\r\n@', repeat('@' || ~, 2000))"),
        )
    };
    let intact = |keys: &str| {
        let query = "SELECT string_agg(k@, ',' ORDER BY k@) FROM s@.@ WHERE flat = '@ @' AND big = repeat('@' || ~, 2000)";
        check(two, query, keys)
    };
    let sync = || {
        let position = one.text("SELECT ha.sync_event()")?;
        check(
            two,
            &format!("SELECT ha.wait_for_sync_event('@_n1', '{position}', '60 s')"),
            "t",
        )
    };
    insert("1@")?;
    insert("not @")?;

    // Structure, copy and stream.
    let dsn = literal(&one.dsn());
    exec(
        two,
        &format!(
            "SELECT ha.sub_create(#, {dsn}, '{{set@}}', synchronize_structure => true, synchronize_data => true)"
        ),
    )?;
    check(two, "SELECT ha.sub_wait_for_sync(#, '60 s')", "t")?;
    check(two, "SELECT obj_description('s@.@'::regclass)", "@")?;
    check(
        two,
        "SELECT region, info ->> '@' FROM ha.nodes WHERE node_name = '@_n1'",
        "@ | @",
    )?;
    insert("2@")?;
    exec(
        one,
        "DO $$ BEGIN EXECUTE format('INSERT INTO s@.%I VALUES (2)', ~); END $$",
    )?;
    sync()?;
    intact("1@,2@")?;
    exec(
        two,
        "DO $$ DECLARE n int; BEGIN EXECUTE format('SELECT count(*) FROM s@.%I', ~) INTO n; ASSERT n = 2; END $$",
    )?;

    // A conflict whose large value has to be fetched from the provider.
    disable(&cluster, one, two)?;
    exec(two, "DELETE FROM s@.@ WHERE k@ = '2@'")?;
    exec(one, "UPDATE s@.@ SET v@ = v@ WHERE k@ = '2@'")?;
    enable(one, two)?;
    sync()?;
    check(
        two,
        "SELECT relation_name, key ->> 'k@' FROM ha.conflicts",
        r#""s@"."@" | 2@"#,
    )?;

    // Quarantine and retry.
    exec(two, "ALTER TABLE s@.@ ADD CONSTRAINT c@ CHECK (k@ <> '3@')")?;
    insert("3@")?;
    sync()?;
    let pending =
        r#"SELECT "row" ->> 'k@', message LIKE '%"c@"%' FROM ha.exceptions WHERE state = 'pending'"#;
    check(two, pending, "3@ | t")?;
    exec(two, "ALTER TABLE s@.@ DROP CONSTRAINT c@")?;
    check(two, "SELECT ok FROM ha.exception_retry()", "t")?;
    check(
        two,
        "SELECT count(*) FROM s@.@ WHERE k@ = '3@' AND big = repeat('@' || ~, 2000)",
        "1",
    )?;
    check(
        two,
        "SELECT count(*) > 0 FROM ha.events WHERE node_name = '@_n2' AND message LIKE '%@%'",
        "t",
    )?;
    exec(two, "SELECT ha.sub_resync_table(#, 's@.@')")?;
    check(two, "SELECT ha.sub_wait_for_sync(#, '60 s')", "t")?;
    intact("1@,2@,3@")?;
    exec(
        two,
        "SELECT * FROM ha.doctor(); SELECT * FROM ha.status; SELECT * FROM ha.status_subscriptions",
    )?;

    // Our own errors, and the server's that pass through our hooks. The second one follows another in its session.
    two.rejects(
        &spell("SELECT ha.sub_enable('no @')"),
        &["42704"],
        &[&spell("no @")],
    )?;
    let mut session = two.session()?;
    for table in ["first_@", "second_@"].map(spell) {
        let Err(error) = session.exec(&format!("DROP TABLE {table}")) else {
            bail!("table {table} exists")
        };
        let message = sql::server_error(&error).map(|server_error| server_error.message);
        ensure!(
            message == Some(format!("table \"{table}\" does not exist")),
            "{error:#}"
        );
    }
    Ok(())
}

fn failover(stage: &Stage) -> Result<()> {
    const LINE: &[u8] = b"application_name = 'x' # gr\xF6\xDFe\nmy.place = 'K\xF6ln'\n";
    let cluster = stage
        .cluster(group::plan(3).node(3, |spec| spec.settings.retain(|(name, _)| name != "ha.node_name")))?;
    let (first, third, database) = (cluster.node(1)?, cluster.node(3)?, cluster.database.as_str());
    let file = |node: &Node| node.data().join("postgresql.auto.conf");
    let append = |node: &Node, bytes: &[u8]| -> Result<()> {
        let before = std::fs::read(file(node))?;
        Ok(std::fs::write(file(node), [&before, bytes].concat())?)
    };
    create_database(first, database, "LATIN1")?;
    cluster.create_node(first)?;
    first.exec("CREATE TABLE größe (v text PRIMARY KEY)")?;
    append(first, LINE)?;
    group::join(&cluster, cluster.node(2)?)?;
    let dsn = literal(&third.dsn());
    first.exec(&format!(
        "SELECT ha.standby_create('köln', {dsn}, region => 'süd')"
    ))?;
    third.copy_from(first)?;
    append(third, b"ha.node_name = 'k\xF6ln'\n")?;
    third.start()?;
    group::wait_complete(&cluster)?;
    third.expect(
        "SELECT node_name, region FROM ha.status WHERE is_local",
        "köln | süd",
    )?;
    first.exec("INSERT INTO größe VALUES ('Müller')")?;

    group::kill_with_unreplicated_wal(&cluster, || Ok(()))?;
    group::other_primary(&cluster, first)?.expect("TABLE größe", "Müller")?;
    first.launch()?;
    group::wait_complete(&cluster)?;
    cluster.expect_all("SHOW my.place", "Köln")
}

/// Every character of one or two bytes goes into a function and comes back. A UTF-8 client cannot connect to
/// MULE_INTERNAL.
fn every(stage: &Stage) -> Result<()> {
    const ROUND_TRIP: &str = "DO $$
        DECLARE characters text := '';
        BEGIN
            FOR code IN 128..65535 LOOP
                CONTINUE WHEN code > 255 AND (code < 41377 OR code % 256 < 161
                    OR pg_encoding_max_length(pg_char_to_encoding(getdatabaseencoding())) = 1);
                BEGIN
                    characters := characters || convert_from(decode(to_hex(code), 'hex'), getdatabaseencoding());
                EXCEPTION WHEN character_not_in_repertoire THEN
                END;
            END LOOP;
            ASSERT length(characters) >= 128;
            ASSERT strpos(ha.mask_dsn('dbname=' || characters), characters) > 0;
        END $$";
    let cluster = stage.cluster(Plan::nodes(1))?;
    let node = cluster.node(1)?;
    let all = "SELECT pg_encoding_to_char(n) FROM generate_series(0, pg_char_to_encoding('KOI8U')) n
                WHERE pg_encoding_to_char(n) NOT IN ('', 'MULE_INTERNAL')";
    for encoding in node.on("postgres").rows(all)?.into_iter().flatten().flatten() {
        let database = format!("in_{}", encoding.to_lowercase());
        create_database(node, &database, &encoding)?;
        node.on(&database).exec(ROUND_TRIP)?;
        node.on("postgres")
            .exec(&format!("DROP DATABASE {database} WITH (FORCE)"))?;
    }
    Ok(())
}
