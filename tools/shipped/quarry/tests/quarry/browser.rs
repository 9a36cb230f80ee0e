//! Tests the status page in headless Chromium over its debugging pipe.
//!
//! `QUARRY_SCREENSHOT=FILE` saves a screenshot 1280 pixels wide; `cargo xtask screenshot` sets it.

use crate::{DEADLINE, eventually};
use quarry_client::{Client, Cluster, Key, NamespaceSpec, Options, PutItem};
use quarry_local::{LocalCluster, LocalSpec, PanicCheck};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    time::Duration,
};

/// Timeout of one request to Chromium.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

struct Browser {
    child: Child,
    orders: File,
    answers: Receiver<Value>,
    events: Vec<Value>,
    session: Option<String>,
    number: u64,
}

impl Browser {
    fn start(dir: &Path) -> Self {
        let found = ["chromium", "chromium-browser", "google-chrome"].into_iter().find(|name| {
            Command::new(name).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
        });
        let found = found.expect("Chromium is installed");
        let (orders, answers) = (dir.join("orders"), dir.join("answers"));
        for pipe in [&orders, &answers] {
            assert!(Command::new("mkfifo").arg(pipe).status().unwrap().success());
        }
        // The debugging pipe uses descriptors 3 and 4. The sandbox is off because tests run as root in containers; the
        // browser loads only the status page.
        let script = format!(
            "exec {found} --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-first-run --hide-scrollbars \
             --user-data-dir=\"$1/profile\" --remote-debugging-pipe 3<\"$1/orders\" 4>\"$1/answers\""
        );
        let mut command = Command::new("sh");
        command.args(["-c", &script, "sh"]).arg(dir).stdin(Stdio::null());
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let orders = File::options().write(true).open(orders).unwrap();
        let mut pipe = BufReader::new(File::open(answers).unwrap());
        let (sender, answers) = channel();
        std::thread::spawn(move || {
            let mut message = Vec::new();
            while pipe.read_until(0, &mut message).is_ok_and(|length| length > 0) {
                message.pop();
                let Ok(event) = serde_json::from_slice(&message) else { break };
                if sender.send(event).is_err() {
                    break;
                }
                message.clear();
            }
        });
        let mut browser = Self { child, orders, answers, events: Vec::new(), session: None, number: 0 };
        let target = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        let session = browser.call("Target.attachToTarget", &attach);
        browser.session = Some(session["sessionId"].as_str().unwrap().to_owned());
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), &json!({}));
        }
        browser
    }

    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.number += 1;
        let mut request = json!({ "id": self.number, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.orders.write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let event =
                self.answers.recv_timeout(REPLY_TIMEOUT).unwrap_or_else(|problem| panic!("{method}: {problem}"));
            if event["id"] == self.number {
                assert!(event["error"].is_null(), "{method}: {event}");
                return event["result"].clone();
            }
            self.events.push(event);
        }
    }

    /// The value of an expression in the page.
    fn value(&mut self, expression: &str) -> Value {
        let request = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let result = self.call("Runtime.evaluate", &request);
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].clone()
    }

    /// Exceptions and logged errors, including content security policy violations.
    fn complaints(&self) -> Vec<&Value> {
        let problem = |event: &&Value| match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => true,
            Some("Log.entryAdded") => event["params"]["entry"]["level"] == "error",
            _ => false,
        };
        self.events.iter().filter(problem).collect()
    }

    fn size(&mut self, width: u32, height: u32) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", &size);
    }

    fn screenshot(&mut self, file: &Path) {
        self.size(1280, 200);
        let height = self.value("document.documentElement.scrollHeight").as_u64().unwrap();
        self.size(1280, u32::try_from(height).unwrap());
        let shot = self.call("Page.captureScreenshot", &json!({ "format": "png" }));
        fs::write(file, base64(shot["data"].as_str().unwrap())).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _: io::Result<()> = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Decodes base64.
fn base64(text: &str) -> Vec<u8> {
    let (mut bytes, mut bits, mut held) = (Vec::new(), 0_u32, 0_u32);
    for letter in text.bytes().filter(|letter| *letter != b'=') {
        let digits = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let digit = digits.iter().position(|it| *it == letter).unwrap();
        held = (held << 6) | u32::try_from(digit).unwrap();
        bits += 6;
        if bits >= 8 {
            bits -= 8;
            bytes.push(u8::try_from((held >> bits) & 0xff).unwrap());
        }
    }
    bytes
}

/// Generates puts and deletes in a new namespace until dropped.
async fn load(cluster: Cluster, worker: usize) {
    let client = Client::connect(cluster, Options::default()).await.unwrap();
    let blocks = client.create_namespace(NamespaceSpec::cache(format!("blocks-{worker}"))).await.unwrap();
    for round in 0..usize::MAX {
        // Errors are ignored: the page only needs some traffic.
        let item = |part: usize| {
            let key = Key::new(format!("block-{round}-{part}")).unwrap();
            PutItem::create(key, vec![7; 1_000 * (1 + (round + part) % 60)])
        };
        let _ = blocks.put_many((0..16).map(item).collect()).await;
        // One lookup in four misses.
        let name = if round % 4 == 0 { "absent".to_owned() } else { format!("block-{round}-1") };
        let _ = blocks.get(name).await;
        if round % 3 == 0 {
            let _ = blocks.delete(format!("block-{}-0", round / 2)).await;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_browser_renders_the_cluster_and_escapes_node_data() {
    let dir = tempfile::tempdir().unwrap();
    let _panics = PanicCheck::new(dir.path());
    let mut browser = Browser::start(dir.path());
    let screenshot = std::env::var_os("QUARRY_SCREENSHOT");
    let spec =
        LocalSpec { region_bytes: vec![48 << 20, 32 << 20], ..LocalSpec::new(env!("CARGO_BIN_EXE_quarry").into()) };
    let mut cluster = LocalCluster::create(&dir.path().join("cluster"), spec).unwrap();
    cluster.start(DEADLINE).await.unwrap();
    let mut work = tokio::task::JoinSet::new();
    for worker in 0..4 {
        work.spawn(load(Cluster::from_file(cluster.cluster_file()).unwrap(), worker));
    }
    let first = cluster.metas()[0];
    let reply = quarry_admin::status(cluster.trust(), &cluster.address(first), DEADLINE).await.unwrap();

    browser.size(1280, 900);
    browser.call("Page.navigate", &json!({ "url": format!("http://{}/", reply.admin_address) }));
    eventually("the page to report a healthy cluster", || {
        (browser.value("document.getElementById('state')?.textContent") == "healthy").then_some(())
    })
    .await;
    let groups = browser.value("document.querySelectorAll('#groups tr').length - 1");
    assert_eq!(groups.as_u64(), Some(reply.groups.len() as u64));
    assert_eq!(browser.value("document.querySelectorAll('#memory .node').length"), 2);
    assert_eq!(browser.value("document.querySelectorAll('#memory .region .bar').length"), 4);
    assert_eq!(browser.value("document.querySelectorAll('#memory .region canvas.map').length"), 4);
    // The maps use at least two colours, all from the legend.
    let colours = "(() => { const seen = new Set(); \
        const known = new Set([...document.querySelectorAll('#legend i')].map((it) => getComputedStyle(it).backgroundColor)); \
        for (const map of document.querySelectorAll('canvas.map')) { \
            const data = map.getContext('2d').getImageData(0, 0, map.width, Math.max(1, map.height - 1)).data; \
            for (let at = 0; at < data.length; at += 4) seen.add('rgb(' + data[at] + ', ' + data[at + 1] + ', ' + data[at + 2] + ')'); } \
        return [seen.size, [...seen].filter((it) => !known.has(it))]; })()";
    eventually("the maps to show memory in use", || {
        let seen = browser.value(colours);
        assert_eq!(seen[1], json!([]), "colours missing from the legend");
        (seen[0].as_u64() >= Some(2)).then_some(())
    })
    .await;
    // Rates need two polls. A screenshot waits longer, to show a trend.
    let commits = "parseFloat(document.querySelectorAll('#rates .value')[1].textContent)";
    let polls = if screenshot.is_some() { 8 } else { 1 };
    eventually("the page to show commits", || {
        let seen = browser.value("trends.get('commits').length").as_u64() >= Some(polls);
        (seen && browser.value(commits).as_f64() > Some(0.0)).then_some(())
    })
    .await;
    eventually("the page to show the hit rate and the namespaces", || {
        let rate = browser.value("parseFloat(byId('hit-rate').textContent)").as_f64();
        let rows = browser.value("document.querySelectorAll('#namespaces tr').length - 1");
        (rate.is_some_and(|rate| 0.0 < rate && rate < 100.0) && rows == 4).then_some(())
    })
    .await;
    let headings = browser.value("[...document.querySelectorAll('h2')].map((it) => it.textContent)");
    let headings = headings.as_array().unwrap();
    assert_eq!(headings[..4], ["Health", "Hit rate", "Memory in use", "Oldest upload that is due"]);
    assert_eq!(headings.last().unwrap(), "Raft groups");
    if let Some(file) = screenshot {
        browser.screenshot(Path::new(&file));
    }

    // A fleet fits on a screen, and a click shows a node's regions.
    let fleet = "fetch('cluster.json').then((it) => it.json()).then((cluster) => { \
        const node = (_, at) => ({ ...cluster.data_nodes[0], node: 101 + at, alive: at !== 70 }); \
        draw({ ...cluster, data_nodes: Array.from({ length: 128 }, node) }, performance.now()); \
        const isCompact = byId('h-memory').parentElement.offsetHeight < 500; \
        document.querySelector('.tile.bad').click(); \
        return [byId('tiles').children.length, isCompact, document.querySelector('#memory h3').firstChild.data]; })";
    assert_eq!(browser.value(fleet), json!([128, true, "data node 171"]));

    // The page fits a phone screen; wide tables scroll on their own.
    browser.size(390, 800);
    assert!(browser.value("document.documentElement.scrollWidth").as_u64() <= Some(390));

    // Strings from nodes are rendered as text.
    let poisoned = "const bad = '<img src=x onerror=alert(1)><script>alert(2)</scr' + 'ipt>'; \
        draw({ node: 1, cluster: bad, generation: 1, build: bad, shards: [], \
               durable: [{ shard: 1, values: 1, under_replicated: 0, waiting: 0, lost: 0, orphans: 0, expired: 0, \
                           recovering: [bad] }], journal_warnings: [bad], weights_warnings: [bad], \
               models: [{ namespace: bad, model: bad, current: bad, current_lost: true, lost_tags: [bad], serving: 1, \
                          lagging: 1, refusing: 1, silent: 1 }], \
               health: { state: 'unavailable', problems: [bad] }, \
               objects: [{ shard: bad, states: new Proxy({}, { get: () => ({ objects: 1 }) }), backlog_bytes: 1, \
                           staged_bytes: 1, oldest_due_ms: 1, sessions: 1, tombstones: 1 }], object_problems: [bad], \
               groups: [{ group: 1, leader: null, term: 1, committed: 1, members: [{ node: 1, role: bad, lag: 0, applied: 1 }] }], \
               metas: [{ node: 1, address: bad, build: bad, error: bad, counters: null, counters_error: bad, \
                         namespaces: [{ name: bad, used_bytes: 1, lookups: 1, hits: 1 }] }], \
               data_nodes: [{ node: 101, address: bad, alive: false, silent_ms: 1, labels: { [bad]: bad }, \
                              journal: { state: bad, summary: bad }, \
                              regions: [{ index: 0, incarnation: bad, bytes: 1, space: {} }] }] }, performance.now())";
    // One expression draws and looks, because the page's next poll draws the real cluster again.
    let shown = "[document.querySelectorAll('img, body script, table script').length, \
        document.body.textContent.includes('onerror=alert(1)'), document.getElementById('state').textContent]";
    let found = browser.value(&format!("(() => {{ {poisoned}; return {shown}; }})()"));
    assert_eq!(found, json!([0, true, "unavailable"]));

    assert!(browser.complaints().is_empty(), "{:?}", browser.complaints());
    // The page reports when its node is down.
    drop(cluster);
    eventually("the page to report the node as down", || {
        (browser.value("document.getElementById('state').textContent") == "this node does not answer").then_some(())
    })
    .await;
}
