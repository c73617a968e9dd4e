//! The auditor: the part of the primary's backup worker that compares the records with each repository in turn. It needs
//! no place in the queue, since it only reads.

use std::collections::BTreeMap;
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
    repo: u32,
    /// A backup that is filed later may not be in the survey.
    records: Vec<Record>,
    started: Instant,
    /// The group's document has changed since it began.
    is_outdated: bool,
}

#[derive(Default)]
pub(super) struct Auditor {
    running: Option<Running>,
    /// When the last survey of each repository ended, and how long it took.
    last: BTreeMap<u32, (Instant, Duration)>,
}

impl Auditor {
    /// Ends a running survey. The next step begins it again.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    /// Makes each repository due at once. A running survey ends first.
    pub(super) fn repeat(&mut self) {
        self.last.clear();
        if let Some(running) = &mut self.running {
            running.is_outdated = true;
        }
    }

    /// `archived` gives the number of the first segment that is not archived in a repository.
    pub(super) fn step(
        &mut self,
        config: &Config,
        registry: &Registry,
        archived: impl Fn(u32) -> Option<u64>,
    ) -> SqlResult<()> {
        self.running.take_if(|running| {
            running.repository != config.repository || !config.repos.contains(&running.repo)
        });
        let Some(running) = &mut self.running else {
            let due = config.repos.iter().filter(|repo| self.is_due(registry, **repo));
            return match due.min_by_key(|repo| self.last.get(*repo)).copied() {
                Some(repo) => self.start(config, registry, repo, archived(repo)),
                None => Ok(()),
            };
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
        let (records, repo) = (std::mem::take(&mut running.records), running.repo);
        if !running.is_outdated {
            self.last
                .insert(repo, (Instant::now(), running.started.elapsed()));
        }
        self.cancel();
        file(config, registry, repo, &records, survey)
    }

    fn is_due(&self, registry: &Registry, repo: u32) -> bool {
        self.last.get(&repo).is_none_or(|(ended, took)| {
            let pause = match registry.audit(repo).error {
                Some(_) => guc::backup_check_interval().min(RETRY_INTERVAL),
                None => guc::backup_check_interval().max((*took * PAUSE_FACTOR).min(TIMEOUT)),
            };
            ended.elapsed() >= pause
        })
    }

    fn start(
        &mut self,
        config: &Config,
        registry: &Registry,
        repo: u32,
        archived: Option<u64>,
    ) -> SqlResult<()> {
        let started = Instant::now();
        let run = bgworker::read(LocalNode::read)
            .and_then(|node| Run::start(&config.repository.only(repo), &node, Action::Survey { archived }));
        match run {
            Ok(run) => {
                self.running = Some(Running {
                    run,
                    repository: config.repository.clone(),
                    repo,
                    records: registry.records_in(repo),
                    started,
                    is_outdated: false,
                });
                Ok(())
            }
            Err(report) => {
                self.last.insert(repo, (started, Duration::ZERO));
                file(
                    config,
                    registry,
                    repo,
                    &registry.records_in(repo),
                    Err(report.message().to_owned()),
                )
            }
        }
    }
}

fn file(
    config: &Config,
    registry: &Registry,
    repo: u32,
    surveyed: &[Record],
    survey: Result<Survey, String>,
) -> SqlResult<()> {
    let earlier = registry.audit(repo);
    let audit = earlier.next(&config.repos, surveyed, survey, super::now());
    if audit == earlier {
        return Ok(());
    }
    registry::set_audit(repo, &audit)?;
    let finding = audit.finding(&registry.queue, &registry.records_in(repo));
    if let Some(finding) =
        finding.filter(|_| registry.finding(repo).is_none() || audit.found_at > earlier.found_at)
    {
        let place = config
            .distinguish(repo)
            .map(|name| format!(" in {name}"))
            .unwrap_or_default();
        let message = format!("backups{place} cannot be restored as recorded: {finding}");
        events::record(
            "backup_missing",
            Severity::Error,
            &message,
            json!({"backup_ids": audit.missing}),
        );
    }
    Ok(())
}
