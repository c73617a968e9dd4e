//! Headless Chromium with one page that stays open. It is driven through the DevTools protocol, on a pipe.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::harness::wait::{self, Probe, TIMEOUT};

const OPTIONS: &str = "--headless --disable-gpu --disable-quic --no-first-run --no-proxy-server \
    --disable-background-networking --disable-component-update --disable-sync --remote-debugging-pipe";

pub(crate) struct Browser {
    child: Child,
    requests: ChildStdin,
    answers: BufReader<ChildStdout>,
    last_id: u64,
    /// The protocol's session with the page.
    session: Option<Value>,
}

impl Browser {
    /// Its profile goes into `directory`.
    pub(crate) fn start(directory: &Path) -> Result<Browser> {
        let mut child = Command::new("sh")
            .args([
                "-c",
                "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1",
                "sh",
            ])
            .args(OPTIONS.split_whitespace())
            // Chromium does not start as root with its sandbox.
            .args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!(
                "--user-data-dir={}",
                directory.join("chromium").display()
            ))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut browser = Browser {
            requests: child.stdin.take().context("no pipe")?,
            answers: BufReader::new(child.stdout.take().context("no pipe")?),
            child,
            last_id: 0,
            session: None,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        browser.session = Some(browser.call("Target.attachToTarget", attach)?["sessionId"].take());
        Ok(browser)
    }

    pub(crate) fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method});
        request["params"] = parameters;
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        write!(self.requests, "{request}\0")?;
        loop {
            let mut bytes = Vec::new();
            self.answers.read_until(0, &mut bytes)?;
            ensure!(bytes.pop().is_some(), "Chromium has exited");
            let mut answer: Value = serde_json::from_slice(&bytes)?;
            if answer["id"] == self.last_id {
                ensure!(answer["error"].is_null(), "{method}: {answer}");
                return Ok(answer["result"].take());
            }
        }
    }

    /// Opens a page, and waits for its script.
    pub(crate) fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({"url": url}))?;
        self.wait_for("typeof refresh + document.readyState", "functioncomplete")
    }

    /// The value of a JavaScript expression, as text.
    pub(crate) fn evaluate(&mut self, expression: &str) -> Result<String> {
        let answer = self.call(
            "Runtime.evaluate",
            json!({"expression": format!("String({expression})")}),
        )?;
        let text = answer["result"]["value"].as_str();
        text.map(str::to_owned)
            .with_context(|| format!("{expression}: {answer}"))
    }

    /// Waits until that text has these words.
    pub(crate) fn wait_for(&mut self, expression: &str, words: &str) -> Result<()> {
        wait::until(&format!("{expression} has {words:?}"), TIMEOUT, || {
            let text = self.evaluate(expression)?;
            Ok(Probe::when(text.contains(words), text))
        })
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        testkit::process::kill_tree(self.child.id());
        let _killed = self.child.wait();
    }
}
