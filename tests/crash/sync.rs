//! Checks with strace that a quorum calls `fdatasync` before a write is acknowledged.

use quarry_proto::v1;
use quarry_tests::{
    Member, TestCluster, calls,
    cluster::{DIRECTORY, fresh_name, steady},
    soon,
    strace::Strace,
    wait::TIMEOUT,
};
use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

const TRACED: &str =
    "trace=pwrite64,pwritev,write,writev,sendto,sendmsg,read,readv,recvfrom,recvmsg,fdatasync,fsync,sync_file_range";

/// A running strace of one process.
struct Trace {
    strace: Strace,
    file: PathBuf,
}

impl Trace {
    /// Attaches to all threads of a process.
    async fn attach(pid: u32, file: PathBuf) -> Self {
        let strace = Strace::attach(pid, &file, &["-y", "-T", "-ttt", "-s", "200000", "-e", TRACED]).await;
        Self { strace, file }
    }

    /// Detaches and returns the traced calls.
    async fn end(self) -> Vec<Call> {
        self.strace.detach().await;
        parse(&self.file)
    }
}

/// One system call.
#[derive(Clone, Debug)]
struct Call {
    name: String,
    /// The target of the file descriptor: a path or `socket:[inode]`.
    file: String,
    /// Seconds since 1970.
    began: f64,
    ended: f64,
    text: String,
    succeeded: bool,
}

impl Call {
    fn receives(&self) -> bool {
        matches!(&self.name[..], "read" | "readv" | "recvfrom" | "recvmsg") && self.is_socket()
    }
    fn sends(&self) -> bool {
        matches!(&self.name[..], "write" | "writev" | "sendto" | "sendmsg") && self.is_socket()
    }
    fn is_socket(&self) -> bool {
        self.file.starts_with("socket:") || self.file.starts_with("TCP")
    }
    fn stores(&self, below: &Path) -> bool {
        matches!(&self.name[..], "pwrite64" | "pwritev" | "write" | "writev")
            && Path::new(&self.file).starts_with(below)
    }
}

fn parse(file: &Path) -> Vec<Call> {
    let text = String::from_utf8_lossy(&std::fs::read(file).unwrap()).into_owned();
    let mut open: HashMap<String, Call> = HashMap::new();
    let mut calls = Vec::new();
    for line in text.lines() {
        // strace pads thread ids to a common width.
        let Some((thread, rest)) = line.trim_start().split_once(char::is_whitespace) else { continue };
        let Some((at, rest)) = rest.trim_start().split_once(char::is_whitespace) else { continue };
        let Ok(at) = at.parse::<f64>() else { continue };
        let rest = rest.trim_start();
        if let Some(resumed) = rest.strip_prefix("<... ") {
            let Some(mut call) = open.remove(thread) else { continue };
            call.text.push_str(resumed);
            call.ended = at;
            call.succeeded = !resumed.contains(") = -1");
            calls.push(call);
            continue;
        }
        let Some((name, arguments)) = rest.split_once('(') else { continue };
        let file = arguments.split_once('<').and_then(|(_, rest)| rest.split_once('>')).map_or("", |(file, _)| file);
        let spent = rest.rsplit_once('<').and_then(|(_, spent)| spent.strip_suffix('>')?.parse::<f64>().ok());
        let call = Call {
            name: name.to_owned(),
            file: file.to_owned(),
            began: at,
            ended: at + spent.unwrap_or(0.0),
            text: arguments.to_owned(),
            succeeded: !rest.contains(") = -1"),
        };
        if rest.ends_with("<unfinished ...>") {
            open.insert(thread.to_owned(), call);
        } else {
            calls.push(call);
        }
    }
    calls.sort_by(|one, other| one.began.total_cmp(&other.began));
    calls
}

/// Returns when a write that contains `name` became durable under `folder`: the end of the first successful sync of
/// that file that began after the write.
fn durable_at(calls: &[Call], name: &str, folder: &Path) -> Option<f64> {
    let stored = calls.iter().filter(|call| call.stores(folder) && call.succeeded && call.text.contains(name));
    let synced = |stored: &Call| {
        let after = |call: &&Call| {
            matches!(&call.name[..], "fdatasync" | "fsync")
                && call.succeeded
                && call.file == stored.file
                && call.began >= stored.ended
        };
        calls.iter().find(after).map(|call| call.ended)
    };
    stored.filter_map(synced).min_by(f64::total_cmp)
}

#[tokio::test]
async fn fdatasync_precedes_the_acknowledgement_on_a_quorum() {
    // TLS would hide the payloads from the trace.
    let cluster = TestCluster::start_with(|spec| {
        steady(spec);
        spec.plaintext = true;
    })
    .await;
    let folder = tempfile::tempdir().unwrap();
    let leader = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    let mut traces: Vec<(Member, Trace)> = Vec::new();
    for meta in cluster.metas() {
        let trace = Trace::attach(cluster.pid(meta).unwrap(), folder.path().join(meta.to_string())).await;
        traces.push((meta, trace));
    }
    let raw = cluster.raw().await;
    // Leadership may have moved while strace attached. A failed attempt may have taken its name.
    let (leader, name, reply) = soon("a traced leader answers", async || {
        let name = fresh_name("traced");
        let leader = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap_or(leader);
        let applied_ms = raw.describe().await.groups.iter().find(|it| it.group == DIRECTORY)?.applied_ms;
        let request = v1::CreateNamespaceRequest {
            request: Some(v1::RequestId { applied_ms, random: quarry_tests::seed::random() }),
            name: name.clone(),
            class: v1::Class::Cache.into(),
            copies: 2,
            least: 0,
            quota_bytes: 0,
        };
        let mut control = calls::control(&cluster.address(leader)).await.ok()?;
        let reply = calls::reply(control.create_namespace(request)).await.ok()?;
        Some((leader, name, reply))
    })
    .await;
    assert_eq!(reply.namespace.unwrap().name, name);
    // Wait until the slower follower has stored the entry too.
    cluster.assert_converged().await;
    // It may apply the entry before it syncs it.
    for (meta, trace) in &traces {
        let folder = cluster.member_dir(*meta).join("data");
        soon(format!("{meta} syncs the entry"), async || durable_at(&parse(&trace.file), &name, &folder)).await;
    }
    let mut seen = HashMap::new();
    for (meta, trace) in traces {
        seen.insert(meta, trace.end().await);
    }
    let leader_calls = &seen[&leader];
    let named = |call: &&Call| call.text.contains(&name);
    for (meta, calls) in &seen {
        for call in calls.iter().filter(named) {
            eprintln!("{meta} {:.6} to {:.6}: {} on {}", call.began, call.ended, call.name, call.file);
        }
    }
    let request = leader_calls.iter().find(|call| call.receives() && named(call)).expect("the request is seen");
    let acknowledgement = leader_calls
        .iter()
        .find(|call| call.sends() && call.file == request.file && named(call))
        .expect("the acknowledgement is seen on the connection of the request");
    assert!(request.began < acknowledgement.began);
    let mut durable = Vec::new();
    for (meta, calls) in &seen {
        let folder = cluster.member_dir(*meta).join("data");
        let at =
            durable_at(calls, &name, &folder).unwrap_or_else(|| panic!("{meta} did not store and sync the command"));
        assert!(at > request.began);
        durable.push((at, *meta));
    }
    durable.sort_by(|one, other| one.0.total_cmp(&other.0));
    let quorum_at = durable[1].0;
    assert!(
        quorum_at <= acknowledgement.began,
        "acknowledged at {:.6}, on the disks of a quorum at {quorum_at:.6}: {durable:?}",
        acknowledgement.began
    );
    // Sled's own flush does not survive power loss, so an explicit `fdatasync` is required.
    assert!(leader_calls.iter().any(|call| call.name == "fdatasync" && call.succeeded));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_joins_interrupted_system_calls() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("trace");
        let text = "7     100.000001 pwrite64(5</d/db>, \"..name..\", 8, 0) = 8 <0.000010>\n\
                    7 100.000020 fdatasync(5</d/db> <unfinished ...>\n\
                    8 100.000030 sendto(9<socket:[4]>, \"name\", 4, 0, NULL, 0) = 4 <0.000001>\n\
                    7 100.000040 <... fdatasync resumed>) = 0 <0.000020>\n";
        std::fs::write(&file, text).unwrap();
        let calls = parse(&file);
        let at = durable_at(&calls, "name", Path::new("/d")).unwrap();
        let sent = calls.iter().find(|call| call.sends()).unwrap();
        assert!((at - 100.000_040).abs() < 1e-7 && at > sent.began, "the early acknowledgement is detected");
        std::fs::write(&file, text.replace(") = 0 ", ") = -1 EIO (Input/output error) ")).unwrap();
        assert_eq!(durable_at(&parse(&file), "name", Path::new("/d")), None);
    }
}
