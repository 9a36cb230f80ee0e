//! A writer process that the `faults` and `abuse` suites stop and kill. It reads one JSON command per line and reports
//! its progress as JSON events.

use quarry_fabric::OperationError;
use quarry_proto::v1::commit_outcome::Code;
use quarry_tests::{
    raw::{Armed, Framed, GrantParams, Granted, RawWriter},
    seed::pattern,
};
use quarry_wire::ids::{NamespaceId, NodeId};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    io::{BufRead as _, Write as _},
    path::Path,
    time::Duration,
};

/// Write timeout, long enough to outlast a SIGSTOP.
const LONG_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // A stopped process would otherwise outlive the test.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .expect("the parent death signal can be set");
    let cluster_file = std::env::args().nth(1).expect("the cluster file is the first argument");
    let mut raw = RawWriter::connect(Path::new(&cluster_file)).await;
    let mut granted: Option<Granted> = None;
    let mut armed: BTreeMap<NodeId, Armed> = BTreeMap::new();
    let mut written: Option<Framed> = None;
    emit(&json!({"event": "ready"}));
    for line in std::io::stdin().lock().lines() {
        let line = line.expect("stdin is readable");
        let command: Value = serde_json::from_str(&line).expect("commands are JSON");
        let number = |name: &str| command[name].as_u64().unwrap_or_else(|| panic!("{name} is missing in {command}"));
        let small = |name: &str| u32::try_from(number(name)).expect("the number fits in u32");
        match command["do"].as_str() {
            Some("grant") => {
                let params = GrantParams {
                    namespace: NamespaceId(small("namespace")),
                    slot_size: small("slot_size"),
                    slots: small("slots"),
                    ttl: Duration::from_millis(number("ttl_ms")),
                    avoid: Vec::new(),
                };
                let new = raw.grant(&params).await.expect("there is space for the grant");
                let holders: Vec<Value> = new.grant.holders.iter().map(|holder| {
                    json!({"node": holder.region.node.0, "base": holder.base.0, "region": holder.region.index.0})
                }).collect();
                let sequence = new.grant.id.sequence;
                emit(&json!({
                    "event": "granted",
                    "writer": raw.id.to_string(),
                    "generation": sequence.generation.0,
                    "sequence": sequence.number,
                    "holders": holders,
                }));
                granted = Some(new);
            }
            Some("arm") => {
                armed = raw.arm_all(granted.as_ref().expect("a grant command came first")).await;
                for armed in armed.values() {
                    raw.write(armed, 0, &[0]).await.expect("an armed slab can be written");
                }
                emit(&json!({"event": "armed"}));
            }
            Some("write") => {
                let granted = granted.as_ref().expect("a grant command came first");
                let armed = &armed[&NodeId(number("node"))];
                let length = usize::try_from(granted.grant.slab_bytes()).expect("a slab fits in memory");
                let bytes = vec![u8::try_from(number("byte")).expect("the number fits in u8"); length];
                emit(&json!({"event": "writing"}));
                let result = raw.write_to(&armed.lane, armed.key, armed.base, &bytes, LONG_TIMEOUT).await;
                let (ok, why) = match &result {
                    Ok(()) => (true, String::new()),
                    Err(error) => (false, kind(error).to_owned()),
                };
                emit(&json!({"event": "written", "ok": ok, "why": why}));
            }
            Some("value") => {
                let granted = granted.as_ref().expect("a grant command came first");
                let payload =
                    pattern(number("seed"), usize::try_from(number("bytes")).expect("the length fits in usize"));
                let key = command["key"].as_str().expect("the command names a key");
                let frame = raw.frame(granted, 0, key, &payload);
                raw.write_frame(granted, &armed, &frame).await;
                written = Some(frame);
                emit(&json!({"event": "value"}));
            }
            Some("commit") => {
                let granted = granted.as_ref().expect("a grant command came first");
                let entry = written.as_ref().expect("a value is written").entry.clone();
                emit(&json!({"event": "committing"}));
                let outcomes = raw.commit(NodeId(number("node")), granted, armed.keys().copied(), vec![entry]).await;
                let code = outcomes.expect("the holder answers")[0].code();
                emit(&json!({"event": "committed", "ok": code == Code::Committed}));
            }
            other => panic!("unknown command {other:?}"),
        }
    }
}

fn emit(event: &Value) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{event}").and_then(|()| out.flush()).expect("stdout is open");
}

const fn kind(error: &OperationError) -> &'static str {
    match error {
        OperationError::Deadline => "deadline",
        OperationError::NotStarted => "not started",
        OperationError::Closed => "closed",
        OperationError::Failed { .. } => "failed",
        _ => "invalid",
    }
}
