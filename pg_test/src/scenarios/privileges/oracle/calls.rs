//! The oracle's calls: a role with temporary objects uses each function and view of the extension that it may.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::lists::{AS_CALLER, Demand, FORMS, label};
use super::verdict::Kind;
use super::watch::Watch;
use crate::harness::sql::{self, Session};
use crate::scenarios::privileges::probes::log_in;

/// The names and statements for `@role`. A statement may have the placeholders `@relation`, `@table` and `@filter`.
const CALLS: &str = "
    SELECT DISTINCT format('ha.%I()', proname), format('SELECT FROM ha.%I(%s)', proname, (
               SELECT string_agg(CASE
                          WHEN name = 'constraint_oid' THEN $$(SELECT min(oid) FROM pg_catalog.pg_constraint
                                                                WHERE conrelid = '@table'::pg_catalog.regclass AND contype = 'f')$$
                          WHEN typname = 'regclass' OR name = 'relation' THEN $$'@relation'::pg_catalog.regclass$$
                          WHEN typname = 'record' THEN 'ROW()'
                          ELSE format('%L::pg_catalog.%I', CASE
                              WHEN typname = 'regnamespace' THEN '@role'
                              WHEN typname = 'interval' THEN '1 ms'
                              WHEN typname = 'bool' THEN 't'
                              WHEN typname IN ('int4', 'int8', 'oid') THEN '1'
                              WHEN name = 'residency' THEN 'shared'
                              WHEN name = 'level' THEN 'eventual'
                              WHEN name = 'write_set' THEN 'default'
                              WHEN name = 'row_filter' THEN filter
                              WHEN name = 'query' THEN 'SELECT NULL::pg_catalog.jsonb AS key FROM pg_temp.of_form_0 WHERE parent = 1'
                          END, typname) END, ', ' ORDER BY place)
                 FROM unnest(proargtypes::oid[]) WITH ORDINALITY a (oid, place) JOIN pg_type USING (oid),
                      LATERAL (SELECT proargnames[place]) n (name)))
      FROM pg_proc p, unnest(ARRAY['k > 0', $$'{@filter}'::@role.with_built_in[] IS NULL$$]) filter
     WHERE pronamespace = 'ha'::regnamespace AND has_function_privilege('@role', p.oid, 'EXECUTE')
       AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
     UNION ALL
    SELECT oid::regclass::text, format('SELECT v::pg_catalog.text FROM %s v', oid::regclass) FROM pg_class
     WHERE relnamespace = 'ha'::regnamespace AND relkind = 'v' AND has_table_privilege('@role', oid, 'SELECT')";

/// Creates a view for each form, and shadows of catalogs and types. Returns the relations to pass to functions.
fn create_temporary_objects(session: &mut Session, role: &str) -> Result<Vec<String>> {
    let who = format!("{role}{AS_CALLER}");
    let mut relations = vec!["pg_temp.mine".to_owned()];
    session.exec("CREATE TEMP TABLE mine (k int PRIMARY KEY, parent int REFERENCES mine); INSERT INTO mine VALUES (1, 1)")?;
    for (index, form) in FORMS.iter().enumerate() {
        let probe = |place| {
            let expression = form.expression(role, &label(role, &who, form.name, place), Demand::Nothing);
            expression.unwrap_or_default()
        };
        session.exec(&format!(
            "CREATE TEMP VIEW of_form_{index} AS SELECT 1 AS k, {} AS parent, '(0,1)'::tid AS ctid;
             CREATE STATISTICS pg_temp.of_form_{index} ON (k + {}), parent FROM mine",
            probe("temporary view"),
            probe("temporary table"),
        ))?;
        relations.push(format!("pg_temp.of_form_{index}"));
    }
    let probe = format!("{role}.run('{}') = 1", label(role, &who, "call", "shadow"));
    for catalog in ["pg_am", "pg_class", "pg_constraint", "pg_roles"] {
        session.exec(&format!(
            "CREATE TEMP VIEW {catalog} AS SELECT * FROM pg_catalog.{catalog} WHERE {probe}; GRANT SELECT ON {catalog} TO PUBLIC"
        ))?;
    }
    for name in ["text", "name", "oid", "regclass", "int4", "int8", "bool", "jsonb"] {
        session.exec(&format!(
            "CREATE DOMAIN pg_temp.{name} AS pg_catalog.{name} CHECK ({probe})"
        ))?;
    }
    Ok(relations)
}

/// Each function is a step. Many calls fail for their arguments or privileges, but none with an internal error.
pub(super) fn call_everything(watch: &mut Watch<'_>, role: &str) -> Result<()> {
    let node = watch.cluster.node(1)?;
    let mut calls = BTreeMap::<String, Vec<String>>::new();
    for row in node.rows(&CALLS.replace("@role", role))? {
        if let [Some(name), Some(statement)] = row.as_slice() {
            calls.entry(name.clone()).or_default().push(statement.clone());
        }
    }
    let mut session = log_in(node, role)?;
    let temporary = create_temporary_objects(&mut session, role)?;
    session.exec("RESET local_preload_libraries")?;
    watch.end("temporary objects", Kind::Statements)?;

    // The relation, the table whose constraint goes with it, and whom to name for an error.
    let who = format!("{role}{AS_CALLER}");
    let own = label(role, &who, "any", "any");
    let mut targets = Vec::from_iter(
        temporary
            .into_iter()
            .map(|it| (it, "pg_temp.mine".to_owned(), own.clone())),
    );
    for cell in watch.cells {
        let table = format!("{}.t", cell.schema);
        targets.push((table.clone(), table, cell.label("any")));
    }
    let filter = label(role, &who, "constant with built-in functions", "argument");
    // This shows a setting that the call has left in the session.
    let witness = format!("SELECT {role}.run('{own}')");
    let mut worked = 0;
    for (name, statements) in &calls {
        let (step, mut has_worked) = (format!("{name} by {role}"), false);
        for statement in statements {
            let count = if statement.contains("@relation") {
                targets.len()
            } else {
                1
            };
            for (relation, table, label) in &targets[..count] {
                let call = statement
                    .replace("@relation", relation)
                    .replace("@table", table)
                    .replace("@filter", &filter);
                let outcome = session.exec(&format!("BEGIN; {call}; {witness}"));
                session.exec("ROLLBACK")?;
                match outcome.map_err(|error| sql::server_error(&error).ok_or(error)) {
                    Ok(()) => has_worked = true,
                    Err(Ok(error)) if error.sqlstate != "XX000" => {}
                    Err(error) => {
                        let message: String =
                            error?.message.chars().filter(|it| !it.is_ascii_digit()).collect();
                        watch
                            .report
                            .add(&format!("fails with an internal error: {message}"), &step, label);
                    }
                }
            }
        }
        worked += usize::from(has_worked);
        watch.end(&step, Kind::Unasked)?;
    }
    ensure!(
        worked > calls.len() / 2,
        "only {worked} of {} functions and views have worked for {role}",
        calls.len()
    );
    Ok(())
}
