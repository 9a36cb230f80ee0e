//! `quarry cp` of one file, in turn with `cp` and with the origin's own command. Times include each program's start.
//!
//! The source file is in the page cache, and every copy is on disk when its time ends.

use super::{Bench, key, rate, rate_row};
use crate::{
    bench::{Session, bench_cluster::Folder, error::BenchError, measure::Measured, report::Aim},
    scratch::unique_name,
};
use std::{
    env,
    fs::{self, File},
    io,
    path::Path,
    process::Stdio,
};
use tokio::{process::Command, task::block_in_place};

pub(super) const ROWS: [&str; 3] = ["object/cp/in", "object/cp/out", "object/cp/uploaded"];

pub(super) async fn run(session: &mut Session, bench: &Bench) -> Result<(), BenchError> {
    let folder = Folder::new(&session.env.dir)?;
    let source = folder.path().join("source");
    let target = folder.path().join("target");
    block_in_place(|| fs::write(&source, &bench.data)).map_err(BenchError::io("writing the file to copy"))?;
    sync(&source)?;
    let program = env::current_exe().map_err(BenchError::io("finding the quarry command"))?;
    let quarry_cp = || {
        let mut command = Command::new(&program);
        let cluster = bench.store.cluster.handle().cluster_file();
        command.env("QUARRY_CLUSTER", cluster).env_remove("QUARRY_CREDENTIALS").arg("cp");
        command
    };
    let to_file = async |command: &mut Command| {
        let round = bench.timed(async { execute(command.arg(&target)).await.and_then(|()| sync(&target)) }).await?;
        check_and_remove(&target, bench.data.len()).map_err(BenchError::io("checking the copy"))?;
        Ok::<_, BenchError>(round)
    };

    let [mut into, mut out, mut uploaded, mut cp, mut store] = [(); 5].map(|()| Measured::default());
    for round in 0..bench.rounds {
        let key = key("object/cp", round);
        let url = format!("quarry://{}/{key}", bench.objects.info().name);
        let stored = bench.timed(execute(quarry_cp().arg(&source).arg(&url))).await?;
        uploaded.add(bench.round(stored.elapsed + bench.timed(bench.upload(&key)).await?.elapsed));
        into.add(stored);
        out.add(to_file(quarry_cp().arg(&url)).await?);
        bench.delete(&[key]).await?;

        cp.add(to_file(Command::new("cp").arg("--reflink=never").arg(&source)).await?);
        if let Some(script) = &session.object.store_command {
            let name = unique_name("quarry-bench").map_err(BenchError::Random)?;
            store
                .add(bench.timed(execute(Command::new("sh").args(["-c", script, "sh"]).arg(&source).arg(name))).await?);
        }
    }
    let [into_row, out_row, uploaded_row] = ROWS;
    session.push(rate_row(into_row, &into).against("cp + fsync, 1 copy (Quarry: 2)", rate(&cp)));
    session.push(rate_row(out_row, &out).against("cp + fsync", rate(&cp)).aiming(Aim::RatioAtLeast(0.6)));
    let row = rate_row(uploaded_row, &uploaded);
    session.push(match session.object.store_command {
        Some(_) => row.against("the store's command", rate(&store)),
        None => row.without_reference("pass --store-command to compare"),
    });
    Ok(())
}

async fn execute(command: &mut Command) -> Result<(), BenchError> {
    let failed = BenchError::io(format!("running {}", command.as_std().get_program().display()));
    quarry_fabric::without_our_descriptors(command.as_std_mut());
    match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            Err(failed(io::Error::other(format!("{}: {}", output.status, stderr.trim()))))
        }
        Err(error) => Err(failed(error)),
    }
}

fn sync(path: &Path) -> Result<(), BenchError> {
    block_in_place(|| File::open(path)?.sync_all()).map_err(BenchError::io("syncing a file"))
}

fn check_and_remove(path: &Path, expected: usize) -> io::Result<()> {
    match fs::metadata(path)?.len() {
        found if found == expected as u64 => fs::remove_file(path),
        found => Err(io::Error::other(format!("it has {found} bytes, expected {expected}"))),
    }
}
