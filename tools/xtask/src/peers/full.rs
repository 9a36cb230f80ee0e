//! The full-cache table: `full.py` measures Quarry, Mooncake and Redis, each through its Python client.

use super::{PEERS, PeersError, script};
use crate::{execute::execute, prepare};
use clap::Args;
use serde::Deserialize;
use std::{
    env,
    fmt::Write as _,
    fs,
    path::Path,
    process::{Command, Stdio},
};

/// The name of this measurement for `--only`.
pub(super) const NAME: &str = "full";
/// The name of its table in the page.
pub(super) const TABLE: &str = "peers-full";
const STORES: [&str; 3] = ["quarry", "mooncake", "redis"];
const SCRIPT: &str = "full.py";

#[derive(Args, Debug)]
pub(super) struct FullArgs {
    /// Memory of each store for the full cache.
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u32).range(256..))]
    full_memory_mib: u32,
    /// Seconds to measure each full cache.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    full_seconds: u32,
    /// Cargo profile of Quarry's wheel for the full cache.
    #[arg(long, value_name = "PROFILE", default_value = "dist")]
    full_profile: String,
}

/// The output of the script.
#[derive(Deserialize)]
pub(crate) struct Figures {
    pub(crate) empty_gib_s: f64,
    pub(crate) full_gib_s: f64,
    pub(crate) slowest_ms: f64,
    pub(crate) refused_share: f64,
    pub(crate) hit_share: f64,
    pub(crate) held_share: f64,
}

/// Creates the stores' environments in `dir`, and installs a wheel of the repository.
pub(super) fn prepare(repository: &Path, dir: &Path, scripts: &Path, args: &FullArgs) -> Result<(), PeersError> {
    script(scripts, SCRIPT)?;
    for peer in PEERS.iter().filter(|peer| STORES.contains(&peer.name)) {
        prepare::environment(dir, peer.name, peer.packages)?;
    }
    prepare::environment(dir, "quarry", &[&["maturin>=1.16,<2", "numpy"]])?;
    // The build backend runs this environment's maturin.
    let bin = dir.join("quarry/bin");
    let mut path = bin.clone().into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_default());
    let mut pip = Command::new(bin.join("python"));
    pip.env("PATH", path).args(["-m", "pip", "install", "--quiet", "--no-build-isolation", "--force-reinstall"]);
    pip.arg(format!("--config-settings=profile={}", args.full_profile)).arg(repository.join("client/python"));
    Ok(execute("pip install for quarry", &mut pip)?)
}

/// Measures the stores one after another, and returns the table.
pub(super) fn measure(dir: &Path, scripts: &Path, runs: u32, args: &FullArgs) -> Result<String, PeersError> {
    let mut rows = Vec::new();
    for store in STORES {
        let path = dir.join(format!("{NAME}-{store}.json"));
        let mut python = Command::new(dir.join(store).join("bin/python"));
        python.arg(script(scripts, SCRIPT)?).arg(store).arg(format!("--runs={runs}"));
        python.arg(format!("--memory-mib={}", args.full_memory_mib)).arg(format!("--seconds={}", args.full_seconds));
        execute(&format!("{SCRIPT} {store}"), python.arg("--out").arg(&path).stdout(Stdio::null()))?;
        let text = fs::read_to_string(&path).map_err(|source| PeersError::Io { path: path.clone(), source })?;
        rows.push((store, serde_json::from_str(&text).map_err(|source| PeersError::Figures { path, source })?));
    }
    Ok(render(&rows, args))
}

fn render(rows: &[(&str, Figures)], args: &FullArgs) -> String {
    let mut text =
        "| store | empty, GiB/s | full, GiB/s | full ÷ empty | slowest call, ms | refused puts | hot hits | \
                    memory with values |\n| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n"
            .to_owned();
    for (store, it) in rows {
        let empty = it.empty_gib_s;
        let full = it.full_gib_s;
        let shares = [it.refused_share, it.hit_share, it.held_share].map(|share| format!("{:.1} %", 100.0 * share));
        let rates = format!("{empty:.2} | {full:.2} | {:.2}", full / empty);
        let _ = writeln!(text, "| {store} | {rates} | {:.0} | {} |", it.slowest_ms, shares.join(" | "));
    }
    let FullArgs { full_memory_mib, full_seconds, full_profile } = args;
    format!(
        "{text}\nPuts of 32 × 1 MiB into {full_memory_mib} MiB. After every fourth, the client reads 32 values of a \
         hot set of an eighth of the\nmemory and stores its misses again; both rates include that time. The last four \
         columns describe the cache after it\nfilled up, over {full_seconds} s. Quarry's profile is `{full_profile}`."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_ratio_and_the_shares_in_percent() {
        let figures = r#"{"empty_gib_s": 2.0, "full_gib_s": 1.5, "slowest_ms": 31.2, "refused_share": 0.001,
            "hit_share": 1.0, "held_share": 0.9375}"#;
        let args = FullArgs { full_memory_mib: 512, full_seconds: 5, full_profile: "dev".to_owned() };
        let text = render(&[("redis", serde_json::from_str(figures).unwrap())], &args);
        assert_eq!(text.lines().nth(2), Some("| redis | 2.00 | 1.50 | 0.75 | 31 | 0.1 % | 100.0 % | 93.8 % |"));
        assert!(["512 MiB", "5 s", "`dev`"].iter().all(|setting| text.contains(setting)), "{text}");
    }
}
