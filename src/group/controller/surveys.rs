//! The way of the primary's [survey](crate::group::survey) to the other members.
//!
//! A member names the survey that it has in each request to the primary, and the response has a newer one. The lease is
//! renewed over the other connection, by the primary's own requests, which so stay small.

use std::sync::atomic::Ordering::Release as ReleaseOrder;
use std::time::{Duration, Instant};

use pg_ha_model::report::{Facts, Kind, Survey};
use pg_ha_model::{NodeId, Release};
use pg_ha_router_api::status::Monitor;
use serde::{Deserialize, Serialize};

use super::View;
use super::transport::packet::Packet;
use crate::group::survey;
use crate::pg::{self, random, server};
use crate::{guc, shmem};

/// Between two surveys, unless a session asks.
const INTERVAL: Duration = Duration::from_millis(500);
/// A survey that the primary has not confirmed for this long is unknown.
const LIFETIME: Duration = Duration::from_secs(10);
/// Between two runs of the doctor for other members' readers, and the same after a change.
const DOCTOR_INTERVAL: Duration = Duration::from_secs(30);
const DOCTOR_PAUSE: Duration = Duration::from_secs(3);

/// The survey's part of a control packet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SurveyMessage {
    /// In a request: the number of the sender's survey, and whether its page is being read.
    Has(u64, bool),
    /// In the response: that survey is current.
    Same,
    /// In the response: the current survey. It is text, so that a packet is accepted whatever a later release puts there.
    New(u64, String),
}

struct Numbered {
    survey: Survey,
    /// Random, so that no other primary, and no other run of this one, uses it.
    number: u64,
    primary: NodeId,
    /// When it was last taken or confirmed.
    at: Instant,
}

/// The survey that this member has taken or received, and the runs of the doctor that it has started for it.
#[derive(Default)]
pub(super) struct Surveys {
    last: Option<Numbered>,
    doctor_started_at: Option<Instant>,
    /// The members' states and the survey's own findings at that time.
    doctor_saw: Vec<String>,
}

fn is_previous(view: &View, node: NodeId) -> bool {
    let peer = view.peer_status.get(&node);
    peer.is_some_and(|peer| Release::of(&peer.member_status.extension_version) == Some(Release::PREVIOUS))
}

impl Surveys {
    /// The survey of this server, if it is the primary. A new one is taken if the last is older than `max_age`.
    fn own(&mut self, view: &View, max_age: Duration) -> Option<&Numbered> {
        let local = view.local.as_ref()?;
        let me = local.me.node;
        if local.state()?.primary() != Some(me) || server::in_recovery() {
            return None;
        }
        self.last.take_if(|last| last.primary != me);
        if self.last.as_ref().is_none_or(|last| last.at.elapsed() >= max_age) {
            let survey = survey::take(&local.group_name, &local.membership.node_name);
            let same = self.last.take().filter(|last| last.survey == survey);
            self.last = Some(Numbered {
                survey,
                number: same.map_or_else(|| random::number().max(1), |same| same.number),
                primary: me,
                at: Instant::now(),
            });
        }
        self.last.as_ref()
    }

    /// The message for a request to this member.
    pub(super) fn question(&self, view: &View, to: NodeId) -> Option<SurveyMessage> {
        let number = self.last.as_ref().map_or(0, |last| last.number);
        (view.state()?.primary() == Some(to))
            .then(|| SurveyMessage::Has(number, shmem::survey::has_readers()))
    }

    /// The message for the response to this request.
    pub(super) fn answer(&mut self, view: &View, request: &Packet) -> Option<SurveyMessage> {
        let Some(SurveyMessage::Has(number, has_readers)) = request.survey else {
            return None;
        };
        let own = self.own(view, INTERVAL)?;
        let answer = if own.number == number {
            SurveyMessage::Same
        } else {
            SurveyMessage::New(own.number, serde_json::to_string(&own.survey).ok()?)
        };
        if has_readers && guc::http_is_on() {
            self.keep_doctor_running();
        }
        Some(answer)
    }

    /// Takes the message of a response.
    pub(super) fn receive(&mut self, from: NodeId, response: &Packet) {
        match &response.survey {
            Some(SurveyMessage::Same) => {
                if let Some(last) = self.last.as_mut().filter(|last| last.primary == from) {
                    last.at = Instant::now();
                }
            }
            Some(SurveyMessage::New(number, text)) => {
                self.last = serde_json::from_str(text).ok().map(|survey| Numbered {
                    survey,
                    number: *number,
                    primary: from,
                    at: Instant::now(),
                });
            }
            Some(SurveyMessage::Has(..)) | None => {}
        }
    }

    /// A member of `Release::PREVIOUS` asks for nothing, and reads the worst findings from every packet.
    pub(super) fn add_for_previous_release(&mut self, view: &View, to: NodeId, packet: &mut Packet) {
        if is_previous(view, to)
            && let Some((own, concerns)) = self.own(view, INTERVAL).zip(packet.vitals.concerns.as_mut())
        {
            concerns.add_survey(&own.survey);
        }
    }

    /// Has the monitor run the doctor as often as it would for readers of this server's own page.
    fn keep_doctor_running(&mut self) {
        let (Some(area), Some(own)) = (shmem::area(), &self.last) else {
            return;
        };
        let waited = self.doctor_started_at.map_or(Duration::MAX, |at| at.elapsed());
        if waited < DOCTOR_PAUSE {
            return;
        }
        let states = area.group.read(|group| group.members.map(|member| member.state));
        let findings = own.survey.findings.iter().filter(|it| it.kind != Kind::Doctor);
        let seen: Vec<String> = (states.iter().map(|state| state.as_str().to_owned()))
            .chain(findings.map(|finding| finding.found.clone()))
            .chain(area.group.read(|group| group.paused).then(String::new))
            .collect();
        let is_outdated = shmem::survey::take_outdated_doctor() || seen != self.doctor_saw;
        let since_run = own.survey.doctor_ran_at.map(|at| pg::now().abs_diff(at));
        let is_old = since_run.is_none_or(|age| Duration::from_micros(age) >= DOCTOR_INTERVAL);
        if is_outdated || is_old && waited >= DOCTOR_INTERVAL {
            self.doctor_saw = seen;
            self.doctor_started_at = Some(Instant::now());
            area.router.wanted_reports[Monitor::Doctor as usize].store(true, ReleaseOrder);
            area.router.wake_agent();
        }
    }

    /// Adds the present primary's survey and its ages, if this member has it. `is_urgent`: a primary takes a new one.
    pub(super) fn add_to(&mut self, facts: &mut Facts, view: &View, is_urgent: bool) {
        self.own(view, if is_urgent { Duration::ZERO } else { INTERVAL });
        let Some((state, primary)) = view.state().and_then(|state| Some((state, state.primary()?))) else {
            return;
        };
        let peer = view.peer_status.get(&primary);
        if let Some(peer) = peer.filter(|peer| is_previous(view, primary) && peer.at.elapsed() < LIFETIME) {
            let name = state
                .members
                .get(&primary)
                .map_or("", |member| member.name.as_str());
            let concerns = peer.member_status.concerns.as_ref();
            facts.survey = concerns.map(|concerns| concerns.to_survey(&facts.group, name));
            facts.survey_age = peer.at.elapsed().as_secs_f64();
        } else if let Some(last) = &self.last
            && last.primary == primary
            && last.at.elapsed() < LIFETIME
        {
            let primarys_time = pg::now() + peer.and_then(|peer| peer.clock_ahead).unwrap_or(0);
            facts.survey = Some(last.survey.clone());
            facts.survey_age = last.at.elapsed().as_secs_f64();
            facts.doctor_age = (last.survey.doctor_ran_at).map(|at| (primarys_time - at).max(0) as f64 / 1e6);
        }
    }
}
