//! Keeps a delete by key from taking the origin's last checkpoint while a later one is on its way there.

use super::{pause_after, scanner::RunScanner};
use crate::objects::{ObjectError, Objects};
use quarry_checkpoint::{
    keys::removed_steps,
    names::split,
    successors::{Step, Upload, find_needed},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// Waits until `keys` can be deleted without taking a checkpoint that the origin still needs.
///
/// While a later step's upload is due, the origin's newest checkpoint stays, and so does the oldest upload after it.
/// An origin that is slower than the saves would otherwise never have one. Steps among `keys` are no successors, so a
/// whole run goes at once.
///
/// # Errors
/// [`ObjectError::AwaitsSuccessor`] after `timeout`, or at once if the origin is down or has refused the later steps.
pub async fn await_successors(objects: &Objects, keys: &[String], timeout: Duration) -> Result<(), ObjectError> {
    if objects.policy().origin.is_none() {
        return Ok(());
    }
    let removed = removed_steps(keys);
    let runs: BTreeSet<&str> = removed.iter().map(|folder| split(folder).0).collect();
    let scanner = RunScanner::new(objects.clone());
    let began = Instant::now();
    for run in runs {
        loop {
            let steps = Box::pin(newest_steps(&scanner, run, &removed)).await?;
            let Some((needed, successors)) = find_needed(&steps) else { break };
            let left = timeout.saturating_sub(began.elapsed());
            let may_arrive = successors.iter().any(|it| it.upload == Upload::Due) && scanner.origin_failure().is_none();
            if left.is_zero() || !may_arrive {
                return Err(ObjectError::AwaitsSuccessor { folder: needed.key.clone(), step: successors[0].number });
            }
            sleep(pause_after(began.elapsed()).min(left)).await;
        }
    }
    Ok(())
}

/// The steps after the newest one that stays in the origin, in ascending order.
async fn newest_steps(scanner: &RunScanner, run: &str, removed: &BTreeSet<&str>) -> Result<Vec<Step>, ObjectError> {
    let mut steps = Vec::new();
    for (number, key) in scanner.folders(run).await?.into_iter().rev() {
        let is_removed = removed.contains(key.as_str());
        // Without a later upload, it has nothing to wait for.
        if is_removed && steps.is_empty() {
            continue;
        }
        match Upload::of(&scanner.folder(number, key.clone()).await?) {
            Some(Upload::Done) if !is_removed => break,
            Some(upload) => steps.push(Step { number, key, upload, is_removed }),
            None => {}
        }
    }
    steps.reverse();
    Ok(steps)
}
