//! The auditor: the part of the primary's backup worker that compares the records with the repository. It needs no place
//! in the queue, since it only reads.

use std::time::{Duration, Instant};

use pg_ha_backup_policy::config::{Config, Repository};
use pg_ha_backup_policy::job::{Action, Message, Outcome, Survey};
use pg_ha_backup_policy::registry::Record;
use serde_json::json;

use super::program::{LocalNode, Run};
use super::registry::{self, Registry};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::pg::bgworker;
use crate::pg::error::SqlResult;

/// A repository that takes longer counts as unavailable. It is also the longest pause that a slow one causes.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The pause is at least this multiple of a survey's duration.
const PAUSE_FACTOR: u32 = 10;
/// The interval while the repository cannot be read, so that its return shows soon.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

struct Running {
    run: Run,
    repository: Repository,
    /// A backup that is filed later may not be in the survey.
    records: Vec<Record>,
    started: Instant,
}

#[derive(Default)]
pub(super) struct Auditor {
    running: Option<Running>,
    /// When the last survey ended, and how long it took.
    last: Option<(Instant, Duration)>,
}

impl Auditor {
    /// Ends a running survey. The next step begins it again.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    /// `archived` is the number of the first segment that is not archived.
    pub(super) fn step(
        &mut self,
        config: &Config,
        registry: &Registry,
        archived: Option<u64>,
    ) -> SqlResult<()> {
        self.running
            .take_if(|running| running.repository != config.repository);
        let Some(running) = &mut self.running else {
            return self.start_if_due(config, registry, archived);
        };
        let survey = match running.run.poll() {
            Some(Message::Done(Outcome::Surveyed(survey))) => Ok(survey),
            Some(Message::Done(Outcome::Failed { message, .. } | Outcome::Prevented(message))) => {
                Err(message)
            }
            _ if running.started.elapsed() < TIMEOUT => return Ok(()),
            _ => Err(format!(
                "the repository did not answer within {} s",
                TIMEOUT.as_secs()
            )),
        };
        // The signal that shuts this server down also ends the program. That says nothing about the repository.
        bgworker::handle_interrupts(0);
        let records = std::mem::take(&mut running.records);
        self.last = Some((Instant::now(), running.started.elapsed()));
        self.cancel();
        file(registry, &records, survey)
    }

    fn start_if_due(&mut self, config: &Config, registry: &Registry, archived: Option<u64>) -> SqlResult<()> {
        let interval = match registry.audit.error {
            Some(_) => guc::backup_check_interval().min(RETRY_INTERVAL),
            None => guc::backup_check_interval(),
        };
        let is_recent = |(ended, took): (Instant, Duration)| {
            ended.elapsed() < interval.max((took * PAUSE_FACTOR).min(TIMEOUT))
        };
        if self.last.is_some_and(is_recent) {
            return Ok(());
        }
        let started = Instant::now();
        let run = bgworker::read(LocalNode::read)
            .and_then(|node| Run::start(&config.repository, &node, Action::Survey { archived }));
        match run {
            Ok(run) => {
                self.running = Some(Running {
                    run,
                    repository: config.repository.clone(),
                    records: registry.records.clone(),
                    started,
                });
                Ok(())
            }
            Err(report) => {
                self.last = Some((started, Duration::ZERO));
                file(registry, &registry.records, Err(report.message().to_owned()))
            }
        }
    }
}

fn file(registry: &Registry, surveyed: &[Record], survey: Result<Survey, String>) -> SqlResult<()> {
    let audit = registry.audit.next(surveyed, survey, super::now());
    if audit == registry.audit {
        return Ok(());
    }
    registry::set_audit(&audit)?;
    let [before, after] =
        [&registry.audit, &audit].map(|audit| audit.finding(&registry.queue, &registry.records));
    if let Some(finding) = after.filter(|_| before.is_none() || audit.found_at > registry.audit.found_at) {
        let message = format!("backups cannot be restored as recorded: {finding}");
        events::record(
            "backup_missing",
            Severity::Error,
            &message,
            json!({"backup_ids": audit.missing}),
        );
    }
    Ok(())
}
