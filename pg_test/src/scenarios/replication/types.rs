//! Failure story: a value arrives changed: parsed under other settings, cut to another precision, as another label, or
//! as the OID of another object. Or it cannot be parsed, and the error does not identify it.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::all_types;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "types_every",
        "a value of some type arrives changed, or its row is not found again, under other settings on \
         either side",
        every,
    )
    .full_only(),
    Scenario::new(
        "types_every_version",
        "a value of some type arrives changed at a server of another major version, or from one",
        every_version,
    )
    .needs(&[Need::OtherVersion])
    .full_only(),
    Scenario::new(
        "types_locales",
        "money arrives a hundred times as much, or cannot be read, where the servers have other locales",
        locales,
    )
    .needs(&[Need::Locales])
    .full_only(),
    Scenario::new(
        "types_convert",
        "columns of other types lose or mistake values, or a value that does not convert is not named",
        convert,
    )
    .full_only(),
    Scenario::new(
        "types_enum",
        "labels of an enum that come later, or that the subscriber lacks, end as other ones",
        labels,
    ),
];

const NAME: &str = "sub_n2_n1";

fn subscribe_with_copy(cluster: &Cluster) -> Result<()> {
    let dsn = cluster.node(1)?.dsn();
    let two = cluster.node(2)?;
    two.exec(&format!(
        "SELECT ha.sub_create({}, {}, synchronize_data => true)",
        literal(NAME),
        literal(&dsn)
    ))?;
    wait_for_copies(two)
}

fn wait_for_copies(node: &Node) -> Result<()> {
    let waiting = format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(NAME));
    let failed = "SELECT relname, last_error FROM ha.copied_tables WHERE last_error IS NOT NULL";
    wait::until("everything is copied", TIMEOUT * 2, || {
        let done = sql::show(&node.rows(&waiting)?) == "t";
        let errors = sql::show(&node.rows(failed)?);
        Ok(Probe::when(done, errors))
    })
}

fn every(stage: &Stage) -> Result<()> {
    every_on(stage, Plan::nodes(2))
}

fn every_version(stage: &Stage) -> Result<()> {
    for other in [1, 2] {
        every_on(
            stage,
            Plan::nodes(2).node(other, |spec| spec.other_version = true),
        )?;
    }
    Ok(())
}

fn every_on(stage: &Stage, plan: Plan) -> Result<()> {
    let cluster = stage.cluster(plan.with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let database = cluster.database.as_str();
    for (variant, node) in [one, two].into_iter().enumerate() {
        all_types::create(node, variant)?;
        node.exec(&all_types::odd_settings(database, variant))?;
    }
    let (copied, others): (Vec<String>, Vec<String>) = all_types::tables()
        .into_iter()
        .partition(|table| table.starts_with(all_types::BY_NUMBER));
    let publish = |tables: &[String], copy: bool| {
        tables.iter().try_for_each(|table| {
            one.exec(&format!(
                "SELECT ha.repset_add_table('default', {}, synchronize_data => {copy})",
                literal(table)
            ))
        })
    };
    publish(&copied, false)?;
    all_types::fill(one, 1)?;
    subscribe_with_copy(&cluster)?;
    // A copy for each table takes its time: of the others, one in eight.
    let (some, rest): (Vec<_>, Vec<_>) = others
        .into_iter()
        .enumerate()
        .partition(|(index, _)| index % 8 == 0);
    let names = |tables: Vec<(usize, String)>| tables.into_iter().map(|(_, table)| table).collect::<Vec<_>>();
    let (some, rest) = (names(some), names(rest));
    publish(&some, true)?;
    one.exec(&format!("TRUNCATE {}", rest.join(", ")))?;
    publish(&rest, false)?;
    all_types::fill_tables(one, 1, &rest)?;
    cluster.sync(1, 2)?;
    wait_for_copies(two)?;
    all_types::same(one, two, "copied")?;
    all_types::change(one, 1)?;
    cluster.sync(1, 2)?;
    all_types::same(one, two, "changed after the copy")?;
    one.exec(&format!("TRUNCATE {}", all_types::tables().join(", ")))?;
    all_types::fill(one, 1)?;
    cluster.sync(1, 2)?;
    all_types::same(one, two, "inserted")?;
    all_types::change(one, 1)?;
    cluster.sync(1, 2)?;
    all_types::same(one, two, "changed")
}

/// A name, the provider's type, the subscriber's, values, and what they are on the subscriber if not the same text.
type Conversion = (
    &'static str,
    &'static str,
    &'static str,
    &'static [&'static str],
    Option<&'static str>,
);

const CONVERSIONS: &[Conversion] = &[
    ("small", "int2", "int8", &["-32768", "7"], None),
    ("wide", "int4", "int8", &["-2147483648"], None),
    ("exact", "int4", "numeric", &["-5"], None),
    ("real", "int4", "float8", &["5"], None),
    ("double", "float4", "float8", &["0.1", "NaN", "-Infinity"], None),
    (
        "digits",
        "float8",
        "numeric",
        &["0.1", "1e300"],
        Some(
            "0.1,1000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000",
        ),
    ),
    ("varying", "varchar(5)", "text", &["abc"], None),
    ("longer", "varchar(5)", "varchar(9)", &["abc"], None),
    ("padded", "char(5)", "text", &["abc"], Some("abc  ")),
    (
        "day",
        "date",
        "timestamp",
        &["2020-02-03"],
        Some("2020-02-03 00:00:00"),
    ),
    // In the subscriber's time zone, which is the one its users mean.
    (
        "moment",
        "timestamp",
        "timestamptz",
        &["2020-02-03 04:05:06"],
        Some("2020-02-03 07:35:06+00"),
    ),
    ("number_text", "numeric", "text", &["1.50", "NaN"], None),
    ("interval_text", "interval", "text", &["-1 days +02:03:00"], None),
    ("address", "inet", "text", &["10.0.0.1/8"], None),
    ("network", "cidr", "inet", &["10.0.0.0/8"], None),
    ("json", "json", "jsonb", &["{\"a\": 1.50}"], None),
    ("json_text", "jsonb", "text", &["{\"a\": 1.50}"], None),
    ("array", "int4[]", "int8[]", &["[2:3]={1,2}"], None),
    (
        "array_text",
        "timestamptz[]",
        "text",
        &["{\"2020-02-03 04:05:06+00\"}"],
        None,
    ),
    (
        "moment_text",
        "timestamptz",
        "text",
        &["2020-02-03 04:05:06+00"],
        None,
    ),
    (
        "moment_plain",
        "timestamptz",
        "timestamp",
        &["2020-02-03 04:05:06+00"],
        Some("2020-02-03 04:05:06"),
    ),
    (
        "scale",
        "numeric(10,4)",
        "numeric(12,6)",
        &["1.2345"],
        Some("1.234500"),
    ),
    ("ranges", "int4range", "int8range", &["[1,5)"], None),
    ("fold", "text", "citext", &["AbC"], None),
    (
        "id",
        "uuid",
        "text",
        &["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"],
        None,
    ),
    ("label", "color", "text", &["red"], None),
    ("limited", "int4", "positive", &["5"], None),
];

fn convert(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let database = cluster.database.as_str();
    one.exec("CREATE TYPE color AS ENUM ('red')")?;
    two.exec(&format!(
        "CREATE EXTENSION citext; CREATE DOMAIN positive AS int CHECK (VALUE > 0);
             ALTER DATABASE {database} SET timezone TO 'America/St_Johns'"
    ))?;
    for (name, provider, subscriber, values, _) in CONVERSIONS {
        one.exec(
            &format!("CREATE TABLE c_{name} (id int PRIMARY KEY, v {provider}); SELECT ha.repset_add_table('default', 'c_{name}')"),
        )?;
        two.exec(&format!(
            "CREATE TABLE c_{name} (v {subscriber}, id int PRIMARY KEY)"
        ))?;
        for (id, value) in values.iter().enumerate() {
            one.exec(&all_types::usual(&format!(
                "INSERT INTO c_{name} VALUES ({id}, {}), ({id} + 100, NULL)",
                literal(value)
            )))?;
        }
    }
    let check = |when: &str| -> Result<()> {
        for (name, provider, subscriber, values, wanted) in CONVERSIONS {
            let found = two.text(&all_types::usual(&format!(
                "SELECT string_agg(v::text, ',' ORDER BY id) || ' of ' || count(*) FROM c_{name}"
            )))?;
            let wanted = wanted.map_or_else(|| values.join(","), str::to_owned);
            let wanted = format!("{wanted} of {}", 2 * values.len());
            ensure!(
                found == wanted,
                "{when}: {provider} to {subscriber}: {wanted:?} became {found:?}"
            );
        }
        Ok(())
    };
    subscribe_with_copy(&cluster)?;
    check("copied")?;
    for (name, ..) in CONVERSIONS {
        one.exec(&format!(
            "WITH gone AS (DELETE FROM c_{name} RETURNING *) SELECT 1 FROM gone; "
        ))?;
    }
    cluster.sync(1, 2)?;
    for (name, _, _, values, _) in CONVERSIONS {
        for (id, value) in values.iter().enumerate() {
            one.exec(&all_types::usual(&format!(
                "INSERT INTO c_{name} VALUES ({id}, {}), ({id} + 100, NULL)",
                literal(value)
            )))?;
        }
    }
    cluster.sync(1, 2)?;
    check("streamed")?;

    // A value that does not convert is named in the error, and applied once it converts.
    let cases = [
        (
            "c_limited",
            "-7",
            "\"v\"",
            "-7",
            "ALTER TABLE c_limited ALTER v TYPE int",
        ),
        (
            "c_longer",
            "'abcde'",
            "\"v\"",
            "abcde",
            "ALTER TABLE c_longer ALTER v TYPE text",
        ),
        (
            "c_scale",
            "99999.5",
            "\"v\"",
            "99999.5",
            "ALTER TABLE c_scale ALTER v TYPE numeric",
        ),
        (
            "c_digits",
            "'Infinity'",
            "\"v\"",
            "Infinity",
            "ALTER TABLE c_digits ALTER v TYPE float8",
        ),
    ];
    two.exec(
        "ALTER TABLE c_longer ALTER v TYPE varchar(4); ALTER TABLE c_scale ALTER v TYPE numeric(6,2);
         ALTER TABLE c_digits ALTER v TYPE numeric(320,2)",
    )?;
    for (table, value, column, shown, fix) in cases {
        one.exec(&format!("INSERT INTO {table} VALUES (50, {value})"))?;
        let words = [table, column, shown];
        wait::until(&format!("the subscription names {words:?}"), TIMEOUT, || {
            let last_error = cluster.status_of(two, NAME, "last_error")?.unwrap_or_default();
            Ok(Probe::when(
                words.iter().all(|word| last_error.contains(word)),
                last_error,
            ))
        })?;
        two.exec(fix)?;
        cluster.sync(1, 2)?;
    }
    // Of another kind altogether: before any value.
    one.exec( "CREATE TABLE odd (id int PRIMARY KEY, v bool); SELECT ha.repset_add_table('default', 'odd'); INSERT INTO odd VALUES (1, true)")?;
    two.exec("CREATE TABLE odd (id int PRIMARY KEY, v inet)")?;
    wait::until("the subscription names both types", TIMEOUT, || {
        let last_error = cluster.status_of(two, NAME, "last_error")?.unwrap_or_default();
        let all = ["public.odd", "\"v\"", "inet", "bool"];
        Ok(Probe::when(
            all.iter().all(|word| last_error.contains(word)),
            last_error,
        ))
    })?;
    two.exec("ALTER TABLE odd ALTER v TYPE text")?;
    cluster.sync(1, 2)?;

    // A copy fails on such a value with the same error, and succeeds once it converts.
    one.exec(
        "CREATE TABLE late (id int PRIMARY KEY, v text); INSERT INTO late VALUES (1, 'one'), (2, 'twelve')",
    )?;
    two.exec("CREATE TABLE late (id int PRIMARY KEY, v varchar(3))")?;
    one.exec("SELECT ha.repset_add_table('default', 'late', synchronize_data => true)")?;
    let words = ["late", "column v", "twelve"];
    wait::until("the copy names the value", TIMEOUT, || {
        let last_error =
            sql::show(&two.rows("SELECT last_error FROM ha.copied_tables WHERE relname = 'late'")?);
        Ok(Probe::when(
            words.iter().all(|word| last_error.contains(word)),
            last_error,
        ))
    })?;
    two.exec("ALTER TABLE late ALTER v TYPE text")?;
    wait_for_copies(two)?;
    let found = two.text("SELECT string_agg(v, ',' ORDER BY id) FROM late")?;
    ensure!(found == "one,twelve", "late holds {found}");
    Ok(())
}

fn locales(stage: &Stage) -> Result<()> {
    let directory = stage.install.base.join(stage.name);
    std::fs::create_dir_all(&directory)?;
    let path = stage.install.inside(&directory).display().to_string();
    let mut plan = Plan::nodes(2);
    // A decimal comma, and a currency without fractions.
    for (number, locale) in [(1, "de_DE"), (2, "ja_JP")] {
        let name = format!("{locale}.UTF-8");
        run(Command::new("localedef")
            .args(["-i", locale, "-f", "UTF-8"])
            .arg(directory.join(&name)))?;
        plan = plan.node(number, |spec| {
            spec.environment.push(("LOCPATH".to_owned(), path.clone()));
            let settings = ["lc_monetary", "lc_numeric", "lc_time"];
            spec.settings
                .extend(settings.map(|setting| (setting.to_owned(), name.clone())));
        });
    }
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    // Types of users travel as text.
    cluster.everywhere(
        "CREATE TYPE price AS (m money, n numeric, f float8, at date);
         CREATE TABLE t (id int, m money, p price); ALTER TABLE t REPLICA IDENTITY FULL",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let insert = |id| format!("INSERT INTO t VALUES ({id}, 1234.56, ROW(1234.56, 1.5, 2.5, '2020-03-02'))");
    one.exec(&format!(
        "SELECT ha.repset_add_table('default', 't'); {}",
        insert(1)
    ))?;
    subscribe_with_copy(&cluster)?;
    one.exec(&format!("{}; UPDATE t SET id = id + 10", insert(2)))?;
    cluster.sync(1, 2)?;
    let shown = "SET lc_monetary = 'C'; SELECT * FROM t ORDER BY id";
    let row = "$1,234.56 | (\"$1,234.56\",1.5,2.5,2020-03-02)";
    let found = sql::show(&two.rows(shown)?);
    ensure!(found == format!("11 | {row}\n12 | {row}"), "t holds {found}");
    let own = two.text("SELECT m FROM t LIMIT 1")?;
    ensure!(own == "￥123,456", "n2 is not in its locale: {own}");
    Ok(())
}

fn labels(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TYPE mood AS ENUM ('sad', 'ok')")?;
    cluster.everywhere("CREATE TABLE m (id int PRIMARY KEY, v mood, vs mood[])")?;
    one.exec("SELECT ha.repset_add_table('default', 'm')")?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    let all = || -> Result<String> {
        two.text("SELECT string_agg(id || v::text || coalesce(vs::text, ''), ' ' ORDER BY id) FROM m")
    };
    one.exec("INSERT INTO m VALUES (1, 'sad', '{ok}')")?;
    // Added here first, in another place; then there, while rows stream.
    two.exec("ALTER TYPE mood ADD VALUE 'glad' BEFORE 'sad'")?;
    one.exec("ALTER TYPE mood ADD VALUE 'glad'")?;
    one.exec("INSERT INTO m VALUES (2, 'glad', '{glad,sad}')")?;
    cluster.sync(1, 2)?;
    ensure!(all()? == "1sad{ok} 2glad{glad,sad}", "m holds {}", all()?);
    // The error for a missing label names the label and its type. The change waits for it.
    one.exec("ALTER TYPE mood ADD VALUE 'elated'")?;
    one.exec("INSERT INTO m VALUES (3, 'ok', '{elated}'); INSERT INTO m VALUES (4, 'elated')")?;
    let words = ["public.m", "\"vs\"", "elated", "mood"];
    wait::until("the subscription names the label", TIMEOUT, || {
        let last_error = cluster.status_of(two, NAME, "last_error")?.unwrap_or_default();
        Ok(Probe::when(
            words.iter().all(|word| last_error.contains(word)),
            last_error,
        ))
    })?;
    two.exec("ALTER TYPE mood ADD VALUE 'elated'")?;
    cluster.sync(1, 2)?;
    ensure!(
        all()? == "1sad{ok} 2glad{glad,sad} 3ok{elated} 4elated",
        "m holds {}",
        all()?
    );
    // A label is renamed on both sides, the provider first. Earlier changes are still read by the old name.
    one.exec("INSERT INTO m VALUES (5, 'elated'); ALTER TYPE mood RENAME VALUE 'elated' TO 'overjoyed'")?;
    cluster.sync(1, 2)?;
    two.exec("ALTER TYPE mood RENAME VALUE 'elated' TO 'overjoyed'")?;
    one.exec("UPDATE m SET v = 'overjoyed' WHERE id = 1")?;
    cluster.sync(1, 2)?;
    ensure!(
        all()? == "1overjoyed{ok} 2glad{glad,sad} 3ok{overjoyed} 4overjoyed 5overjoyed",
        "m holds {}",
        all()?
    );
    Ok(())
}
