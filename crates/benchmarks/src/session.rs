//! A persistent psql session for polling. Starting one psql per query would be measured too. A loop inside the server
//! would hold a snapshot, which keeps dead tuples and slows the applier down (sevenfold, in this benchmark).

use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use testkit::instance::Instance;

pub(super) struct Session {
    child: Child,
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
}

impl Session {
    pub(super) fn open(server: &Instance, database: &str) -> Result<Self> {
        let mut child = server
            .client("psql")
            .args(["-XqAt", "--set=ON_ERROR_STOP=1", "-d", database])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run psql")?;
        let output = BufReader::new(child.stdout.take().context("psql has no output")?).lines();
        let input = child.stdin.take();
        Ok(Self { child, input, output })
    }

    /// The one line that a question is answered with.
    pub(super) fn query(&mut self, statement: &str) -> Result<String> {
        let stdin = self.input.as_mut().context("psql takes no questions")?;
        writeln!(stdin, "{statement};")?;
        stdin.flush()?;
        self.output
            .next()
            .context("psql gave no answer")?
            .context("cannot read psql's answer")
    }

    /// Asks until the answer is `t`, with a pause in between.
    pub(super) fn wait_for(&mut self, statement: &str, pause: Duration, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        while self.query(statement)? != "t" {
            if Instant::now() > deadline {
                bail!("not true after {} s: {statement}", limit.as_secs());
            }
            if !pause.is_zero() {
                sleep(pause);
            }
        }
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The end of its input ends psql.
        self.input = None;
        let _ = self.child.wait();
    }
}
