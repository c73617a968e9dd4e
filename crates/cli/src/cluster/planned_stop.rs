//! The calls of a planned stop to the controller of a server on this machine. They need no login.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use pg_ha_failover::stop::protocol::{Answer, Call, SOCKET_FILE, StopRequest};

use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// How long a member may wait for its turn. systemd forces a reboot after 30 minutes.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// How long the steps after the turn may take. Each has a limit of its own in the controller.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4 * 60);
/// How long the controller may take to answer at first. The postmaster starts a new one within a second.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it may be silent afterwards: for a busy disk, or a restart as a standby.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it gets to begin the shutdown that it has announced.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(50);

/// A call that the controller is answering.
struct Exchange {
    reader: BufReader<UnixStream>,
    line: Vec<u8>,
}

impl Exchange {
    fn open(state_directory: &Path, call: Call) -> io::Result<Exchange> {
        // The directory's own path may be longer than a socket address.
        let directory = File::open(state_directory)?;
        let mut socket =
            UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd()))?;
        socket.set_read_timeout(Some(TICK))?;
        socket.write_all(format!("{}\n", serde_json::to_string(&call)?).as_bytes())?;
        Ok(Exchange {
            reader: BufReader::new(socket),
            line: Vec::new(),
        })
    }

    /// The next answer, if one comes in a moment. Fails if the controller has closed the connection.
    fn next_answer(&mut self) -> io::Result<Option<Answer>> {
        match self.reader.read_until(b'\n', &mut self.line) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(Some(serde_json::from_slice(&std::mem::take(&mut self.line))?)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// A call that is made again if the controller is replaced.
struct Caller<'a> {
    state_directory: &'a Path,
    exchange: Option<Exchange>,
    silent_since: Instant,
    has_answer: bool,
}

impl Caller<'_> {
    fn new(state_directory: &Path) -> Caller<'_> {
        Caller {
            state_directory,
            exchange: None,
            silent_since: Instant::now(),
            has_answer: false,
        }
    }

    /// Waits a moment for the next answer. Fails if there has been none for too long.
    fn poll(&mut self, call: Call) -> Result<Option<Answer>> {
        let answer = match &mut self.exchange {
            Some(exchange) => exchange.next_answer(),
            None => Exchange::open(self.state_directory, call).map(|exchange| {
                self.exchange = Some(exchange);
                None
            }),
        };
        match answer {
            Ok(Some(answer)) => {
                self.silent_since = Instant::now();
                self.has_answer = true;
                return Ok(Some(answer));
            }
            Ok(None) => {}
            Err(_) => {
                self.exchange = None;
                std::thread::sleep(TICK);
            }
        }
        let limit = if self.has_answer {
            SILENCE_TIMEOUT
        } else {
            CONTACT_TIMEOUT
        };
        if self.silent_since.elapsed() > limit {
            return Err(Error::new("the server's controller does not respond"));
        }
        Ok(None)
    }
}

/// Whether the server has had a controller that takes these calls: it is a member, and not too old. An upgrade must
/// be able to stop one that is.
pub(crate) fn is_offered(state_directory: &Path) -> bool {
    state_directory.join(SOCKET_FILE).exists()
}

/// Why the group cannot do without this member. None: it can.
pub(crate) fn why_needed(state_directory: &Path) -> Result<Option<String>> {
    let mut caller = Caller::new(state_directory);
    loop {
        if let Some(Answer::Needed(why)) = caller.poll(Call::DryRun)? {
            return Ok(why);
        }
    }
}

/// Has the member hand over its work, and returns when only its shutdown is left, or when `goes_on` says no. `turn` is the
/// timeout of the turn that it is to take first. `report` gets each new activity.
pub(crate) fn hand_over(
    state_directory: &Path,
    turn: Option<Duration>,
    mut goes_on: impl FnMut() -> bool,
    report: impl Fn(&str),
) -> Result<()> {
    let began = Instant::now();
    let wait = turn.map_or(Duration::ZERO, |_| WAIT_TIMEOUT);
    let mut caller = Caller::new(state_directory);
    let mut last_activity = String::new();
    let mut warned: Vec<String> = Vec::new();
    while goes_on() {
        if began.elapsed() > wait + HANDOVER_TIMEOUT {
            return Err(Error::new("the handover has taken too long"));
        }
        let request = StopRequest {
            wait_ms: wait.saturating_sub(began.elapsed()).as_millis() as u64,
            turn_ms: turn.unwrap_or_default().as_millis() as u64,
        };
        match caller.poll(Call::Stop(request))? {
            Some(Answer::Progress { activity, warnings }) => {
                for warning in warnings {
                    if !warned.contains(&warning) {
                        output::warn(&output::printable(&warning));
                        warned.push(warning);
                    }
                }
                if activity != last_activity {
                    report(&output::printable(&activity));
                    last_activity = activity;
                }
            }
            Some(Answer::ShuttingDown) => break,
            Some(Answer::Needed(_)) | None => {}
        }
    }
    // The controller may still wait for the routers' listeners. It exits with the server's other workers.
    let announced = Instant::now();
    while let Some(exchange) = &mut caller.exchange
        && announced.elapsed() < SHUTDOWN_GRACE
        && goes_on()
        && exchange.next_answer().is_ok()
    {}
    Ok(())
}
