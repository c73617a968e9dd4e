//! The container image, and what runs it. These scenarios have a tier of their own.

mod compose;
mod kubernetes;

use crate::runner::scenario::Scenario;

pub(super) const FAMILIES: &[&[Scenario]] = &[kubernetes::SCENARIOS, compose::SCENARIOS];
