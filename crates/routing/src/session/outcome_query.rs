//! The query with which a router asks a primary for a request's outcome.

use pg_ha_router_api::directive::Directive;
use pg_ha_router_api::outcome::{ANSWER, Answer, Question};

use super::link::Link;
use super::message::text_of;
use super::queue::put_between;
use crate::wire::{self, HEADER, SqlError};

/// The longest message that a backend sends with an [`Answer`].
const MAX_MESSAGE: usize = 256 << 10;

/// A question to a backend that has no client's session.
#[derive(Default)]
pub struct OutcomeQuery {
    answer: Option<Answer>,
}

impl OutcomeQuery {
    /// Writes the question.
    pub fn begin(link: &mut Link, question: Question, to_server: &mut Vec<u8>) -> OutcomeQuery {
        // Its last client does not hear what it reports meanwhile.
        link.last_client = 0;
        put_between(&Directive::Outcome(question), to_server);
        OutcomeQuery::default()
    }

    /// Takes bytes from the backend. Returns how many it has consumed, and the answer once the backend is free again.
    pub fn replies(&mut self, link: &mut Link, input: &[u8]) -> Result<(usize, Option<Answer>), SqlError> {
        let mut used = 0;
        while let Some((tag, body)) = wire::message(&input[used..], MAX_MESSAGE)? {
            used += HEADER + body.len();
            match (tag, wire::string(body)) {
                (b'S', Some((name, value))) if name == ANSWER.as_bytes() => {
                    self.answer = Answer::decode(text_of(value))
                }
                (b'S', _) => _ = link.note_parameter(body)?,
                (b'N', _) => _ = link.note_notice(body),
                (b'E', _) => return Err(SqlError::parse(body)),
                (b'Z', _) => {
                    link.tags.note_ready();
                    let answer = self.answer.take();
                    let answer =
                        answer.ok_or_else(|| SqlError::protocol("invalid answer from the server"))?;
                    return Ok((used, Some(answer)));
                }
                _ => {}
            }
        }
        Ok((used, None))
    }
}
