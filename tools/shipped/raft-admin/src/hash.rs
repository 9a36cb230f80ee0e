//! `raft-admin hash`: checks that all meta nodes have the same state at the same log index.
//!
//! Logs advance during the check, so the command requests hashes at a future index. It increases the lookahead until
//! all nodes reply for the same index. [`compare`] evaluates the replies.

use crate::ClusterArgs;
use clap::Args;
use comfy_table::{Table, presets};
use quarry_admin as admin;
use quarry_admin::replicas::{Seen, Verdict, compare, hash_all, outliers};
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout::line,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    time::Duration,
};

/// The initial lookahead beyond the most advanced node, and its growth factor per round.
const LOOKAHEAD: u64 = 32;
const LOOKAHEAD_FACTOR: u64 = 4;
const ROUNDS: u32 = 6;
/// How long a node waits for the index before it hashes its current state, as all do in an idle cluster.
const WAIT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub(crate) struct Hash {
    /// Only this group; 0 is the directory.
    #[arg(long, value_name = "GROUP")]
    group: Option<u32>,
    #[command(flatten)]
    target: ClusterArgs,
}

pub(crate) async fn run(args: Hash, format: Format) -> Result<ExitCode, Failure> {
    let (named, trust) = crate::configured_metas(&args.target)?;
    let limit = args.target.timeout.max(WAIT);
    let (addresses, answers) = admin::status_of_present(&trust, &named, admin::PROBE_TIMEOUT.min(limit)).await;
    admin::check_permitted(&answers)?;
    let replies: Vec<_> = answers.iter().flatten().collect();
    // A node outside the cluster never reaches the index of the others.
    let mut metas = Vec::new();
    let mut outsiders = Vec::new();
    for (address, answer) in addresses.into_iter().zip(&answers) {
        match answer.as_ref().ok().and_then(|reply| admin::outsider_advice(reply, &replies)) {
            Some(advice) => outsiders.push(advice),
            None => metas.push(address),
        }
    }
    if let Some(group) = args.group {
        let mut responding = replies.iter().peekable();
        if responding.peek().is_some() && !responding.any(|reply| reply.groups.iter().any(|it| it.group == group)) {
            return Err(Failure::new(Code::NotFound, format!("there is no group {group}")));
        }
    }
    let mut at: Vec<v1::GroupIndex> = args.group.map(|group| v1::GroupIndex { group, index: 0 }).into_iter().collect();
    let mut verdicts: BTreeMap<u32, Verdict> = BTreeMap::new();
    let mut ahead = LOOKAHEAD;
    let mut missing = Vec::new();
    for _ in 0..ROUNDS {
        let mut seen: BTreeMap<u32, Vec<Seen>> = BTreeMap::new();
        missing.clone_from(&outsiders);
        let answers = hash_all(&trust, &metas, &at, limit).await;
        if let Some(Err(error)) = answers.iter().find(|it| matches!(it, Err(error) if !error.is_transient())) {
            return Err(error.clone().into());
        }
        for answer in answers {
            match answer {
                Err(error) => missing.push(error.to_string()),
                Ok(reply) => {
                    for it in reply.groups {
                        let one = Seen { node: reply.node, applied: it.applied, hash: it.hash.to_vec() };
                        seen.entry(it.group).or_default().push(one);
                    }
                }
            }
        }
        verdicts.extend(seen.iter().map(|(group, seen)| (*group, compare(seen))));
        let apart = verdicts.iter().filter_map(|(group, verdict)| match verdict {
            Verdict::Apart { furthest } => Some(v1::GroupIndex { group: *group, index: furthest + ahead }),
            Verdict::Same { .. } | Verdict::Differs { .. } => None,
        });
        at = apart.collect();
        if at.is_empty() || seen.is_empty() {
            break;
        }
        ahead *= LOOKAHEAD_FACTOR;
    }
    print_verdicts(&verdicts, &missing, format)
}

fn print_verdicts(verdicts: &BTreeMap<u32, Verdict>, missing: &[String], format: Format) -> Result<ExitCode, Failure> {
    line(match format {
        Format::Json => json!({
            "groups": verdicts.iter().map(|(group, verdict)| of_verdict(*group, verdict)).collect::<Value>(),
            "missing": missing,
        })
        .to_string(),
        Format::Text => {
            let mut table = Table::new();
            table.load_style(presets::UTF8_FULL_CONDENSED).set_header(["group", "applied", "states", "verdict"]);
            for (group, verdict) in verdicts {
                let [applied, states, text] = table_cells(verdict);
                table.add_row([group.to_string(), applied, states, text]);
            }
            missing.iter().fold(table.to_string(), |text, why| format!("{text}\nnot compared: {why}"))
        }
    })?;
    if verdicts.values().any(|it| matches!(it, Verdict::Differs { .. })) {
        // The output already names the nodes and groups.
        return Ok(Code::Error.into());
    }
    let whole = !verdicts.is_empty() && verdicts.values().all(|it| matches!(it, Verdict::Same { .. }));
    Ok(if whole && missing.is_empty() { ExitCode::SUCCESS } else { Code::Unavailable.into() })
}

fn table_cells(verdict: &Verdict) -> [String; 3] {
    let short = |hash: &[u8]| hex::encode(&hash[..hash.len().min(8)]);
    match verdict {
        Verdict::Same { applied, hash } => [applied.to_string(), short(hash), "the same on all".to_owned()],
        Verdict::Differs { applied, states } => {
            let of = |(hash, nodes): &(Vec<u8>, BTreeSet<u64>)| format!("{} on {nodes:?}", short(hash));
            let states_text = states.iter().map(of).collect::<Vec<_>>().join(", ");
            [applied.to_string(), states_text, format!("DIFFERS: look at {:?}", outliers(states))]
        }
        Verdict::Apart { furthest } => {
            [furthest.to_string(), "-".to_owned(), "not compared: the log advances too fast, try again".to_owned()]
        }
    }
}

fn of_verdict(group: u32, verdict: &Verdict) -> Value {
    match verdict {
        Verdict::Same { applied, hash } => {
            json!({ "group": group, "verdict": "same", "applied": applied, "hash": hex::encode(hash) })
        }
        Verdict::Differs { applied, states } => json!({
            "group": group,
            "verdict": "differs",
            "applied": applied,
            "states": states.iter().map(|(hash, nodes)| json!({ "hash": hex::encode(hash), "nodes": nodes })).collect::<Value>(),
            "look_at": outliers(states),
        }),
        Verdict::Apart { furthest } => json!({ "group": group, "verdict": "apart", "applied": furthest }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_meta_state::{
        Directory,
        directory::{Cluster, DirectoryCommand},
    };
    use quarry_wire::{
        ids::{ClusterUuid, Generation},
        signed::SecretKey,
        units::LogTime,
    };

    /// A replica that applied these stamps.
    fn replica(node: u64, stamps: &[u64]) -> Seen {
        let mut state = Directory::new();
        let root = SecretKey::from_seed(&[1; 32]).public();
        let cluster = Cluster { uuid: ClusterUuid([7; 16]), generation: Generation(1), shards: 1, root };
        state.apply(LogTime(0), DirectoryCommand::InitCluster(cluster));
        for at in stamps {
            state.apply(LogTime(*at), DirectoryCommand::Tick);
        }
        Seen { node, applied: stamps.len() as u64, hash: state.hash().to_vec() }
    }

    #[test]
    fn equal_replicas_at_one_index_are_the_same() {
        let seen = [replica(1, &[5, 6]), replica(2, &[5, 6]), replica(3, &[5, 6])];
        assert_eq!(compare(&seen), Verdict::Same { applied: 2, hash: seen[0].hash.clone() });
    }

    #[test]
    fn a_diverged_replica_is_named() {
        // Node 2 applied a different command at the same index.
        let seen = [replica(1, &[5, 6]), replica(2, &[5, 9]), replica(3, &[5, 6])];
        let Verdict::Differs { applied, states } = compare(&seen) else { panic!("they differ") };
        assert_eq!((applied, outliers(&states)), (2, BTreeSet::from([2])));
        let text = table_cells(&Verdict::Differs { applied, states });
        assert_eq!(text[2], "DIFFERS: look at {2}");
        // A lagging node does not hide the divergence. Without a majority, both nodes are suspects.
        let seen = [replica(1, &[5]), replica(2, &[5, 9]), replica(3, &[5, 6])];
        let Verdict::Differs { states, .. } = compare(&seen) else { panic!("they differ") };
        assert_eq!(outliers(&states), BTreeSet::from([2, 3]));
    }

    #[test]
    fn replicas_at_different_indices_are_not_compared() {
        let seen = [replica(1, &[5, 6]), replica(2, &[5]), replica(3, &[5])];
        assert_eq!(compare(&seen), Verdict::Apart { furthest: 2 });
        assert_eq!(compare(&[]), Verdict::Apart { furthest: 0 });
    }
}
