//! One imported database on both servers, and the steps that bring its copy up to date.

use std::collections::BTreeSet;

use pg_ha_model::Conninfo;

use super::group::{self, Group};
use super::model::{Model, Restored};
use super::publication::Publication;
use super::record::{Choices, CopyState};
use super::report::Report;
use super::schema::{self, Schema};
use super::source::Source;
use super::staleness::{self, History, Snapshot, Staleness};
use super::tables::{self, Relation};
use super::{deferred, lockout, rehearsal, sql, stream};
use crate::cluster::connection::Connection;
use crate::host::programs::Programs;
use crate::terminal::error::Result;
use crate::terminal::output;

pub(super) struct Database<'a> {
    pub(super) name: String,
    pub(super) here: Connection,
    pub(super) publication: Publication,
    programs: &'a Programs,
    pub(super) choices: Choices,
    /// The subscription's.
    login: Conninfo,
}

/// The source's database as it is now.
pub(super) struct Observation {
    pub(super) schema: Schema,
    pub(super) relations: Vec<Relation>,
    pub(super) staleness: Option<Staleness>,
}

impl<'a> Database<'a> {
    /// Also lets the source's writers back in, if an earlier cut-over could not. No decision may have been made.
    pub(super) fn claim(
        group: &Group<'_>,
        source: &Source,
        name: &str,
        programs: &'a Programs,
        choices: &Choices,
    ) -> Result<Self> {
        let database = Database {
            name: name.to_owned(),
            here: group.claim_database(name)?,
            publication: Publication::new(source.connect(name)?, &group.id)?,
            programs,
            choices: choices.clone(),
            login: source.parameters(name)?,
        };
        lockout::release(&database.publication)?;
        stream::set_login(&database.here, &database.login)?;
        Ok(database)
    }

    pub(super) fn there(&self) -> &Connection {
        &self.publication.there
    }

    pub(super) fn step(&self, what: &str) {
        output::step(&output::printable(&format!("- {}: {what}", self.name)));
    }

    fn read_schema(&self) -> Result<Schema> {
        Schema::read(
            self.programs,
            self.there(),
            &self.choices,
            &self.publication.traces()?,
        )
    }

    fn relations(&self) -> Result<Vec<Relation>> {
        tables::read_common(self.there(), &self.here, &self.choices)
    }

    /// Compares the source with what it was when the copy was made.
    pub(super) fn observe(&self, copy: &CopyState, history: History) -> Result<Observation> {
        let (schema, relations) = (self.read_schema()?, self.relations()?);
        let is_subscribed = stream::exists(&self.here)?;
        let then = Snapshot {
            history: copy.history,
            entries: &copy.entries,
            tables: &copy.followed,
            has_slot: !self.choices.offline && (copy.is_subscribed || is_subscribed),
        };
        let now = Snapshot {
            history,
            entries: &schema.digests,
            tables: &self.publication.signatures(&relations)?,
            has_slot: is_subscribed && self.publication.has_slot()?,
        };
        let staleness = staleness::judge(&then, &now);
        Ok(Observation {
            schema,
            relations,
            staleness,
        })
    }

    /// Does what is left to do until the subscription has every table.
    pub(super) fn advance(&self, history: History) -> Result<()> {
        let mut copy = match CopyState::load(&self.here)? {
            Some(copy) => self.update(copy, history)?,
            None => None,
        };
        if copy.is_none() {
            // A new copy takes over nothing of an earlier one.
            self.publication.remove()?;
            copy = Some(self.create(history)?);
        }
        copy.filter(|copy| !copy.is_subscribed)
            .map_or(Ok(()), |copy| self.subscribe(copy))
    }

    /// A model with the source's schema. The model must outlive its database's connection.
    fn model(&self, schema: &Schema) -> Result<(Model<'a>, Restored)> {
        let mut model = Model::start(&self.here, self.programs, &self.choices)?;
        model.add_database(self.there())?;
        model.add_roles(&self.here, self.there())?;
        let restored = model.restore(schema, self.there())?;
        if !self.choices.skip_failed {
            let mut report = self.report();
            rehearsal::report_failures(&restored.failures, &self.choices, &mut report);
            report.require_none("import")?;
        }
        Ok((model, restored))
    }

    /// Gives an empty database the source's schema.
    fn create(&self, history: History) -> Result<CopyState> {
        self.step("copy the schema");
        let schema = self.read_schema()?;
        let mut copy = CopyState {
            history,
            entries: schema.digests.clone(),
            ..CopyState::default()
        };
        if self.choices.renames.is_empty() {
            self.restore_all(&schema, self.there(), Vec::new(), &mut copy)?;
        } else {
            let (_model, restored) = self.model(&schema)?;
            let renamed = Schema::read(self.programs, &restored.connection, &self.choices, &[])?;
            self.restore_all(&renamed, &restored.connection, restored.differences, &mut copy)?;
        }
        Ok(copy)
    }

    /// `origin` has the schema, with these differences from the source.
    fn restore_all(
        &self,
        schema: &Schema,
        origin: &Connection,
        mut differences: Vec<String>,
        copy: &mut CopyState,
    ) -> Result<()> {
        let here = &self.here;
        sql::transaction(here, || {
            schema.restore(origin, here, &BTreeSet::new(), self.choices.skip_failed)?;
            copy.save(here)
        })?;
        let dump = schema::read_here(self.programs, here)?;
        differences.extend(schema.differences(&dump, origin, here)?);
        copy.differences = Some(differences);
        self.report_differences(copy);
        sql::transaction(here, || {
            self.relax(copy)?;
            // A foreign key costs nothing now: it is not checked for the rows that arrive.
            let mut indexes = deferred::candidates(here, !self.choices.offline)?;
            indexes.retain(|candidate| candidate.root.is_some());
            deferred::defer(here, &dump, &indexes, copy)?;
            copy.save(here)
        })
    }

    /// Adds the source's new objects to a copy, or discards a copy that cannot become complete.
    fn update(&self, mut copy: CopyState, history: History) -> Result<Option<CopyState>> {
        // The run that has created the schema was interrupted.
        if copy.differences.is_none() {
            return group::discard_copy(&self.here).map(|()| None);
        }
        stream::empty_unsubscribed(&self.here)?;
        let now = self.observe(&copy, history)?;
        let Some(staleness) = now.staleness else {
            copy.history = history;
            return copy.save(&self.here).map(|()| Some(copy));
        };
        let mut reason = staleness.to_string();
        if staleness == Staleness::NewObjects
            && copy.is_subscribed
            && self.choices.renames.is_empty()
            && !self.choices.offline
            && copy.deferred.is_empty()
        {
            self.step("add the source's new objects");
            // A new constraint holds only for the rows that the source has now.
            stream::await_mark(
                &self.here,
                &self.publication,
                stream::mark(&self.publication)?,
                None,
            )?;
            match sql::failure(self.restore(&now.schema, &mut copy))? {
                None => return Ok(Some(copy)),
                // A refusal, or a deadlock with the subscription.
                Some(error) if matches!(error.sqlstate(), "" | "40P01") => return Err(error),
                Some(error) => reason = error.message,
            }
        }
        self.step(&format!("discard the copy, since {reason}"));
        group::discard_copy(&self.here).map(|()| None)
    }

    /// Creates the objects that the copy lacks.
    fn restore(&self, schema: &Schema, copy: &mut CopyState) -> Result<()> {
        let known = std::mem::replace(&mut copy.entries, schema.digests.clone());
        (copy.is_subscribed, copy.is_analyzed) = (false, false);
        sql::transaction(&self.here, || {
            let failures = schema.restore(self.there(), &self.here, &known, self.choices.skip_failed)?;
            if let Some(differences) = &mut copy.differences {
                differences.extend(failures);
                // The subscription may be running, and must never see the new objects as they are.
                self.relax(copy)?;
            }
            copy.save(&self.here)
        })
    }

    /// Makes the schema ready for the rows, unless an owner's code would gain by that. In a transaction.
    fn relax(&self, copy: &mut CopyState) -> Result<()> {
        copy.late.extend(schema::relax(&self.here)?);
        let mut report = self.report();
        schema::check_reach(self.there(), &self.here, &self.choices, &mut report)?;
        report.require_none("import")
    }

    fn report(&self) -> Report {
        Report {
            database: Some(self.name.clone()),
            ..Report::default()
        }
    }

    fn subscribe(&self, mut copy: CopyState) -> Result<()> {
        let here = &self.here;
        self.step("publish the tables");
        self.publication
            .publish(&self.relations()?, &self.choices, stream::exists(here)?)?;
        // The signatures are taken before the first row is read.
        for (table, signature) in self.publication.signatures(&self.relations()?)? {
            copy.followed.entry(table).or_insert(signature);
        }
        copy.save(here)?;
        if !self.choices.offline {
            self.step("subscribe");
            stream::subscribe(here, &self.publication, &self.login)?;
        }
        copy.is_subscribed = true;
        copy.save(here)
    }

    pub(super) fn report_differences(&self, copy: &CopyState) {
        self.report().note(
            rehearsal::SCHEMA_DIFFERENCES,
            copy.differences.as_deref().unwrap_or_default(),
            "",
        );
    }

    /// Waits for the rows that the source has now, and builds their indexes.
    pub(super) fn catch_up(&self) -> Result<()> {
        if self.choices.offline {
            return Ok(());
        }
        stream::await_mark(
            &self.here,
            &self.publication,
            stream::mark(&self.publication)?,
            None,
        )?;
        self.complete_tables(false)
    }

    /// Builds the deferred indexes, and computes the statistics. `has_all_rows` holds in the pause.
    pub(super) fn complete_tables(&self, has_all_rows: bool) -> Result<()> {
        let Some(copy) = CopyState::load(&self.here)? else {
            return Ok(());
        };
        if !copy.deferred.is_empty() {
            self.step("build the indexes");
            group::with_copy_lock(&self.here, || deferred::build(&self.here, has_all_rows))?;
        }
        if !copy.is_analyzed || self.choices.offline {
            self.step("compute the statistics");
            schema::analyze(&self.here)?;
            CopyState::set_analyzed(&self.here)?;
        }
        Ok(())
    }
}

impl Observation {
    /// The objects that are new or changed since the dump with these digests.
    pub(super) fn changed_objects(&self, known: &BTreeSet<u64>) -> Vec<String> {
        self.schema
            .dump
            .beyond(known)
            .map(|entry| output::printable(&entry.label()))
            .collect()
    }
}
