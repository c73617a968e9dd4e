//! One imported database on both servers, and the steps that bring its copy up to date.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::Conninfo;

use super::model::{Model, Restored};
use super::realign::Realignment;
use super::remainder::{self, Copier};
use super::schema::{self, Schema};
use super::staleness::{self, Snapshot, Staleness};
use super::{deferred, discard, keys, rehearsal, small_tables, stream};
use crate::cluster::connection::Connection;
use crate::host::programs::Programs;
use crate::import::group::{self, Group};
use crate::import::options::STAYS_OPEN;
use crate::import::record::{Choices, CopyState, History, LateStatement};
use crate::import::source::publication::Publication;
use crate::import::source::tables::{self, Kind, Relation};
use crate::import::source::{Source, lockout};
use crate::import::{jobs, sql};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::report::Report;

/// How often a realignment begins again, because the source has changed once more.
const REALIGNMENTS: usize = 5;

pub(crate) struct Database<'a> {
    pub(crate) name: String,
    pub(crate) here: Connection,
    pub(crate) publication: Publication,
    pub(crate) programs: &'a Programs,
    pub(crate) choices: Choices,
    /// The subscription's.
    login: Conninfo,
}

/// The source's database as it is now.
pub(crate) struct Observation {
    pub(crate) schema: Schema,
    pub(crate) relations: Vec<Relation>,
    pub(crate) staleness: Option<Staleness>,
    /// Of the published tables.
    signatures: BTreeMap<String, String>,
    /// The tables with which the subscription can never go on.
    stopped: Vec<String>,
}

impl<'a> Database<'a> {
    /// Also lets the source's writers back in, if an earlier cut-over could not. No decision may have been made.
    pub(crate) fn claim(
        group: &Group<'_>,
        source: &Source,
        name: &str,
        programs: &'a Programs,
        choices: &Choices,
    ) -> Result<Self> {
        let database = Database::open(group.claim_database(name)?, group, source, programs, choices)?;
        lockout::release(&database.publication)?;
        stream::set_login(&database.here, &database.login)?;
        Ok(database)
    }

    /// Changes nothing.
    pub(crate) fn open(
        here: Connection,
        group: &Group<'_>,
        source: &Source,
        programs: &'a Programs,
        choices: &Choices,
    ) -> Result<Self> {
        let name = here.database();
        Ok(Database {
            publication: Publication::new(source.connect(&name)?, &group.id)?,
            login: source.for_subscription(&name)?,
            name,
            here,
            programs,
            choices: choices.clone(),
        })
    }

    pub(crate) fn there(&self) -> &Connection {
        &self.publication.there
    }

    pub(crate) fn step(&self, what: &str) {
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
    pub(crate) fn observe(&self, copy: &CopyState, history: History) -> Result<Observation> {
        let (schema, relations) = (self.read_schema()?, self.relations()?);
        let is_subscribed = stream::exists(&self.here)?;
        let then = Snapshot {
            history: copy.history,
            entries: &copy.entries,
            tables: &copy.followed,
            has_slot: !self.choices.offline && (copy.is_subscribed || is_subscribed),
        };
        let signatures = self.publication.signatures(&relations)?;
        let now = Snapshot {
            history,
            entries: &schema.digests,
            tables: &signatures,
            has_slot: is_subscribed && self.publication.has_slot()?,
        };
        let stopped = self.stopped_tables(copy, &relations)?;
        let staleness = staleness::judge(&then, &now)
            .or(copy.is_changing.then_some(Staleness::ChangedSchema))
            .or_else(|| (!stopped.is_empty()).then(|| Staleness::StoppedTables(stopped.clone())));
        Ok(Observation {
            schema,
            relations,
            staleness,
            signatures,
            stopped,
        })
    }

    fn stopped_tables(&self, copy: &CopyState, relations: &[Relation]) -> Result<Vec<String>> {
        let mut stopped = stream::stranded_tables(&self.here, &self.publication)?;
        for table in relations
            .iter()
            .filter(|table| copy.followed.contains_key(&table.name))
        {
            if copy
                .files
                .get(&table.name)
                .is_some_and(|then| then.show_restart(&table.files))
            {
                stopped.push(table.name.clone());
            }
        }
        Ok(stopped)
    }

    /// Does what is left to do until the subscription has every table.
    pub(crate) fn advance(&self, group: &Group<'_>) -> Result<()> {
        let history = group.history()?;
        let mut copy = match CopyState::load(&self.here)? {
            Some(copy) => {
                // The subscription may be waiting for them. If the schemas differ, they come after the update.
                sql::failure(self.copy_extension_rows(group))?;
                self.update(copy, history)?
            }
            None => None,
        };
        if copy.is_none() {
            // A new copy takes over nothing of an earlier one.
            self.publication.remove()?;
            copy = Some(self.create(history)?);
        }
        self.copy_extension_rows(group)?;
        copy.filter(|copy| !copy.is_subscribed)
            .map_or(Ok(()), |copy| self.subscribe(group, copy))?;
        keys::start(&self.here)
    }

    /// Brings the rows of extensions up to date that the subscription's rows may depend on.
    pub(crate) fn copy_extension_rows(&self, group: &Group<'_>) -> Result<()> {
        let has_some = "SELECT FROM pg_extension WHERE extconfig IS NOT NULL AND extname <> 'pg_ha'";
        if self.choices.offline || !self.here.exists(has_some, &[])? {
            return Ok(());
        }
        let relations = self.relations()?;
        remainder::copy_tables(
            &mut self.copiers(group, 1)?,
            tables::needed_early(&relations, &self.here)?,
        )
    }

    fn copiers(&self, group: &Group<'_>, count: usize) -> Result<Vec<Copier>> {
        let login = group.new_login()?;
        let mut copiers = Vec::new();
        for _ in 0..count {
            copiers.push(Copier {
                reader: self.there().again_with(&[])?,
                writer: group.log_in_as_role(&self.name, &login)?,
            });
        }
        Ok(copiers)
    }

    /// A model with the source's schema. The model must outlive its database's connection.
    fn model(&self, schema: &Schema) -> Result<(Model<'a>, Restored)> {
        let mut model = Model::start(&self.here, self.programs, &self.choices)?;
        model.add_database(self.there())?;
        model.add_roles(&self.here, self.there())?;
        let restored = model.restore(schema, self.there(), true)?;
        if !self.choices.skip_failed {
            let mut report = self.report();
            rehearsal::report_failures(&restored.failures, &self.choices, &mut report);
            report.require_none("import", STAYS_OPEN)?;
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
        let relations = self.relations()?;
        let late_keys = keys::choose(&relations, &self.choices);
        sql::transaction(here, || {
            copy.late = self.relax(here)?;
            // A foreign key costs nothing now: it is not checked for the rows that arrive.
            let mut indexes = deferred::candidates(here, !self.choices.offline, &late_keys)?;
            indexes.retain(|candidate| candidate.root.is_some());
            deferred::keep_worthwhile(&mut indexes, &relations);
            deferred::defer(here, &dump, &indexes, copy)?;
            copy.save(here)
        })
    }

    /// Carries the source's changes over to a copy, or discards a copy that cannot become complete.
    fn update(&self, mut copy: CopyState, history: History) -> Result<Option<CopyState>> {
        // The run that has created the schema, or discarded it, was interrupted.
        if copy.differences.is_none() {
            return discard::run(&self.here).map(|()| None);
        }
        stream::empty_unsubscribed(&self.here)?;
        // Without its signature, a table counts as replaced.
        for table in std::mem::take(&mut copy.differing) {
            copy.followed.entry(table).and_modify(String::clear);
        }
        let mut now = self.observe(&copy, history)?;
        let mut attempts = 1;
        let reason = loop {
            let Some(staleness) = &now.staleness else {
                copy.history = history;
                return copy.save(&self.here).map(|()| Some(copy));
            };
            // Without a subscription there are no rows to keep.
            if staleness.has_lost_rows() || !stream::exists(&self.here)? {
                break staleness.to_string();
            }
            self.step(match staleness {
                Staleness::NewObjects => "add the source's new objects",
                Staleness::StoppedTables(_) => {
                    "copy the tables again that the subscription cannot go on with"
                }
                _ => "carry the source's changes over",
            });
            let Some(error) = sql::failure(self.realign(&now, &mut copy))? else {
                copy.history = history;
                return copy.save(&self.here).map(|()| Some(copy));
            };
            copy = CopyState::load(&self.here)?.unwrap_or_default();
            let before = std::mem::replace(&mut now, self.observe(&copy, history)?);
            let is_unchanged = now.schema.digests == before.schema.digests
                && now.stopped.iter().all(|table| before.stopped.contains(table));
            // A refusal of the command's, a lack of resources or a wait would not be cured by a new copy.
            let is_passing = error.sqlstate().is_empty()
                || ["40", "53", "55P03", "57", "58"]
                    .iter()
                    .any(|class| error.sqlstate().starts_with(class));
            if is_unchanged && !is_passing {
                break error.message;
            }
            if is_unchanged || attempts == REALIGNMENTS {
                return Err(error);
            }
            attempts += 1;
        };
        self.step(&format!("discard the copy, since {reason}"));
        discard::run(&self.here).map(|()| None)
    }

    /// Gives a copy the schema that the source has `now`. Nothing changes here until the model has accepted it.
    fn realign(&self, now: &Observation, copy: &mut CopyState) -> Result<()> {
        let (_model, restored) = self.model(&now.schema)?;
        let model = &restored.connection;
        let late = sql::transaction(model, || self.relax(model))?;
        let dump = schema::read_here(self.programs, model)?;
        let realignment = Realignment {
            here: &self.here,
            there: self.there(),
            publication: &self.publication,
            programs: self.programs,
            model,
            wanted: Schema {
                digests: dump.digests(),
                dump,
            },
        };
        copy.is_changing = true;
        copy.is_subscribed = false;
        copy.save(&self.here)?;
        let mut replaced = staleness::replaced_tables(&copy.followed, &now.signatures);
        replaced.extend_from_slice(&now.stopped);
        realignment.clear(&replaced)?;
        // A new constraint holds only for the rows that the source has now.
        self.await_rows()?;
        realignment.complete(copy)?;
        copy.entries = now.schema.digests.clone();
        copy.late = late;
        copy.is_changing = false;
        copy.is_analyzed = false;
        if copy.differences.replace(restored.differences) != copy.differences {
            self.report_differences(copy);
        }
        Ok(())
    }

    /// Makes the schema of the copy or of a model ready for the rows, unless an owner's code would gain by that. In a
    /// transaction.
    fn relax(&self, connection: &Connection) -> Result<Vec<LateStatement>> {
        let late = schema::relax(connection)?;
        let mut report = self.report();
        schema::check_reach(self.there(), connection, &self.choices, &mut report)?;
        report.require_none("import", STAYS_OPEN).map(|()| late)
    }

    fn report(&self) -> Report {
        Report::about(self.name.clone())
    }

    fn subscribe(&self, group: &Group<'_>, mut copy: CopyState) -> Result<()> {
        let here = &self.here;
        self.step(if self.choices.offline {
            "prepare the source for the cut-over"
        } else {
            "publish the tables"
        });
        let is_in_use = stream::exists(here)?;
        let relations = self.relations()?;
        let small = small_tables::choose(&relations, &self.choices);
        let mut is_subscribed = false;
        if !is_in_use && !small.is_empty() {
            let outcome = self.subscribe_with(group, &small, &relations, &mut copy);
            // The subscription's own copy keeps trying, and a later run deals with what has changed on the source.
            if let Some(error) = sql::failure(outcome)? {
                self.step(&format!(
                    "leave the small tables to the subscription: {}",
                    error.message
                ));
                stream::empty_unsubscribed(here)?;
            } else {
                is_subscribed = true;
            }
        }
        if !is_subscribed {
            self.publish(&relations, &mut copy, is_in_use)?;
            if !self.choices.offline {
                self.step("subscribe");
                stream::subscribe(here, &self.publication, &self.login)?;
            }
        } else if !stream::tables(here)?.iter().eq(copy.followed.keys()) {
            stream::refresh(here)?;
        }
        copy.is_subscribed = true;
        copy.save(here)
    }

    /// Publishes all tables, and subscribes to the `small` ones with their rows. The subscription commits after the rows, so
    /// without it the next run removes them.
    fn subscribe_with(
        &self,
        group: &Group<'_>,
        small: &[&Relation],
        relations: &[Relation],
        copy: &mut CopyState,
    ) -> Result<()> {
        let (here, publication) = (&self.here, &self.publication);
        let mut copiers = self.copiers(group, jobs::workers(small.len()))?;
        // An interrupted run has published the others too.
        copy.followed.clear();
        copy.save(here)?;
        publication.retain(&small.iter().map(|table| table.name.clone()).collect())?;
        publication.publish(small, &self.choices, false)?;
        sql::transaction(here, || {
            stream::create(here, publication, &self.login, false)?;
            let subscribed = stream::tables(here)?;
            if subscribed != small.iter().map(|table| table.name.clone()).collect() {
                return Err(Error::new("the source's tables have changed"));
            }
            self.publish(relations, copy, false)?;
            self.step(&format!("subscribe, and copy {} small tables", small.len()));
            let snapshot = publication.create_slot_with_snapshot()?;
            small_tables::copy(&mut copiers, &snapshot.name, small)?;
            publication.keep_slot(snapshot)?;
            stream::hand_over(here)
        })
    }

    fn publish(&self, relations: &[Relation], copy: &mut CopyState, is_in_use: bool) -> Result<()> {
        let all: Vec<&Relation> = tables::of_kind(relations, Kind::Table).collect();
        self.publication.publish(&all, &self.choices, is_in_use)?;
        // The signatures are taken before the first row is read.
        let relations = self.relations()?;
        let mut signatures = self.publication.signatures(&relations)?;
        signatures.retain(|table, _| !copy.followed.contains_key(table));
        for table in relations
            .iter()
            .filter(|table| signatures.contains_key(&table.name))
        {
            if is_in_use {
                output::step(&output::printable(&format!("  {} is to be copied", table.name)));
            }
            copy.files.insert(table.name.clone(), table.files.clone());
        }
        copy.followed.extend(signatures);
        copy.save(&self.here)
    }

    pub(crate) fn report_differences(&self, copy: &CopyState) {
        self.report().note(
            rehearsal::SCHEMA_DIFFERENCES,
            copy.differences.as_deref().unwrap_or_default(),
            "",
        );
    }

    /// Waits for the rows that the source has now, and builds their indexes.
    pub(crate) fn catch_up(&self) -> Result<()> {
        if self.choices.offline {
            return Ok(());
        }
        self.await_rows()?;
        self.complete_tables(false)
    }

    /// Waits until the subscription has all that the source has now, and each table its key.
    fn await_rows(&self) -> Result<()> {
        keys::start(&self.here)?;
        self.await_stream()?;
        keys::await_builders(&self.here)
    }

    /// A TRUNCATE cannot be applied while a table that it does not include has a foreign key to it, so after a failure such
    /// keys are deferred.
    fn await_stream(&self) -> Result<()> {
        let here = &self.here;
        let mark = stream::mark(&self.publication)?;
        let error = match stream::await_mark(here, &self.publication, mark, None) {
            Err(error) if error.sqlstate() == sql::APPLY_FAILS => error,
            outcome => return outcome,
        };
        let mut keys = deferred::candidates(here, true, &[])?;
        keys.retain(|candidate| candidate.blocks_truncate);
        if keys.is_empty() {
            return Err(error);
        }
        self.step("set the foreign keys aside that could stop a TRUNCATE");
        group::with_copy_lock(here, || {
            let dump = schema::read_here(self.programs, here)?;
            let mut copy = CopyState::load(here)?.ok_or(error)?;
            sql::transaction(here, || {
                deferred::defer(here, &dump, &keys, &mut copy).and_then(|()| copy.save(here))
            })
        })?;
        stream::await_mark(here, &self.publication, mark, None)
    }

    /// Whether the copy is no longer of the source as it is.
    pub(crate) fn is_stale(&self, history: History) -> Result<bool> {
        match CopyState::load(&self.here)? {
            Some(copy) => Ok(self.observe(&copy, history)?.staleness.is_some()),
            None => Ok(false),
        }
    }

    /// Builds the deferred indexes, and computes the statistics. `has_all_rows` holds in the pause.
    pub(crate) fn complete_tables(&self, has_all_rows: bool) -> Result<()> {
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
    pub(crate) fn changed_objects(&self, known: &BTreeSet<u64>) -> Vec<String> {
        self.schema
            .dump
            .beyond(known)
            .map(|entry| output::printable(&entry.label()))
            .collect()
    }
}
