//! Replication sets.
#![allow(unsafe_code)]

use pgrx::pg_extern;
use pgrx::pg_sys::Oid;

use super::arguments::{names, nonempty, optional, required, text};
use crate::logical::catalog::repsets::Actions;
use crate::logical::catalog::strict_checks;
use crate::logical::ddl::{sets, transaction};
use crate::logical::repset::tables::{self, NewSetTable};
use crate::logical::repset::{self, sequences};
use crate::migration::scripts;
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text, TextArray};
use crate::pg::{search_path, server, utility};

#[pg_extern(sql = false)]
fn repset_create(
    set_name: Option<Name>,
    replicate_insert: Option<bool>,
    replicate_update: Option<bool>,
    replicate_delete: Option<bool>,
    replicate_truncate: Option<bool>,
) -> i32 {
    or_raise(repset::repset_create(
        &nonempty("set_name", set_name),
        Actions {
            insert: required("replicate_insert", replicate_insert),
            update: required("replicate_update", replicate_update),
            delete: required("replicate_delete", replicate_delete),
            truncate: required("replicate_truncate", replicate_truncate),
        },
    ))
}

#[pg_extern(sql = false)]
fn repset_alter(
    set_name: Option<Name>,
    replicate_insert: Option<bool>,
    replicate_update: Option<bool>,
    replicate_delete: Option<bool>,
    replicate_truncate: Option<bool>,
) -> i32 {
    or_raise(repset::repset_alter(
        &nonempty("set_name", set_name),
        [
            replicate_insert,
            replicate_update,
            replicate_delete,
            replicate_truncate,
        ],
    ))
}

#[pg_extern(sql = false)]
fn repset_drop(set_name: Option<Name>, if_exists: Option<bool>) -> bool {
    let name = nonempty("set_name", set_name);
    let if_exists = required("if_exists", if_exists);
    // A canceled join drops its sets whatever they hold.
    or_raise(strict_checks::require_eventual_set(
        &name,
        "drop a replication set of",
    ));
    or_raise(repset::repset_drop(&name, if_exists))
}

#[pg_extern(sql = false)]
fn repset_add_table(
    set_name: Option<Name>,
    relation: Option<Oid>,
    synchronize_data: Option<bool>,
    columns: Option<TextArray>,
    row_filter: Option<Text>,
    include_partitions: Option<bool>,
) -> bool {
    or_raise(tables::repset_add_table(NewSetTable {
        set_name: nonempty("set_name", set_name),
        relation: required("relation", relation),
        synchronize: required("synchronize_data", synchronize_data),
        include_partitions: required("include_partitions", include_partitions),
        columns: columns.map(|columns| names("columns", Some(columns))),
        row_filter: optional(row_filter),
    }))
}

table_function! {
    fn repset_add_tables(set_name: Option<Name>, pattern: Option<Text>) {
        let path = server::search_path();
        let outcomes = or_raise(search_path::with_fixed(|| {
            tables::repset_add_tables(&nonempty("set_name", set_name), &text("pattern", pattern), &path)
        }));
        for outcome in outcomes;
        yield {
            relation: Oid = outcome.relation,
            set_name: Option<Name> = outcome.set_name.map(Name),
            reason: Text = Text(outcome.reason),
        }
    }
}

#[pg_extern(sql = false)]
fn repset_add_all_tables(
    set_name: Option<Name>,
    schema_names: Option<TextArray>,
    synchronize_data: Option<bool>,
) -> bool {
    or_raise(tables::repset_add_all_tables(
        &nonempty("set_name", set_name),
        &names("schema_names", schema_names),
        required("synchronize_data", synchronize_data),
    ))
}

#[pg_extern(sql = false)]
fn repset_remove_table(set_name: Option<Name>, relation: Option<Oid>) -> bool {
    or_raise(tables::repset_remove_table(
        &nonempty("set_name", set_name),
        required("relation", relation),
    ))
}

#[pg_extern(sql = false)]
fn repset_add_seq(set_name: Option<Name>, relation: Option<Oid>, synchronize_data: Option<bool>) -> bool {
    or_raise(sequences::repset_add_seq(
        &nonempty("set_name", set_name),
        required("relation", relation),
        required("synchronize_data", synchronize_data),
    ))
}

#[pg_extern(sql = false)]
fn repset_remove_seq(set_name: Option<Name>, relation: Option<Oid>) -> bool {
    or_raise(sequences::repset_remove_seq(
        &nonempty("set_name", set_name),
        required("relation", relation),
    ))
}

#[pg_extern(sql = false)]
fn repset_check_table(set_id: Option<i32>, relation: Option<Oid>) {
    or_raise(tables::repset_check_table(required("set_id", set_id), relation))
}

#[pg_extern(sql = false)]
fn sync_seq(relation: Option<Oid>) -> bool {
    or_raise(sequences::sync_seq(required("relation", relation)))
}

#[pg_extern(sql = false)]
fn attaches_partition() -> bool {
    utility::attaches_partition() && !transaction::attaches_replicated_table()
}

#[pg_extern(sql = false)]
fn assign_keyless_tables() {
    or_raise(scripts::run_or_defer(sets::assign_keyless_tables))
}
