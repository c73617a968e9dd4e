//! The cross build for arm64, on a Debian host with another processor.
//!
//! It builds against the arm64 packages of the host's own release, which are unpacked into the cache. The compiler is the
//! [`Toolchain`] from a later release, since the host's need not have a standard library for arm64.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use devkit::extension::{self, Profile};
use devkit::other_release::{self, Selection};
use devkit::server::{self, Major, Server};
use devkit::toolchain::Toolchain;
use devkit::{apt, layout, prerequisites, programs};

/// Debian's name of the architecture.
pub(crate) const ARCHITECTURE: &str = "arm64";
/// The name that compilers and the kernel use.
pub(crate) const MACHINE: &str = "aarch64";
const TARGET: &str = "aarch64-unknown-linux-gnu";
const COMPILER: &[&str] = &["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"];

/// PostgreSQL and its libraries for arm64, and the means to run them.
#[derive(Debug)]
pub(crate) struct Arm64 {
    /// The unpacked packages.
    pub(crate) root: PathBuf,
    pub(crate) emulator: PathBuf,
    pub(crate) major: Major,
}

impl Arm64 {
    /// Fetches what is missing.
    pub(crate) fn prepare(major: Major) -> Result<Self> {
        ensure!(
            std::env::consts::ARCH != MACHINE,
            "this host is arm64 itself; leave out --arm64"
        );
        let package = format!("postgresql-{major}");
        ensure!(
            apt::is_available() && apt::offers(&package),
            "--arm64 needs a Debian host, and the version of PostgreSQL that its release has"
        );
        let codename = apt::codename()?;
        let root = layout::cache()?.join(format!("servers/{major}-{codename}-{ARCHITECTURE}"));
        if !root.exists() {
            let mut step = other_release::begin(&format!("fetching PostgreSQL {major} for {ARCHITECTURE}"))?;
            let headers = format!("postgresql-server-dev-{major}");
            let selection = Selection {
                codename: &codename,
                architecture: Some(ARCHITECTURE),
                foreign_machine: Some(MACHINE),
                with_dependencies: &[&package],
                // The C library's headers come with the cross compiler.
                without_dependencies: &[&headers, "libpq-dev", "libssl-dev", "libzstd-dev"],
                programs: &format!("usr/lib/postgresql/{major}/bin"),
                ..Selection::default()
            };
            other_release::unpack(&selection, &root, &mut step)?;
            step.done("");
        }
        Ok(Self {
            root,
            emulator: emulator()?,
            major,
        })
    }

    /// The server to build against. Its `pg_config` is a script that emulates the real one.
    pub(crate) fn server(&self) -> Result<Server> {
        let script = self.root.join("pg_config");
        let real = self
            .root
            .join(format!("usr/lib/postgresql/{}/bin/pg_config", self.major));
        let text = format!(
            "#!/bin/sh\nexec '{}' '{}' \"$@\"\n",
            self.emulator.display(),
            real.display()
        );
        // pgrx would generate its bindings again for a newer file.
        if !fs::read_to_string(&script).is_ok_and(|found| found == text) {
            fs::write(&script, text)?;
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        }
        server::of_pg_config(&script)
    }

    /// The directories of the shared libraries. Before Debian 13, some are below /lib.
    pub(crate) fn libraries(&self) -> [PathBuf; 2] {
        ["usr/lib", "lib"].map(|top| self.root.join(format!("{top}/{MACHINE}-linux-gnu")))
    }

    /// A command that runs an arm64 program with the unpacked libraries.
    pub(crate) fn emulate(&self, program: &Path) -> Command {
        let mut command = Command::new(&self.emulator);
        command.arg("-L").arg(&self.root).arg(program);
        command
    }

    /// Builds the library and the programs. Returns the library's path; the programs are in the same directory.
    pub(crate) fn build(&self, server: &Server, profile: Profile) -> Result<PathBuf> {
        prerequisites::ensure_for_building()?;
        apt::install(COMPILER)?;
        // Debian 12's libzstd.pc names this directory, in which the library is not.
        let zstd = self.root.join("usr/lib/libzstd.so");
        if !zstd.exists() {
            std::os::unix::fs::symlink(format!("{MACHINE}-linux-gnu/libzstd.so"), zstd)?;
        }
        let toolchain = Toolchain::debian(ARCHITECTURE)?;
        let mut command = extension::cargo(server, &["build", "--profile", profile.cargo_name()]);
        command.args(["--target", TARGET, "--package", "pg_ha", "--lib"]);
        for program in programs::list(&layout::repository())? {
            command.args(["--package", &program.package, "--bin", &program.binary]);
        }
        toolchain.select(&mut command);
        command.envs(self.build_variables());
        let directory = profile.directory();
        extension::compile(
            command,
            &format!(
                "pg_ha for PostgreSQL {} ({directory}, {ARCHITECTURE})",
                server.version
            ),
            &format!("build-pg{}-{directory}-{ARCHITECTURE}", server.major),
        )?;
        Ok(toolchain
            .target()
            .join(TARGET)
            .join(directory)
            .join(extension::LIBRARY))
    }

    /// Each names the target, so that the build scripts themselves are still built for the host.
    fn build_variables(&self) -> Vec<(String, String)> {
        let lower = TARGET.replace('-', "_");
        let upper = lower.to_uppercase();
        let root = self.root.display();
        let [libraries, system] = self.libraries().map(|path| path.display().to_string());
        let headers = format!("-isystem {root}/usr/include -isystem {root}/usr/include/{MACHINE}-linux-gnu");
        vec![
            (format!("CARGO_TARGET_{upper}_LINKER"), tool("gcc")),
            // Where the linker finds what libpq itself needs.
            (
                format!("CARGO_TARGET_{upper}_RUSTFLAGS"),
                format!("-Clink-arg=-Wl,-rpath-link={libraries}:{system}"),
            ),
            (format!("CC_{lower}"), tool("gcc")),
            (format!("CFLAGS_{lower}"), headers.clone()),
            (format!("BINDGEN_EXTRA_CLANG_ARGS_{lower}"), headers),
            (format!("PKG_CONFIG_SYSROOT_DIR_{lower}"), root.to_string()),
            (
                format!("PKG_CONFIG_LIBDIR_{lower}"),
                format!("{libraries}/pkgconfig"),
            ),
            (format!("PQ_LIB_DIR_{upper}"), libraries),
        ]
    }
}

/// The name of the cross compiler, or of one of its binary utilities.
pub(crate) fn tool(name: &str) -> String {
    format!("{MACHINE}-linux-gnu-{name}")
}

/// QEMU's emulator for one process. It is only unpacked: installing it would register it with the host's kernel.
fn emulator() -> Result<PathBuf> {
    // Debian 13 has moved the static program into the second package.
    let root = prerequisites::unpacked("qemu-user", &["qemu-user-static", "qemu-user"])?;
    fs::canonicalize(root.join(format!("usr/bin/qemu-{MACHINE}-static")))
        .context("QEMU has no emulator for arm64")
}
