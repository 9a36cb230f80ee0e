//! Development tasks; `cargo xtask help` lists them.

mod arrows;
mod bare;
mod deploy;
mod dist;
mod execute;
mod figures;
mod libfabric;
mod page;
mod prepare;
mod screenshot;
mod sim;
mod suites;
mod upgrade;

use clap::{Parser, Subcommand};
use std::{path::PathBuf, process::ExitCode};

/// Development tasks for the Quarry repository.
#[derive(Parser, Debug)]
#[command(name = "xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Check the dependencies between crates and between folders, the location of unsafe code, and two rules of style.
    Arrows,
    /// Run setup, tests and demo from a clean clone on a minimal Debian 12. Needs root, mmdebstrap and a Debian mirror.
    Bare(bare::BareArgs),
    /// Test the manifests, units and compose file in deploy/. Needs python3 with venv, PyPI, kubectl, root, podman with
    /// runc, and mmdebstrap.
    Deploy(deploy::DeployArgs),
    /// Make the files of a release in target/release-files: a wheel, an archive of the commands, and checksums. Needs
    /// micromamba, python3 with venv, and PyPI.
    Dist(dist::DistArgs),
    /// Measure the release wheel beside other stores, and write the figures of docs/performance.md and the README. Needs
    /// root, python3 with venv, and PyPI.
    Figures(figures::FiguresArgs),
    /// Run the fabric and cluster tests on libfabric 2.5 from a pinned wheel. Needs python3 with pip, and PyPI.
    Libfabric(libfabric::LibfabricArgs),
    /// Update the screenshot of the status page in docs/. Needs Chromium.
    Screenshot,
    /// Run the cluster simulation over many seeds.
    Sim(sim::SimArgs),
    /// Build the last release from git, and test a rolling update from it.
    Upgrade(suites::BuildArgs),
}

#[expect(clippy::print_stdout, reason = "prints the result of the task")]
fn main() -> ExitCode {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let result = root.canonicalize().map_err(Into::into).and_then(|root| match Cli::parse().command {
        Command::Arrows => arrows::check(&root).map_err(Into::into),
        Command::Libfabric(args) => libfabric::run(&root, &args).map_err(Into::into),
        Command::Sim(args) => sim::run(&root, &args).map_err(Into::into),
        Command::Figures(args) => figures::run(&root, &args).map_err(Into::into),
        Command::Deploy(args) => deploy::run(&root, &args).map_err(Into::into),
        Command::Dist(args) => dist::run(&root, &args).map_err(Into::into),
        Command::Upgrade(args) => upgrade::run(&root, &args).map_err(Into::into),
        Command::Screenshot => screenshot::run(&root).map_err(Into::into),
        Command::Bare(args) => bare::run(&root, &args).map_err(Into::into),
    });
    let result: Result<String, Box<dyn std::error::Error>> = result;
    match result {
        Ok(summary) => {
            println!("{summary}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("xtask: {error}");
            ExitCode::FAILURE
        }
    }
}
