//! A wide-area link between two bridges, which delays frames, counts them and can be cut. It needs no netem: each bridge
//! gets a TAP device, and threads carry the frames from one to the other.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::libc;

use crate::network::ip;

const DEVICES: [&str; 2] = ["tap0", "tap1"];

#[derive(Debug)]
struct Shared {
    is_cut: AtomicBool,
    carried: AtomicU64,
    /// Frames from or to these addresses pass a cut.
    spared: Vec<Ipv4Addr>,
}

/// The link. It is removed on drop.
#[derive(Debug)]
pub struct WideLink {
    namespace: String,
    shared: Arc<Shared>,
}

impl WideLink {
    /// Connects two bridges of a namespace. `delay` applies to each direction.
    pub(crate) fn open(
        namespace: &str,
        bridges: [&str; 2],
        spared: Vec<Ipv4Addr>,
        delay: Duration,
    ) -> Result<Self> {
        let link = Self {
            namespace: namespace.to_owned(),
            shared: Arc::new(Shared {
                is_cut: AtomicBool::new(false),
                carried: AtomicU64::new(0),
                spared,
            }),
        };
        let [near, far] = DEVICES.map(|device| create_device(namespace, device));
        let (near, far) = (near?, far?);
        for (device, bridge) in DEVICES.into_iter().zip(bridges) {
            let options = ["master", bridge, "txqueuelen", "10000", "up"];
            ip(&[["-n", namespace, "link", "set", device], options].concat())?;
        }
        link.carry(near.try_clone()?, far.try_clone()?, delay);
        link.carry(far, near, delay);
        Ok(link)
    }

    /// While the link is cut, packets vanish without an answer.
    pub fn set_cut(&self, is_cut: bool) {
        self.shared.is_cut.store(is_cut, Relaxed);
    }

    /// The bytes of all frames that have crossed, in both directions.
    pub fn carried(&self) -> u64 {
        self.shared.carried.load(Relaxed)
    }

    /// Forwards one direction until its device is removed.
    fn carry(&self, mut from: File, mut to: File, delay: Duration) {
        let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
        let shared = Arc::clone(&self.shared);
        thread::spawn(move || {
            let mut buffer = [0_u8; 2048];
            loop {
                let frame = match from.read(&mut buffer) {
                    Ok(length) => &buffer[..length],
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(_) => return,
                };
                if shared.passes(frame) {
                    shared.carried.fetch_add(frame.len() as u64, Relaxed);
                    let _receiver_lives_longer = sender.send((Instant::now() + delay, frame.to_vec()));
                }
            }
        });
        thread::spawn(move || {
            for (due, frame) in receiver {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let _frames_may_be_lost = to.write(&frame);
            }
        });
    }
}

impl Drop for WideLink {
    fn drop(&mut self) {
        for device in DEVICES {
            let _already_gone = ip(&["-n", &self.namespace, "link", "delete", device]);
        }
    }
}

impl Shared {
    /// ARP always passes, so that a cut gives silence and not "no route to host".
    fn passes(&self, frame: &[u8]) -> bool {
        let is_ipv4 = frame.get(12..14) == Some(&[8, 0]);
        let is_spared = |at: usize| {
            let address = frame.get(at..at + 4);
            self.spared.iter().any(|spared| address == Some(&spared.octets()))
        };
        !self.is_cut.load(Relaxed) || !is_ipv4 || is_spared(26) || is_spared(30)
    }
}

/// Creates a TAP device in a namespace, on a thread that enters it.
fn create_device(namespace: &str, name: &'static str) -> Result<File> {
    /// The kernel's `struct ifreq`, with the flags as the member of its union.
    #[repr(C, align(8))]
    struct Request {
        name: [u8; 16],
        flags: i16,
        rest: [u8; 22],
    }
    let namespace = File::open(format!("/run/netns/{namespace}"))?;
    let create = move || {
        // SAFETY: the descriptor is open, and the call changes only this thread's network namespace.
        if unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) } != 0 {
            return Err(io::Error::last_os_error());
        }
        let device = File::options().read(true).write(true).open("/dev/net/tun")?;
        let mut request = Request {
            name: [0; 16],
            flags: (libc::IFF_TAP | libc::IFF_NO_PI) as i16,
            rest: [0; 22],
        };
        request.name[..name.len()].copy_from_slice(name.as_bytes());
        // SAFETY: the descriptor is open, and the request has the size and layout that TUNSETIFF reads and writes.
        match unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
            0 => Ok(device),
            _ => Err(io::Error::last_os_error()),
        }
    };
    let created = thread::spawn(create).join();
    created
        .map_err(|_| anyhow!("a thread of the harness panicked"))?
        .with_context(|| format!("could not create the TAP device {name}"))
}
