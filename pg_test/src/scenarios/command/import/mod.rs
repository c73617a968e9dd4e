//! `pg_ha import`. Every scenario ends with the [oracle].

mod attempts;
mod closing;
mod early;
mod guide;
mod inputs;
mod interruptions;
mod logins;
mod migrations;
mod oracle;
mod owners;
mod real_schemas;
mod rehearsal;
mod results;
mod role_names;
mod servers;
mod services;
mod stops;

use testkit::account::POSTGRES;

use crate::runner::scenario::{Need, Scenario};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "import_early_comparison",
        "a row that differs passes the cut-over, or the pause compares the large tables although the application has run on",
        early::run,
    )
    .full_only(),
    Scenario::new(
        "import_killed",
        "an import that was killed at some step neither goes on nor cancels, or leaves the source closed",
        interruptions::killed,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "import_regression_database",
        "an object of PostgreSQL's regression suite arrives changed, and the command does not say so",
        |stage| real_schemas::regression(stage, false),
    )
    .needs(&[Need::Suites, Need::Compiler])
    .weight(2)
    .full_only(),
    Scenario::new(
        "import_regression_database_from_13",
        "an object of the regression suite arrives changed from PostgreSQL 13, and the command does not say so",
        |stage| real_schemas::regression(stage, true),
    )
    .needs(&[Need::Suites, Need::Compiler, Need::OldServer])
    .weight(2)
    .full_only(),
    Scenario::new(
        "import_applications",
        "the database of a real application arrives changed, or not at all",
        real_schemas::python_applications,
    )
    .needs(&[Need::Python, Need::OldServer])
    .weight(2)
    .full_only(),
    Scenario::new(
        "import_applications_web",
        "the same for Redmine, MediaWiki, Graphile Worker and pg-boss",
        real_schemas::other_applications,
    )
    .needs(&[Need::WebApplications, Need::NodeJs, Need::OldServer])
    .weight(2)
    .full_only(),
    Scenario::new(
        "import_failover",
        "a failover of the group loses imported rows, or leaves the application locked out",
        interruptions::failover,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "import_guide",
        "moving from a managed service by the guide loses rows or rights, or a database admits no remote client",
        guide::run,
    )
    .needs(&[Need::Hosts, Need::OldServer])
    .weight(2)
    .full_only(),
    Scenario::new("import_many_tables", "an import of 2,000 tables fails half-way", rehearsal::many_tables).weight(2).full_only(),
    Scenario::new("import_small_tables", "small tables take a slot each, or lose or double a change at their snapshot", rehearsal::small_tables).full_only(),
    Scenario::new("import_migrations", "a migration stops an import unnoticed, or makes it copy the whole database again", migrations::run)
    .full_only(),
    Scenario::new("import_service_rds", "the application loses the rights that it has as a member of postgres", |stage| services::run(stage, &services::RDS)).run_by(POSTGRES).full_only(),
    Scenario::new("import_service_cloud_sql", "an administrator called postgres, which owns nothing, cannot cut over", |stage| services::run(stage, &services::CLOUD_SQL)).run_by(POSTGRES).full_only(),
    Scenario::new("import_service_azure", "the application loses what default privileges have granted", |stage| services::run(stage, &services::AZURE)).run_by(POSTGRES).full_only(),
    Scenario::new("import_service_supabase", "data in database postgres, beside a platform's schemas, do not arrive", |stage| services::run(stage, &services::SUPABASE)).run_by(POSTGRES).full_only(),
    Scenario::new("import_service_heroku", "a source without logical replication cannot be imported", |stage| services::run(stage, &services::HEROKU)).run_by(POSTGRES).full_only(),
    Scenario::new("import_late_keys", "a large table never gets its key after the command has ended, and stops the subscription", interruptions::late_keys).full_only(),
    Scenario::new("import_stops", "a table that has lost its slot, or a change that cannot be applied, stops an import for good", stops::run).full_only(),
    Scenario::new("import_rehearsal", "a superuser's view or an event trigger fails the cut-over after the dry run has passed", rehearsal::run).full_only(),
    Scenario::new("import_rehearsal_locales", "a member lacks a locale, or the cure for another locale does not work", rehearsal::locales).full_only(),
    Scenario::new("import_rights", "a role loses a column, a policy or its database unnamed, or --finish ignores --trust-role", rehearsal::rights).full_only(),
    Scenario::new("import_rotation", "a rotated password arrives with its old value, or a dropped role arrives", rehearsal::rotation).full_only(),
    Scenario::new(
        "import_changes",
        "an import loses hidden rows, a new partition, a replaced table, privileges or a late writer's rows",
        |stage| inputs::changes(stage, false),
    )
    .full_only(),
    Scenario::new(
        "import_changes_from_13",
        "an import from PostgreSQL 13 loses hidden rows, a new partition, privileges or a late writer's rows",
        |stage| inputs::changes(stage, true),
    )
    .needs(&[Need::OldServer])
    .full_only(),
    Scenario::new(
        "import_attempts",
        "a second import says that it is finished, keeps a failed cut-over's rows, or runs an owner's stored statement",
        attempts::run,
    )
    .full_only(),
    Scenario::new(
        "import_left_behind",
        "pg_cron's jobs, or other things that no dump has, stay on the source without a word",
        inputs::left_behind,
    )
    .needs(&[Need::Extensions])
    .full_only(),
    Scenario::new(
        "import_role_names",
        "a job, a function or a row keeps the name postgres, which is the superuser's here",
        role_names::run,
    )
    .needs(&[Need::Extensions])
    .run_by(POSTGRES)
    .full_only(),
    Scenario::new(
        "import_pasted_login",
        "a pasted URL counts as a host name, or an error shows its password",
        logins::pasted,
    )
    .full_only(),
    Scenario::new(
        "import_stored_login",
        "the source's password outlasts the import, or one that 0.7.0 has begun cannot end",
        logins::stored,
    )
    .full_only(),
    Scenario::new(
        "import_owners",
        "an owner's function reaches another owner's table, or another database, during an import",
        owners::run,
    )
    .full_only(),
    Scenario::new(
        "import_settings",
        "the source's time zone, or another setting of its server, stays behind and changes results",
        results::settings,
    )
    .full_only(),
    Scenario::new(
        "import_passwords",
        "a hash in the file of passwords becomes the password, or a byte order mark spoils a name",
        logins::passwords,
    )
    .full_only(),
    Scenario::new(
        "import_closed_source",
        "a superuser, or a client with the import's role, commits on the source after the cut-over",
        closing::run,
    )
    .full_only(),
    Scenario::new(
        "import_extension_rows",
        "an index or a check needs a projection of the user's, which only the cut-over would copy",
        results::extension_rows,
    )
    .needs(&[Need::Extensions])
    .full_only(),
    Scenario::new(
        "import_obstacles",
        "an import begins or cuts over in spite of an obstacle, or its refusal changes something",
        inputs::obstacles,
    )
    .full_only(),
    Scenario::new(
        "import_plain",
        "an import of one database loses a row that its application writes meanwhile, or its login",
        inputs::plain,
    ),
];
