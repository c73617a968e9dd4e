//! The backup configuration, queue, records and audit, as they are stored in the group's entries.

use pg_ha_backup_policy::config::{self, Config};
use pg_ha_backup_policy::registry::audit::{self, Audit};
use pg_ha_backup_policy::registry::{self, MAX_RECORD_BYTES, QUEUE_ENTRY, Queue, RECORD_PREFIX, Record};
use serde::Serialize;

use crate::group::entries;
use crate::pg::error::SqlResult;

/// The entries at one moment.
pub(crate) struct Registry {
    pub(crate) config: Option<Config>,
    pub(crate) queue: Queue,
    /// In the order of their ids.
    pub(crate) records: Vec<Record>,
    pub(crate) audit: Audit,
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
        let audit = all
            .get(audit::ENTRY)
            .and_then(|text| serde_json::from_str(text).ok());
        Registry {
            audit: audit.unwrap_or_default(),
            config: all
                .get(config::ENTRY)
                .and_then(|text| serde_json::from_str(text).ok()),
            queue: queue.unwrap_or_default(),
            records,
            stored_queue,
        }
    }

    pub(crate) fn record(&self, id: i64) -> Option<&Record> {
        self.records.iter().find(|record| record.id == id)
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

pub(crate) fn set_config(config: Option<&Config>) -> SqlResult<()> {
    entries::set(config::ENTRY, config.map(encode).as_deref())
}

pub(super) fn set_audit(audit: &Audit) -> SqlResult<()> {
    let text = (*audit != Audit::default()).then(|| encode(audit));
    entries::set(audit::ENTRY, text.as_deref())
}

/// Forgets the configuration, the jobs and the records. Ids are not used again.
pub(crate) fn clear() -> SqlResult<()> {
    set_config(None)?;
    set_audit(&Audit::default())?;
    update_queue(|_, queue| {
        *queue = Queue {
            last_id: queue.last_id,
            ..Queue::default()
        };
        Ok(())
    })?;
    let records = Registry::load().records;
    records
        .iter()
        .try_for_each(|record| entries::set(&record_key(record.id), None))
}
