//! A private network: a bridge and one namespace per member. The host's own network is not touched.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cleanup::{self, Guard, Resource};
use crate::command::run;
use crate::wide_link::WideLink;

/// Members are numbered from 1. The namespaces are removed on drop.
#[derive(Debug)]
pub struct Switch {
    /// The namespace of the bridge.
    name: String,
    members: Vec<String>,
    _guards: Vec<Guard>,
}

impl Switch {
    /// The namespaces' names start with `tag`, which must be unique on the machine.
    pub fn create(tag: &str, members: usize) -> Result<Self> {
        let mut guards = Vec::new();
        let mut add_namespace = |name: &str| {
            ip(&["netns", "add", name])?;
            guards.push(cleanup::guard(Resource::Namespace(name.to_owned())));
            ip(&["-n", name, "link", "set", "lo", "up"])
        };
        let switch = format!("{tag}-sw");
        add_namespace(&switch)?;
        ip(&["-n", &switch, "link", "add", "br0", "up", "type", "bridge"])?;
        let mut names = Vec::new();
        for number in 1..=members {
            let (name, port) = (format!("{tag}-n{number}"), format!("p{number}"));
            add_namespace(&name)?;
            ip(&[
                "-n", &name, "link", "add", "eth0", "type", "veth", "peer", "name", &port, "netns", &switch,
            ])?;
            ip(&["-n", &switch, "link", "set", &port, "master", "br0", "up"])?;
            ip(&[
                "-n",
                &name,
                "addr",
                "add",
                &format!("{}/24", Self::address(number)),
                "dev",
                "eth0",
            ])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
            names.push(name);
        }
        Ok(Self {
            name: switch,
            members: names,
            _guards: guards,
        })
    }

    pub fn address(number: usize) -> String {
        format!("10.77.0.{number}")
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    pub fn namespace(&self, number: usize) -> Result<&str> {
        let name = number.checked_sub(1).and_then(|index| self.members.get(index));
        name.map(String::as_str)
            .with_context(|| format!("this network has no member {number}"))
    }

    /// Gives the bridge an address, so that clients can run in `client_namespace`.
    pub fn add_client_address(&self, address: &str) -> Result<()> {
        ip(&[
            "-n",
            &self.name,
            "addr",
            "replace",
            &format!("{address}/24"),
            "dev",
            "br0",
        ])
    }

    pub fn client_namespace(&self) -> &str {
        &self.name
    }

    /// Moves the members `far` to a second bridge, behind a link that delays each direction. The addresses of the members
    /// `spared` still pass the link while it is cut. Call it once.
    pub fn split(&self, far: &[usize], spared: &[usize], delay: Duration) -> Result<WideLink> {
        ip(&["-n", &self.name, "link", "add", "br1", "up", "type", "bridge"])?;
        let spared = spared.iter().map(|number| Self::address(*number).parse());
        let link = WideLink::open(
            &self.name,
            ["br0", "br1"],
            spared.collect::<Result<_, _>>()?,
            delay,
        )?;
        for port in far.iter().map(|number| format!("p{number}")) {
            ip(&["-n", &self.name, "link", "set", &port, "master", "br1"])?;
        }
        Ok(link)
    }

    /// Plugs a member's cable in, or pulls it.
    pub fn set_link(&self, number: usize, up: bool) -> Result<()> {
        ip(&[
            "-n",
            &self.name,
            "link",
            "set",
            &format!("p{number}"),
            if up { "up" } else { "down" },
        ])
    }
}

pub(crate) fn ip(words: &[&str]) -> Result<()> {
    run(Command::new("ip").args(words)).map(drop)
}
