//! The SQL scripts, embedded for `cargo pgrx install` and `cargo pgrx package`.
//!
//! These commands write the install script of the current version from what they find in the library, and copy only the
//! upgrade scripts from `sql/`. So the library lists the whole chain in order; `cargo xtask rules` checks the list.

pgrx::extension_sql_file!("../../sql/pg_ha--0.1.0.sql", name = "v0_1_0", bootstrap);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.1.0--0.2.0.sql",
    name = "v0_2_0",
    requires = ["v0_1_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.2.0--0.3.0.sql",
    name = "v0_3_0",
    requires = ["v0_2_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.3.0--0.4.0.sql",
    name = "v0_4_0",
    requires = ["v0_3_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.4.0--0.5.0.sql",
    name = "v0_5_0",
    requires = ["v0_4_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.5.0--0.6.0.sql",
    name = "v0_6_0",
    requires = ["v0_5_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.6.0--0.7.0.sql",
    name = "v0_7_0",
    requires = ["v0_6_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.7.0--0.8.0.sql",
    name = "v0_8_0",
    requires = ["v0_7_0"]
);
pgrx::extension_sql_file!(
    "../../sql/pg_ha--0.8.0--0.9.0.sql",
    name = "v0_9_0",
    requires = ["v0_8_0"]
);
