//! The checks of a database that the group has before the import.

use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::host::programs::Programs;
use crate::import::copy::schema;
use crate::import::group::Group;
use crate::terminal::error::Result;
use crate::terminal::report::Report;

/// The properties of a database that cannot be changed. Spellings of one locale, such as `utf8` and `UTF-8`, are equal.
const PROPERTIES: &str = "SELECT lower(replace(concat_ws(' ', pg_encoding_to_char(encoding), datcollate, datctype, \
                                                         j ->> 'datlocale', j ->> 'daticulocale'), '-', '')) \
                            FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()";

/// The command that creates a server whose databases are like this one.
const INITDB: &str = "SELECT format('initdb --data-checksums --auth-local=peer --auth-host=scram-sha-256 --encoding=%s --lc-collate=%s --lc-ctype=%s%s', \
                                    pg_encoding_to_char(encoding), datcollate, datctype, \
                                    CASE j ->> 'datlocprovider' WHEN 'i' THEN ' --locale-provider=icu --icu-locale=' \
                                                                WHEN 'b' THEN ' --locale-provider=builtin --builtin-locale=' END \
                                    || regexp_replace(coalesce(j ->> 'datlocale', j ->> 'daticulocale'), '[^\\w@=.,-]', '?', 'g')) \
                        FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()";

/// A database that the group has already must be like a new one.
pub(crate) fn check(
    group: &Group<'_>,
    programs: &Programs,
    there: &Connection,
    report: &mut Report,
) -> Result<()> {
    let here = &group.connect(&there.database())?;
    let mut objects = schema::read_here(programs, here)?.objects();
    objects.truncate(10);
    objects.extend(here.value("SELECT 'large objects' FROM pg_largeobject_metadata LIMIT 1", &[])?);
    report.obstacle(
        "The database is not empty here",
        &objects,
        "Import other databases with --database, or drop these objects if nothing needs them. If an earlier import has \
         brought them, they may have writes that the source lacks.",
    );
    let [wanted, present] = there
        .value_beside(here, PROPERTIES)?
        .map(Option::unwrap_or_default);
    let differing = (wanted != present).then(|| format!("{present} instead of {wanted}"));
    let name = there.database();
    let advice = if name == "postgres" || name == group.first.database() {
        let initdb = there.value(INITDB, &[])?.unwrap_or_default();
        format!(
            "The group needs this database, so create the group again. On its first member, run \"{initdb} -D DIR\" before \"pg_ha init\"."
        )
    } else {
        "Drop the database here, after \"pg_ha database remove\" if it is replicated.".to_owned()
    };
    report.obstacle(
        "The database has another encoding or locale here",
        differing.as_slice(),
        &advice,
    );
    if roles::is_node(here)? {
        let state = here.column(
            "SELECT state FROM ha.cluster_state() state WHERE state <> 'dormant'",
            &[],
        )?;
        report.obstacle(
            "Multi-master is not dormant in the database here",
            &state,
            "Run SELECT ha.cluster_dissolve(); in it.",
        );
    }
    Ok(())
}
