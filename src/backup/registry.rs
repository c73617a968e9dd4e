//! The backup configuration, queue, records and audit, as they are stored in the group's entries.

use std::collections::BTreeMap;

use pg_ha_backup_policy::config::{self, Config};
use pg_ha_backup_policy::registry::audit::{self, Audit};
use pg_ha_backup_policy::registry::{self, MAX_RECORD_BYTES, QUEUE_ENTRY, Queue, RECORD_PREFIX, Record};
use pg_ha_model::group::Restored;
use serde::Serialize;

use crate::node::entries;
use crate::pg::error::SqlResult;

/// The entries at one moment.
pub(crate) struct Registry {
    pub(crate) config: Option<Config>,
    pub(crate) queue: Queue,
    /// In the order of their ids.
    pub(crate) records: Vec<Record>,
    /// By repository.
    pub(crate) audits: BTreeMap<u32, Audit>,
    /// The timeline with which the last restore of the group has begun, or 0.
    pub(crate) restored: u32,
    /// The queue's entry as it was read.
    stored_queue: Option<String>,
}

/// Structures of numbers and texts always serialize.
fn encode(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

fn record_key(id: i64) -> String {
    format!("{RECORD_PREFIX}{id}")
}

impl Registry {
    pub(crate) fn load() -> Registry {
        let mut all = entries::all();
        let stored_queue = all.remove(QUEUE_ENTRY);
        let stored = all.iter().filter(|(key, _)| key.starts_with(RECORD_PREFIX));
        let mut records: Vec<Record> = stored
            .filter_map(|(_, text)| serde_json::from_str(text).ok())
            .collect();
        records.sort_by_key(|record| record.id);
        let queue = stored_queue
            .as_ref()
            .and_then(|text| serde_json::from_str(text).ok());
        let config: Option<Config> = all
            .get(config::ENTRY)
            .and_then(|text| serde_json::from_str(text).ok());
        let audit = |repo: &u32| Some((*repo, serde_json::from_str(all.get(&audit::entry(*repo))?).ok()?));
        Registry {
            audits: (config.iter().flat_map(|config| &config.repos))
                .filter_map(audit)
                .collect(),
            restored: (all.get(Restored::KEY).and_then(|text| Restored::parse(text)))
                .map_or(0, |restored| restored.timeline.0),
            config,
            queue: queue.unwrap_or_default(),
            records,
            stored_queue,
        }
    }

    pub(crate) fn record(&self, id: i64) -> Option<&Record> {
        self.records.iter().find(|record| record.id == id)
    }

    pub(crate) fn records_in(&self, repo: u32) -> Vec<Record> {
        registry::in_repo(&self.records, repo)
    }

    pub(crate) fn audit(&self, repo: u32) -> Audit {
        self.audits.get(&repo).cloned().unwrap_or_default()
    }

    /// What a repository has lost, or why it cannot be read.
    pub(crate) fn finding(&self, repo: u32) -> Option<String> {
        self.audit(repo).finding(&self.queue, &self.records_in(repo))
    }

    /// Replaces the queue. False: it has changed since it was read.
    pub(crate) fn replace_queue(&self, queue: &Queue) -> SqlResult<bool> {
        if *queue == self.queue {
            return Ok(true);
        }
        entries::compare_and_set(QUEUE_ENTRY, self.stored_queue.as_deref(), Some(&encode(queue)))
    }
}

/// Changes the queue. `change` is called again if another process has changed it meanwhile.
pub(crate) fn update_queue<T>(mut change: impl FnMut(&Registry, &mut Queue) -> SqlResult<T>) -> SqlResult<T> {
    loop {
        let registry = Registry::load();
        let mut queue = registry.queue.clone();
        let result = change(&registry, &mut queue)?;
        if registry.replace_queue(&queue)? {
            return Ok(result);
        }
        crate::pg::latch::wait(std::time::Duration::from_millis(20));
    }
}

/// Stores a record, and drops others if they take too much space.
pub(super) fn store(record: &Record) -> SqlResult<()> {
    entries::set(&record_key(record.id), Some(&encode(record)))?;
    let mut records = Registry::load().records;
    while encode(&records).len() > MAX_RECORD_BYTES
        && let Some(id) = registry::least_useful(&records)
    {
        entries::set(&record_key(id), None)?;
        records.retain(|record| record.id != id);
    }
    Ok(())
}

fn set_config(config: Option<&Config>) -> SqlResult<()> {
    entries::set(config::ENTRY, config.map(encode).as_deref())
}

pub(super) fn set_audit(repo: u32, audit: &Audit) -> SqlResult<()> {
    let text = (*audit != Audit::default()).then(|| encode(audit));
    entries::set(&audit::entry(repo), text.as_deref())
}

/// Forgets the audits and records of all repositories but these.
fn keep_only(registry: &Registry, repos: &[u32]) -> SqlResult<()> {
    let mut audited = registry.audits.keys().filter(|repo| !repos.contains(repo));
    audited.try_for_each(|repo| set_audit(*repo, &Audit::default()))?;
    let records = Registry::load().records;
    let mut others = records.iter().filter(|record| !repos.contains(&record.repo));
    others.try_for_each(|record| entries::set(&record_key(record.id), None))
}

/// Stores a configuration. If there is one, it has the same location, but perhaps other repositories.
pub(super) fn configure(config: &Config) -> SqlResult<()> {
    let before = Registry::load();
    set_config(Some(config))?;
    let old = before.config.as_ref().map_or(&config.repos, |old| &old.repos);
    update_queue(|_, queue| {
        queue.change_repos(old, &config.repos);
        Ok(())
    })?;
    keep_only(&before, &config.repos)
}

/// Forgets the configuration, the jobs and the records. Ids are not used again.
pub(crate) fn clear() -> SqlResult<()> {
    let before = Registry::load();
    set_config(None)?;
    update_queue(|_, queue| {
        *queue = queue.emptied();
        Ok(())
    })?;
    keep_only(&before, &[])
}
