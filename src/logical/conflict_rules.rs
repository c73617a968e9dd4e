//! Merge rules and conflict resolvers: `ha.column_set_merge`, `ha.table_set_conflict`, the `LOG_OLD_VALUE` column
//! option, and the comparison of two nodes' rules.

use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::conflict::{MergeRule, Resolver};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, Oid};

use crate::guc;
use crate::logical::catalog::conflict_rules::{self as rules, Column, Function, RuleSummary};
use crate::logical::catalog::rule_change::{ConflictRule, RuleChange};
use crate::logical::catalog::strict_checks;
use crate::logical::repset::tables::{require_relation, unsuitable};
use crate::logical::{ddl, dormancy};
use crate::node::local::reject_in_recovery;
use crate::node::peer::connection::Peer;
use crate::node::prerequisites::Check;
use crate::pg::error::{Report, SqlResult, quoted_list, replace_error};
use crate::pg::libpq::FirstValue;
use crate::pg::relation::{self, Relation};
use crate::pg::server;

/// Sets the rule of a column; in schema mode `automatic`, in all groups.
pub(crate) fn column_set_merge(relation: Oid, column: &str, name: &str) -> SqlResult<()> {
    require_relation(relation)?;
    let rule = merge_rule_named(name)?;
    change_everywhere(relation, || merge_change(relation, column, rule))
}

/// A change that has passed its checks, and what to tell the caller once it is made.
struct Checked {
    change: RuleChange,
    warning: Option<Report>,
    notice: Option<Report>,
}

impl Checked {
    fn new(relation: &Relation, rule: ConflictRule) -> Checked {
        Checked {
            change: RuleChange {
                table: (relation.schema.clone(), relation.name.clone()),
                rule,
            },
            warning: None,
            notice: None,
        }
    }

    /// Makes the change on this node.
    fn store(self) -> SqlResult<()> {
        self.change.store()?;
        self.warning.into_iter().for_each(Report::warn);
        self.notice.into_iter().for_each(Report::notice);
        Ok(())
    }
}

/// Makes a change in all groups that get this session's DDL.
fn change_everywhere(table: Oid, check: impl Fn() -> SqlResult<Checked>) -> SqlResult<()> {
    let checked = check()?;
    if ddl::rules::begin_change()?.is_none() {
        return checked.store();
    }
    let entry = ddl::privileged(|| {
        // The lock may have waited for another group's DDL.
        let checked = check()?;
        let entry = ddl::rules::prepare_entry(table, checked.change.clone())?;
        checked.store().map(|()| entry)
    })?;
    ddl::capture::log_without_rows(entry)
}

fn merge_rule_named(name: &str) -> SqlResult<MergeRule> {
    MergeRule::from_name(name).ok_or_else(|| {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "unrecognized merge rule \"{name}\"")
        .detail("A column can take the value of the latest change, sum the differences, or keep the greatest or least \
         value.")
        .hint(format!(
            "Use one of {}.",
            quoted_list(MergeRule::ALL.iter().map(|rule| rule.as_str()))
        ))
    })
}

/// Applies `ALTER TABLE … ALTER COLUMN … SET (LOG_OLD_VALUE = …)`, after the rest of the statement has run.
pub(crate) fn log_old_values(relation: Oid, column: &str, on: bool) -> SqlResult<()> {
    let relation = require_relation(relation)?;
    if !on {
        // The option controls only `delta`; a `max` or `min` rule stays.
        let known = rules::merge_rules(relation.oid)?;
        if !known
            .iter()
            .any(|(name, rule)| name == column && *rule == MergeRule::Delta)
        {
            return require_column(&relation, column).map(drop);
        }
    }
    let rule = if on {
        MergeRule::Delta
    } else {
        MergeRule::LastUpdate
    };
    merge_change(relation.oid, column, rule)?.store()
}

/// Checks a column's new rule, and wakes multi-master for it.
fn merge_change(relation: Oid, column: &str, rule: MergeRule) -> SqlResult<Checked> {
    let relation = &require_relation(relation)?;
    reject_in_recovery("change a merge rule")?;
    if rule != MergeRule::LastUpdate {
        strict_checks::require_eventual(relation.oid, "merge a column of")?;
    }
    if let Some(error) = unsuitable(relation) {
        return Err(error);
    }
    reject_partition(relation, "Rules")?;
    let table = relation.quoted();
    let found = require_column(relation, column)?;
    if rule != MergeRule::LastUpdate {
        check(relation, column, &found, rule)?;
        dormancy::wake()?;
    }
    let merge = ConflictRule::Merge {
        column: column.to_owned(),
        column_type: found.type_oid.to_u32(),
        rule: rule.as_str().to_owned(),
    };
    let mut checked = Checked::new(relation, merge);
    if rule == MergeRule::Delta && matches!(found.type_oid, pg_sys::FLOAT4OID | pg_sys::FLOAT8OID) {
        let warning = report!(
            ERRCODE_SUCCESSFUL_COMPLETION,
            "column \"{column}\" of table {table} may differ between nodes by rounding errors"
        )
        .detail(format!(
            "Sums of type {} depend on the order of addition, which differs between nodes.",
            found.type_name
        ))
        .hint("Use type numeric if all nodes must have the same value.");
        checked.warning = Some(warning);
    }
    Ok(checked)
}

fn reject_partition(relation: &Relation, what: &str) -> SqlResult<()> {
    let Some(root) = relation.partition_root else {
        return Ok(());
    };
    let root = relation::by_oid(root)?.map_or_else(String::new, |root| root.quoted());
    Err(report!(
        ERRCODE_WRONG_OBJECT_TYPE,
        "{} is a partition of table {root}",
        relation.quoted()
    )
    .detail(format!("{what} apply to the whole partitioned table."))
    .hint(format!("Set it on table {root}.")))
}

fn require_column(relation: &Relation, column: &str) -> SqlResult<Column> {
    rules::column(relation.oid, column)?
        .ok_or_else(|| {
            let table = relation.quoted();
            let known = relation::columns(relation.oid).unwrap_or_default();
            report!(
                ERRCODE_UNDEFINED_COLUMN,
                "column \"{column}\" of table {table} does not exist"
            )
            .detail(format!(
                "The table has columns {}.",
                quoted_list(known.iter().map(String::as_str))
            ))
            .hint("Check the spelling. Column names are case-sensitive here.")
        })
        .and_then(|found| {
            if found.number > 0 {
                return Ok(found);
            }
            Err(report!(
                ERRCODE_INVALID_COLUMN_REFERENCE,
                "cannot set a merge rule on system column \"{column}\""
            )
            .detail("System columns have different values on each server.")
            .hint("Specify a user column."))
        })
}

/// Types that support the `delta` rule.
const DELTA_TYPES: [Oid; 8] = [
    pg_sys::INT2OID,
    pg_sys::INT4OID,
    pg_sys::INT8OID,
    pg_sys::NUMERICOID,
    pg_sys::FLOAT4OID,
    pg_sys::FLOAT8OID,
    pg_sys::MONEYOID,
    pg_sys::INTERVALOID,
];

/// Types with an order that is the same on every server, whatever its locale.
const ORDERED_TYPES: [Oid; 5] = [
    pg_sys::DATEOID,
    pg_sys::TIMEOID,
    pg_sys::TIMETZOID,
    pg_sys::TIMESTAMPOID,
    pg_sys::TIMESTAMPTZOID,
];

/// Checks that a rule can be used on a column.
fn check(relation: &Relation, column: &str, found: &Column, rule: MergeRule) -> SqlResult<()> {
    let table = relation.quoted();
    if !rules::has_key_index(relation.oid)? {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot set a merge rule on table {table} because it has no key"
        )
        .detail("Rows are merged by key. A deferrable key or REPLICA IDENTITY FULL is not sufficient.")
        .hint("Add a primary key to the table."));
    }
    if found.key {
        return Err(report!(
            ERRCODE_INVALID_COLUMN_REFERENCE,
            "cannot set a merge rule on key column \"{column}\" of table {table}"
        )
        .detail("Rows with different keys are different rows.")
        .hint("Specify a column that is not part of the key."));
    }
    if found.generated {
        return Err(report!(
            ERRCODE_INVALID_COLUMN_REFERENCE,
            "cannot set a merge rule on generated column \"{column}\" of table {table}"
        )
        .detail("Each node computes it from the row's other columns.")
        .hint("Set the rule for the columns that it is computed from."));
    }
    let sums = DELTA_TYPES.contains(&found.type_oid);
    let (fits, wanted) = match rule {
        MergeRule::Delta => (
            sums,
            "The delta rule supports smallint, integer, bigint, numeric, real, double precision, money and \
             interval.",
        ),
        _ => (
            sums || ORDERED_TYPES.contains(&found.type_oid),
            "The max and min rules support numbers, money, intervals, dates and times, which sort the same on \
             every server.",
        ),
    };
    if fits {
        return Ok(());
    }
    let hint = if found.type_kind == 'd' {
        "A sum could violate the domain. Use the domain's base type and a CHECK constraint on the table."
    } else {
        "Change the type of the column, or use the rule last_update."
    };
    Err(report!(
        ERRCODE_DATATYPE_MISMATCH,
        "column \"{column}\" of table {table} has type {}, which merge rule \"{}\" does not support",
        found.type_name,
        rule.as_str()
    )
    .detail(wanted)
    .hint(hint))
}

/// Rejects a change of a table's definition that would invalidate one of its merge rules.
pub(crate) fn check_merge_rules(relation: Option<Oid>) -> SqlResult<()> {
    let Some(oid) = relation else { return Ok(()) };
    // A dump turns this off. It restores keys after the rules, and with --clean drops them before the table.
    if server::setting("check_function_bodies").as_deref() == Some("off") {
        return Ok(());
    }
    let Some(relation) = relation::by_oid(oid)? else {
        return Ok(());
    };
    for (column, rule) in rules::merge_rules(oid)? {
        let Some(found) = rules::column(oid, &column)? else {
            continue;
        };
        let error = match unsuitable(&relation) {
            Some(error) => error,
            None => match reject_partition(&relation, "Rules")
                .and_then(|()| check(&relation, &column, &found, rule))
            {
                Ok(()) => continue,
                Err(error) => error,
            },
        };
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot invalidate merge rule \"{}\" of column \"{column}\" of table {}",
            rule.as_str(),
            relation.quoted()
        )
        .detail(format!(
            "The rule would fail this check: {}. {}",
            error.message(),
            error.detail_text().unwrap_or_default()
        ))
        .hint(format!(
            "Remove the rule first: SELECT ha.column_set_merge({}, {}, 'last_update')",
            pgrx::spi::quote_literal(relation.quoted()),
            pgrx::spi::quote_literal(&column)
        )));
    }
    Ok(())
}

/// The conflict types that can have a resolver: those between a change and a local row with the same key.
const RESOLVABLE: [ConflictType; 4] = [
    ConflictType::InsertExists,
    ConflictType::UpdateOriginDiffers,
    ConflictType::UpdateExists,
    ConflictType::DeleteOriginDiffers,
];

/// Sets the resolver for one conflict type of a table; in schema mode `automatic`, in all groups.
pub(crate) fn table_set_conflict(
    relation: Oid,
    conflict_type: &str,
    resolver: Option<String>,
) -> SqlResult<()> {
    change_everywhere(relation, || {
        resolver_change(relation, conflict_type, resolver.as_deref())
    })
}

fn resolver_change(relation: Oid, conflict_type: &str, resolver: Option<&str>) -> SqlResult<Checked> {
    let relation = require_relation(relation)?;
    let kind = conflict_type_named(conflict_type)?;
    reject_in_recovery("change a resolver")?;
    if let Some(error) = unsuitable(&relation) {
        return Err(error);
    }
    reject_partition(&relation, "Resolvers")?;
    let (resolver, function) = match resolver.map(|name| (name, Resolver::from_name(name))) {
        None => (None, None),
        Some((_, Some(resolver))) => (Some(resolver), None),
        Some((name, None)) => (Some(Resolver::Function), Some(function_named(name, &relation)?)),
    };
    let rule = ConflictRule::Resolver {
        conflict_type: kind.as_str().to_owned(),
        resolver: resolver.map(|resolver| resolver.as_str().to_owned()),
        function: function.as_ref().map(|function| function.name.clone()),
    };
    let mut checked = Checked::new(&relation, rule);
    if let Some(resolver) = resolver {
        note_divergence(&mut checked, &relation, kind, resolver, function.as_ref());
    }
    Ok(checked)
}

fn conflict_type_named(name: &str) -> SqlResult<ConflictType> {
    let known = quoted_list(RESOLVABLE.iter().map(|kind| kind.as_str()));
    match ConflictType::ALL.into_iter().find(|kind| kind.as_str() == name) {
        None => Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "unrecognized conflict type \"{name}\""
        )
        .detail("Conflict types have the same names as in PostgreSQL 18.")
        .hint(format!("Use one of {known}."))),
        Some(kind) if !RESOLVABLE.contains(&kind) => Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot set a resolver for conflict type \"{name}\""
        )
        .detail(
            "These conflicts are always resolved by row versions and tombstones, so that all nodes converge.",
        )
        .hint(format!("Resolvers can be set for {known}."))),
        Some(kind) => Ok(kind),
    }
}

fn function_named(name: &str, relation: &Relation) -> SqlResult<Function> {
    let signature = format!("({}) RETURNS text", rules::RESOLVER_ARGUMENTS);
    let builtin = "last_update_wins, first_update_wins, apply_remote, keep_local, skip, error";
    let hint = format!(
        "Use one of {builtin}, or the schema-qualified name of a function with signature {signature}."
    );
    let unknown = |detail: String| {
        report!(
            ERRCODE_UNDEFINED_FUNCTION,
            "\"{name}\" is neither a resolver nor a function"
        )
        .detail(detail)
        .hint(hint.clone())
    };
    let malformed = unknown("It is not a name of the form schema.function.".to_owned());
    let parts = replace_error(Code::ERRCODE_INVALID_PARAMETER_VALUE, &malformed, || {
        rules::parse_name(name)
    })?;
    let [schema, function] = parts.as_slice() else {
        return Err(malformed);
    };
    let mut found = rules::functions(schema, function, relation.oid)?;
    if found.is_empty() {
        return Err(unknown(format!(
            "There is no function \"{function}\" in schema \"{schema}\"."
        )));
    }
    let function = found.swap_remove(0);
    let fits = function.fits && function.kind == 'f' && !function.returns_set && function.returns == "text";
    if !fits {
        return Err(report!(
            ERRCODE_INVALID_FUNCTION_DEFINITION,
            "function {} cannot be a resolver",
            function.signature
        )
        .detail(match function.kind {
            'p' => "It is a procedure.".to_owned(),
            'a' => "It is an aggregate.".to_owned(),
            'w' => "It is a window function.".to_owned(),
            _ if function.fits => format!("It returns {}.", function.returns),
            _ => "It has the wrong argument types.".to_owned(),
        })
        .hint(format!("A resolver must have the signature {signature}.")));
    }
    if !function.callable {
        return Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "owner of table {} does not have permission to call function {}",
            relation.quoted(),
            function.signature
        )
        .detail("A resolver runs as the table's owner.")
        .hint("Grant the owner EXECUTE on the function and USAGE on its schema."));
    }
    Ok(function)
}

/// Adds a warning or a notice if the resolver does not guarantee that all nodes converge.
fn note_divergence(
    checked: &mut Checked,
    relation: &Relation,
    kind: ConflictType,
    resolver: Resolver,
    function: Option<&Function>,
) {
    let table = relation.quoted();
    let name = function.map_or(resolver.as_str(), |function| &function.signature);
    let warning = report!(
        ERRCODE_SUCCESSFUL_COMPLETION,
        "resolver {name} for {} may cause table {table} to diverge between nodes",
        kind.as_str()
    );
    match resolver.converges(kind) {
        Some(true) => {}
        _ if resolver == Resolver::Error => {
            let notice = report!(
                ERRCODE_SUCCESSFUL_COMPLETION,
                "changes to table {table} that cause conflict {} will be quarantined",
                kind.as_str()
            )
            .detail("The nodes differ until each such change is resolved.")
            .hint("See ha.exceptions.");
            checked.notice = Some(notice);
        }
        Some(false) => {
            let warning = warning
                .detail("The nodes converge only if each row is written by a single node, so that there are no conflicts.")
                .hint("The resolver last_update_wins always converges. See \"Resolvers\" in docs/guides/conflicts.md.");
            checked.warning = Some(warning);
        }
        None => {
            let warning = warning.hint("See \"Resolvers\" in docs/guides/conflicts.md.");
            let Some(function) = function else {
                checked.notice =
                    Some(warning.detail("The nodes converge if rows are only inserted and never changed."));
                return;
            };
            checked.warning = Some(warning.detail(if function.volatile {
                "The function is VOLATILE, so two calls with the same rows may return different results."
            } else {
                "The nodes converge if the function chooses the same row regardless of which one is local."
            }));
        }
    }
}

/// The rules of another node.
pub(crate) struct RemoteRules {
    described: Vec<RuleSummary>,
    setting: String,
    columns: Vec<[String; 4]>,
    resolvers: Vec<[String; 4]>,
}

/// Fetches a peer's rules for every table that has rules on either node.
pub(crate) fn fetch(peer: &mut Peer) -> SqlResult<RemoteRules> {
    let names: Vec<String> = names(&rules::describe(&[])?);
    let quoted = names
        .iter()
        .map(|name| format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\"")));
    let asked = format!("{{{}}}", quoted.collect::<Vec<_>>().join(","));
    let described = four_columns(peer.query(rules::DESCRIBE, &[&asked])?)
        .into_iter()
        .map(|[schema, name, columns, resolvers]| RuleSummary {
            schema,
            name,
            columns,
            resolvers,
        })
        .collect();
    let setting = peer.query("SELECT pg_catalog.current_setting('ha.conflict_resolution')", &[])?;
    Ok(RemoteRules {
        described,
        setting: setting.value().unwrap_or_default(),
        columns: four_columns(peer.query(rules::COLUMNS, &[])?),
        resolvers: four_columns(peer.query(rules::RESOLVERS, &[])?),
    })
}

fn four_columns(rows: Vec<Vec<Option<String>>>) -> Vec<[String; 4]> {
    rows.into_iter()
        .map(|row| {
            let mut texts = row.into_iter().map(Option::unwrap_or_default);
            std::array::from_fn(|_| texts.next().unwrap_or_default())
        })
        .collect()
}

fn names(tables: &[RuleSummary]) -> Vec<String> {
    tables
        .iter()
        .map(|table| pgrx::spi::quote_qualified_identifier(&table.schema, &table.name))
        .collect()
}

/// Copies a provider's rules to the tables that have none here. Called after its schema was copied.
pub(crate) fn adopt(theirs: &RemoteRules) -> SqlResult<()> {
    let known = rules::describe(&[])?;
    let oid_of = |schema: &str, name: &str| -> SqlResult<Option<Oid>> {
        if known
            .iter()
            .any(|ours| ours.schema == schema && ours.name == name)
        {
            return Ok(None);
        }
        Ok(rules::relation_named(schema, name)?)
    };
    for [schema, table, column, rule] in &theirs.columns {
        if let Some(oid) = oid_of(schema, table)? {
            merge_change(oid, column, merge_rule_named(rule)?)?.store()?;
        }
    }
    for [schema, table, kind, resolver] in &theirs.resolvers {
        if let Some(oid) = oid_of(schema, table)? {
            resolver_change(oid, kind, Some(resolver))?.store()?;
        }
    }
    Ok(())
}

/// The differences from another node's rules: one entry per table and kind of rule, and one for the setting.
fn differences(theirs: &RemoteRules, remote_name: &str) -> SqlResult<Vec<String>> {
    let here = rules::describe(&names(&theirs.described))?;
    let mut found = compare(&here, &theirs.described, remote_name);
    let setting = guc::conflict_resolution().as_str();
    if theirs.setting != setting {
        found.push(format!(
            "ha.conflict_resolution is {setting} here and {} on {remote_name}",
            theirs.setting
        ));
    }
    Ok(found)
}

/// Compares the rules of the tables that both nodes have.
fn compare(here: &[RuleSummary], there: &[RuleSummary], remote_name: &str) -> Vec<String> {
    let shown = |rules: &str| {
        if rules.is_empty() {
            "none".to_owned()
        } else {
            rules.to_owned()
        }
    };
    let mut found = Vec::new();
    for ours in here {
        let Some(theirs) = there
            .iter()
            .find(|theirs| theirs.schema == ours.schema && theirs.name == ours.name)
        else {
            continue;
        };
        let table = pgrx::spi::quote_qualified_identifier(&ours.schema, &ours.name);
        for (what, ours, theirs) in [
            ("merge rules", &ours.columns, &theirs.columns),
            ("resolvers", &ours.resolvers, &theirs.resolvers),
        ] {
            if ours != theirs {
                found.push(format!(
                    "{what} of table {table}: {} here, {} on {remote_name}",
                    shown(ours),
                    shown(theirs)
                ));
            }
        }
    }
    found
}

/// Warns if the provider's rules differ. `ha.sub_create` continues regardless.
pub(crate) fn warn_of_differences(theirs: &RemoteRules, remote_name: &str) -> SqlResult<()> {
    let found = differences(theirs, remote_name)?;
    if !found.is_empty() {
        report!(
            ERRCODE_WARNING,
            "this node and {remote_name} resolve conflicts differently and will diverge"
        )
        .detail(format!("{}.", found.join("; ")))
        .hint(SAME_RULES_HINT)
        .warn();
    }
    Ok(())
}

const SAME_RULES_HINT: &str = "Set the same rules on all nodes with ha.column_set_merge(), ha.table_set_conflict() and \
 ha.conflict_resolution. In schema mode automatic, one call of either function reaches all groups.";

/// The `ha.doctor` check that a peer has the same rules.
pub(crate) fn check_against(peer: &mut Peer, remote_name: &str, name: String) -> Check {
    const WANTED: &str = "the same rules on both nodes";
    match fetch(peer).and_then(|theirs| differences(&theirs, remote_name)) {
        Err(report) => Check::failed(name, WANTED, &report),
        Ok(found) if found.is_empty() => Check::new(name, true, "the same", WANTED, ""),
        Ok(found) => Check::new(name, false, found.join("; "), WANTED, SAME_RULES_HINT),
    }
}

/// The `ha.doctor` check that every table with merge rules has a working trigger.
pub(crate) fn check_triggers() -> SqlResult<Check> {
    let without = rules::without_trigger()?;
    Ok(Check::new(
        "merge columns: triggers",
        without.is_empty(),
        match without.as_slice() {
            [] => "all present".to_owned(),
            tables => format!("missing, disabled or outdated: {}", tables.join(", ")),
        },
        format!("trigger \"{}\" on each table with merge columns", rules::TRIGGER),
        "Without the trigger, other nodes cannot merge this node's changes. Enable it with ALTER TABLE ... \
         ENABLE TRIGGER, or re-create it by setting the rule again with ha.column_set_merge().",
    ))
}
