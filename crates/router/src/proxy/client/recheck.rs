//! A recheck: a connected client is ended if it could not log in again.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::{LoginVerdict, Method};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::{Client, End, eviction};
use crate::host::lock;
use crate::proxy::admission::Proof;
use crate::proxy::directory::Way;
use crate::proxy::event_loop::EventLoop;
use crate::proxy::shared::ClientEvent;

/// For how long the client's next transaction waits for the answer. The router's own server may be down.
const HOLD_FOR: Duration = Duration::from_secs(3);

pub(super) struct Recheck {
    /// When the hold ends, and after that when the question is asked again.
    due: u64,
    pub(super) holds_client: bool,
    /// The answer may be older than the latest reason to ask.
    must_repeat: bool,
}

impl Client {
    pub(super) fn begin_recheck(&mut self, context: &EventLoop) {
        match &mut self.recheck {
            Some(recheck) => recheck.must_repeat = true,
            None => {
                self.recheck = Some(Recheck {
                    due: context.now + micros(HOLD_FOR),
                    holds_client: true,
                    must_repeat: false,
                });
                self.ask_agent(context);
            }
        }
    }

    fn ask_agent(&self, context: &EventLoop) {
        if let Some((standalone, claim)) = context.shared.standalone.get().zip(self.admission.claim.as_ref())
        {
            return claim.recheck(standalone, self.peer.address, self.admission.role_id);
        }
        let (shared, address) = (Arc::clone(&context.shared), self.peer.address);
        let answer = move |verdict| shared.send(address, ClientEvent::Verdict(Box::new(verdict)));
        context
            .shared
            .host
            .ask(&self.admission.question, Box::new(answer));
    }

    pub(in crate::proxy) fn is_recheck_overdue(&self, now: u64) -> bool {
        self.recheck.as_ref().is_some_and(|recheck| now >= recheck.due)
    }

    /// Lets the client go on without the answer. The host drops a question after `authentication_timeout`.
    pub(super) fn prolong_recheck(&mut self, context: &EventLoop) {
        let Some(recheck) = self.recheck.as_mut().filter(|recheck| context.now >= recheck.due) else {
            return;
        };
        recheck.due = context.now + context.config.authentication_timeout_ms * 1000;
        if !std::mem::take(&mut recheck.holds_client) {
            self.ask_agent(context);
        }
    }

    pub(super) fn on_verdict(&mut self, verdict: &LoginVerdict, context: &EventLoop) -> Result<(), End> {
        // A late second answer to the login at a standalone router.
        if self.admission.claim.is_some() {
            return Ok(());
        }
        if self.admission.has_lapsed(verdict) {
            return Err(eviction::lapsed().into());
        }
        let (Proof::Directory(own), &Method::Directory { uses_tls }) =
            (&self.admission.proof, &verdict.method)
        else {
            return self.end_recheck(Ok(()), context);
        };
        // To try each older password could lock the account.
        let latest = lock(&self.pool.access).password.clone();
        if !latest.is_some_and(|latest| Arc::ptr_eq(&latest, own)) {
            return Err(eviction::lapsed().into());
        }
        let address = self.admission.question.own_address;
        own.recheck(
            &context.shared,
            Way { address, uses_tls },
            &self.pool.database,
            self.peer.address,
        );
        Ok(())
    }

    /// Takes the last answer. Only an error of class 28 is about the login.
    pub(super) fn end_recheck(
        &mut self,
        result: Result<(), SqlError>,
        context: &EventLoop,
    ) -> Result<(), End> {
        if result.is_err_and(|error| error.code.starts_with("28")) {
            return Err(eviction::lapsed().into());
        }
        if self.recheck.take().is_some_and(|recheck| recheck.must_repeat) {
            self.begin_recheck(context);
        }
        Ok(())
    }
}
