//! The files that all journeys share: the pairs of steps that have passed, and those that a journey has claimed.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;

use super::step::Variant;

/// For so long the other journeys leave a pair alone, while it runs or after it has failed.
const CLAIM_SECONDS: u64 = 600;

pub(super) fn file() -> PathBuf {
    let chosen = std::env::var_os("PG_HA_JOURNEY_PAIRS");
    chosen.map_or_else(|| testkit::cache_directory().join("journey-pairs"), PathBuf::from)
}

fn claims_file() -> PathBuf {
    file().with_extension("claims")
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

/// Writes with one call, so that the lines of several journeys do not mix.
fn append(file: &Path, line: &str) -> Result<()> {
    let mut file = File::options().create(true).append(true).open(file)?;
    Ok(file.write_all(line.as_bytes())?)
}

pub(super) fn claim(pair: &str) -> Result<()> {
    append(&claims_file(), &format!("{pair} {}\n", now() + CLAIM_SECONDS))
}

pub(super) fn record(pair: &str, variant: Variant) -> Result<()> {
    append(&file(), &format!("{pair} {variant:?}\n"))
}

/// Each line begins with a pair.
pub(super) fn passed() -> String {
    fs::read_to_string(file()).unwrap_or_default()
}

pub(super) fn passed_or_claimed() -> String {
    let claims = fs::read_to_string(claims_file()).unwrap_or_default();
    let now = now();
    let current = claims.lines().filter(|claim| end_of(claim) > Some(now));
    passed() + &Vec::from_iter(current).join("\n")
}

fn end_of(claim: &str) -> Option<u64> {
    claim.rsplit(' ').next()?.parse().ok()
}
