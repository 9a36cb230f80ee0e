//! Measures how the shard count affects commit throughput with 16 callers, and the CPU use of idle meta nodes.

use super::{
    BATCH, Disk,
    commits::Commits,
    harness::{Harness, WriterSpec},
    probe::Usage,
};
use crate::bench::{
    Session,
    error::BenchError,
    measure::alternate,
    report::{Row, Unit},
};
use crate::cluster::FIRST_SHARD;
use quarry_tools_common::member::Member;
use std::{sync::Arc, time::Duration};

/// The shard counts to measure.
const SHARDS: [u32; 3] = [1, 8, 64];
const CALLERS: usize = 16;
/// Time for a new cluster to register and lend its memory and to balance its leaders.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The idle period. It is long because the kernel reports CPU time in 10 ms ticks.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Runs the selected cases, with a new cluster for each shard count.
pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let (all, settled, idle) = if session.tiny {
        (&[2][..], Duration::ZERO, Duration::from_millis(500))
    } else {
        (&SHARDS[..], SETTLE_TIME, IDLE_TIME)
    };
    for shards in all {
        let idle_case = format!("shards{shards}/idle");
        let commits = format!("shards{shards}/commit/{BATCH}/callers{CALLERS}");
        let wants_idle = session.wants(&idle_case);
        let wants_commits = session.wants(&commits);
        if !wants_idle && !wants_commits {
            continue;
        }
        let harness = Arc::new(Harness::start_with(&session.env, *shards).await?);
        if wants_idle {
            tokio::time::sleep(settled).await;
            let before = metas(&harness)?;
            tokio::time::sleep(idle).await;
            let share = metas(&harness)?.since(before).cpu.as_secs_f64() / idle.as_secs_f64();
            // Skip usage below the kernel's clock resolution.
            if share > 0.0 {
                session.push(Row::plain(idle_case, Unit::PercentOfCore, share * 100.0));
            }
        }
        if wants_commits {
            let spread = |caller: usize| {
                let caller = u32::try_from(caller).expect("few callers");
                WriterSpec { shard: FIRST_SHARD + caller % shards, ..WriterSpec::with_copies(1) }
            };
            let specs: Vec<WriterSpec> = (0..CALLERS).map(spread).collect();
            let mut ours = Commits::new(&harness, &specs, BATCH).await?;
            let mut disk = Disk(harness.cluster.handle().dir().to_owned());
            let (measured, appends) = alternate(session.timing, &mut ours, &mut disk).await?;
            session.push(Row::compared(&commits, Unit::PerSecond, &measured, Disk::LABEL, &appends)?);
            for row in ours.parts(&commits) {
                session.push(row);
            }
        }
        let harness = Arc::into_inner(harness).expect("all workloads have been dropped");
        harness.stop().await?;
    }
    Ok(())
}

/// The total resource usage of the meta nodes so far.
fn metas(harness: &Harness) -> Result<Usage, BenchError> {
    let cluster = harness.cluster.handle();
    let pids = cluster.metas().into_iter().filter_map(|meta: Member| cluster.pid(meta));
    pids.into_iter().try_fold(Usage::default(), |sum, pid| Ok(sum.plus(Usage::of_process(pid)?)))
}
