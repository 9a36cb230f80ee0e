"use strict";
// Polls cluster.json while the page is visible and renders it. Data from nodes is always inserted as text.

const POLL_MS = 2000;
const TIMEOUT_MS = 8000;
const POINTS = 60;
// A member that lags the commit index by more entries gets a warning.
const LAG_ENTRIES = 1000;
const SILENT_MS = 3000;
const STATES = [
  ["committed", "committed"], ["pinned", "kept for pins"], ["granted", "granted"],
  ["resting", "quarantined"], ["free", "free"],
  ["transit", "in transit"], ["unlent", "not lent"],
];
const MAP_COLUMNS = 128;
const REGIONS_SHOWN_MAX = 12;
const RATES = [
  ["calls", "calls", "/s", count], ["commits", "commits", "/s", count], ["grants", "grants", "/s", count],
  ["refusals", "refusals", "/s", count], ["evicted_values", "evictions", "values/s", count], ["evicted_bytes", "evicted", "/s", bytes],
];

const byId = (id) => document.getElementById(id);
const trends = new Map(RATES.map(([key]) => [key, []]));
let before = null;
let lastAnswer = null;
let chosenNode = null;

function element(name, text, className) {
  const made = document.createElement(name);
  if (text !== undefined && text !== null) made.textContent = String(text);
  if (className) made.className = className;
  return made;
}

function count(value) {
  if (value >= 1e6) return (value / 1e6).toFixed(2) + " M";
  if (value >= 1e4) return (value / 1e3).toFixed(1) + " k";
  return value >= 100 || Number.isInteger(value) ? String(Math.round(value)) : value.toFixed(1);
}

function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (value >= 1024 && unit < units.length - 1) { value /= 1024; unit += 1; }
  return (value >= 100 || Number.isInteger(value) ? Math.round(value) : value.toFixed(1)) + " " + units[unit];
}

function table(id, heads, rows) {
  const head = element("tr");
  for (const [name, className] of heads) head.append(element("th", name, className));
  const drawn = rows.map((cells) => {
    const row = element("tr");
    cells.forEach((cell, at) => {
      const box = element("td", null, heads[at][1]);
      box.append(cell instanceof Node ? cell : document.createTextNode(cell === null || cell === undefined ? "–" : String(cell)));
      row.append(box);
    });
    return row;
  });
  byId(id).replaceChildren(head, ...drawn);
}

function bar(space, total, small) {
  const drawn = element("div", null, small ? "bar small" : "bar");
  const words = [];
  for (const [state, name] of STATES) {
    const held = space[state] || 0;
    if (held === 0) continue;
    words.push(name + " " + bytes(held));
    if (state === "unlent") continue;
    const part = element("span", null, state);
    part.style.width = (100 * held / Math.max(total, 1)) + "%";
    drawn.append(part);
  }
  const label = words.join(", ") || "nothing is lent";
  drawn.title = label;
  drawn.setAttribute("role", "img");
  drawn.setAttribute("aria-label", label);
  return drawn;
}

// Draws a region's memory map, with the cells in address order, row by row.
function map(found) {
  const drawn = element("canvas", null, "map");
  const cells = found.cells;
  drawn.width = Math.min(MAP_COLUMNS, cells.length);
  drawn.height = Math.ceil(cells.length / MAP_COLUMNS);
  const pen = drawn.getContext("2d");
  // A cell is the first letter of its state.
  const colour = new Map(STATES.map(([state]) => [state[0], getComputedStyle(document.querySelector("#legend ." + state)).backgroundColor]));
  for (let at = 0; at < cells.length; at += 1) {
    pen.fillStyle = colour.get(cells[at]);
    pen.fillRect(at % MAP_COLUMNS, Math.floor(at / MAP_COLUMNS), 1, 1);
  }
  drawn.title = "each cell shows the prevailing state of " + bytes(found.cell_bytes) + ", in address order";
  drawn.setAttribute("role", "img");
  drawn.setAttribute("aria-label", "map of the region, " + cells.length + " cells of " + bytes(found.cell_bytes));
  return drawn;
}

// Rates since the previous poll, summed over the meta nodes. A restarted node is skipped: its counters were reset.
function rates(cluster, at) {
  const now = new Map(cluster.metas.filter((meta) => meta.counters).map((meta) => [meta.node, flat(meta.counters)]));
  const found = {};
  for (const [key] of RATES) {
    found[key] = null;
    if (!before) continue;
    let gained = 0;
    for (const [node, counters] of now) {
      const earlier = before.counters.get(node);
      if (earlier && earlier.started_seconds === counters.started_seconds) gained += Math.max(0, counters[key] - earlier[key]);
    }
    found[key] = gained / ((at - before.at) / 1000);
  }
  before = { at, counters: now };
  return found;
}

function flat(counters) {
  const refusals = sum(Object.values(counters.refusals), Number);
  return { ...counters, refusals };
}

function line(points) {
  const svg = byId("line").content.firstElementChild.cloneNode(true);
  const top = Math.max(1, ...points);
  const shift = POINTS - points.length;
  const places = points.map((value, at) => (at + shift) + "," + (27 - 25 * value / top));
  svg.firstElementChild.setAttribute("points", places.join(" "));
  return svg;
}

function drawRates(found) {
  const cards = RATES.map(([key, name, unit, show]) => {
    const points = trends.get(key);
    if (found[key] !== null) points.push(found[key]);
    if (points.length > POINTS) points.shift();
    const card = element("div", null, "card");
    card.append(element("span", name, "name"));
    card.append(element("span", found[key] === null ? "…" : show(found[key]), "value"), " ", element("span", unit, "unit"));
    card.append(line(points));
    return card;
  });
  byId("rates").replaceChildren(...cards);
}

function ofNode(cluster, node) {
  const box = element("div", null, node.alive ? "node" : "node dead");
  const head = element("h3", "data node " + node.node);
  head.append(element("span", node.alive ? "alive" : "dead", node.alive ? "good" : "bad"));
  head.append(element("span", "heard " + (node.silent_ms / 1000).toFixed(1) + " s ago", node.silent_ms > SILENT_MS ? "warn" : "dim"));
  if (node.standing && node.standing !== "serving") head.append(element("span", node.standing, "warn"));
  if (node.revoked) head.append(element("span", "revoked", "bad"));
  head.append(element("span", node.address, "dim"));
  for (const [name, value] of Object.entries(node.labels || {})) head.append(element("span", name + " " + value, "dim"));
  if (node.journal && cluster.durable.length) {
    const tone = node.journal.state === "failed" ? "bad" : node.journal.state === "slow" || node.journal.damaged ? "warn" : "dim";
    head.append(element("span", "journal " + node.journal.summary, tone));
  }
  box.append(head);
  for (const region of node.regions) {
    const row = element("div", null, "region");
    const name = element("span", "r" + region.index + " · " + region.incarnation, "dim");
    name.title = "region " + region.index + ", incarnation " + region.incarnation;
    row.append(name, bar(region.space, region.bytes, false), element("span", bytes(region.bytes), "size"));
    box.append(row);
    if (region.map) {
      const below = element("div", null, "region");
      below.append(element("span"), map(region.map), element("span", bytes(region.map.cell_bytes) + " each", "size"));
      box.append(below);
    }
  }
  return box;
}

function tile(cluster, node) {
  const isAmiss = node.silent_ms > SILENT_MS || node.standing !== "serving" || node.journal?.state === "failed";
  const tone = node.standing === "decommissioned" ? "dead" : !node.alive || node.revoked ? "bad dead" : isAmiss ? "warn" : "";
  const drawn = element("button", node.node, "tile " + tone);
  const space = Object.fromEntries(STATES.map(([state]) => [state, sum(node.regions, (it) => it.space[state] || 0)]));
  drawn.append(bar(space, sum(node.regions, (it) => it.bytes), false));
  drawn.id = "tile-" + node.node;
  drawn.title = node.address + (node.alive ? "" : ", dead") + (node.standing === "serving" ? "" : ", " + node.standing);
  drawn.setAttribute("aria-pressed", String(node.node === chosenNode));
  drawn.addEventListener("click", () => {
    chosenNode = node.node === chosenNode ? null : node.node;
    drawMemory(cluster);
  });
  return drawn;
}

// A large cluster gets a tile per node, and the regions of the chosen one.
function drawMemory(cluster) {
  const all = cluster.data_nodes;
  const isLarge = sum(all, (node) => node.regions.length) > REGIONS_SHOWN_MAX && all.length > 1;
  const focused = document.activeElement.id;
  byId("tiles").replaceChildren(...(isLarge ? all.map((node) => tile(cluster, node)) : []));
  if (focused.startsWith("tile-")) byId(focused)?.focus({ preventScroll: true });
  const nodes = all.filter((node) => !isLarge || node.node === chosenNode).map((node) => ofNode(cluster, node));
  const hint = isLarge ? "Select a node to see its regions." : "No data node has registered yet.";
  byId("memory").replaceChildren(...(nodes.length ? nodes : [element("span", hint, "dim")]));
}

function drawShards(cluster) {
  const heads = [["shard"], ["source"], ["keys", "number"], ["grants", "number"], ["pins", "number"], ["committed", "number"], ["free", "number"], ["memory"]];
  table("shards", heads, cluster.shards.map((shard) => {
    const total = sum(Object.values(shard.space), Number);
    const source = element("span", "meta " + shard.told_by + (shard.leads ? "" : ", no leader"), shard.leads ? "plain" : "warn");
    return [shard.shard, source, count(shard.keys), count(shard.grants), count(shard.pins), bytes(shard.space.committed), bytes(shard.space.free), bar(shard.space, total, true)];
  }));
}

function drawDurable(cluster) {
  const counts = ["values", "under_replicated", "waiting", "lost", "orphans", "expired"];
  const heads = [["shard"], ...counts.map((key) => [key.replace("_", "-"), "number"]), ["recovering data nodes"]];
  table("durable", heads, cluster.durable.map((shard) => [shard.shard, ...counts.map((key) => count(shard[key])), shard.recovering.join(", ") || null]));
  byId("durable-section").hidden = cluster.durable.length === 0;
}

function drawObjects(cluster) {
  const states = ["pending", "manual", "uploading", "uploaded", "failed", "conflict", "never", "expired"];
  const numbers = [...states, "backlog", "staged", "oldest", "open puts", "tombstones"];
  const heads = [["shard"], ...numbers.map((name) => [name, "number"])];
  table("objects", heads, cluster.objects.map((shard) => [
    shard.shard, ...states.map((state) => count(shard.states[state].objects)), bytes(shard.backlog_bytes),
    bytes(shard.staged_bytes), duration(shard.oldest_due_ms),
    count(shard.sessions), count(shard.tombstones),
  ]));
  byId("objects-section").hidden = cluster.objects.length === 0;
}

function drawWeights(cluster) {
  const states = [["serving", ""], ["lagging", "warn"], ["refusing", "bad"], ["silent", "warn"]];
  const heads = [["model"], ["current version", "plain"], ["lost tags"], ...states.map(([state]) => [state, "number"])];
  table("weights", heads, cluster.models.map((model) => [
    model.namespace + "/" + model.model,
    model.current_lost ? element("span", model.current + " (lost)", "bad") : model.current || null,
    model.lost_tags.length ? element("span", model.lost_tags.join(", "), "bad") : null,
    ...states.map(([state, mark]) => element("span", count(model[state]), model[state] ? mark : "")),
  ]));
  byId("weights-section").hidden = cluster.models.length === 0;
}

function ofMember(member) {
  if (!member) return "not a member";
  if (member.role === null) return element("span", "silent", "bad");
  const label = element("span", null, "plain");
  label.append(element("span", member.role, member.role === "leader" ? "good" : member.role === "follower" ? "" : "warn"), " " + member.applied);
  if (member.lag > 0) label.append(element("span", " −" + member.lag, member.lag > LAG_ENTRIES ? "warn" : "dim"));
  label.title = ["term " + member.term, "last entry " + member.last_log, "committed " + member.committed, "applied " + member.applied, "snapshot " + member.snapshot].join(", ");
  return label;
}

function drawGroups(cluster) {
  const heads = [["group"], ["leader"], ["term", "number"], ["leaders seen", "number"], ["committed", "number"]];
  const metas = [...new Set(cluster.groups.flatMap((group) => group.members.map((member) => member.node)))].sort((one, other) => one - other);
  for (const node of metas) heads.push(["meta " + node + ": role, applied −lag", "plain"]);
  table("groups", heads, cluster.groups.map((group) => {
    const name = group.group === 0 ? "0 directory" : group.group;
    const leader = group.leader === null ? element("span", "none", "bad") : element("span", "meta " + group.leader, "plain");
    const seen = group.members.map((member) => member.elections).filter((it) => typeof it === "number");
    const members = metas.map((node) => ofMember(group.members.find((it) => it.node === node)));
    return [element("span", name, "plain"), leader, group.term, seen.length ? Math.max(...seen) : null, group.committed, ...members];
  }));
}

function drawMetas(cluster) {
  const heads = [["node"], ["address", "plain"], ["build", "plain"], ["leads", "number"], ["memory", "number"], ["up since", "plain"], [""]];
  table("metas", heads, cluster.metas.map((meta) => {
    const leads = cluster.groups.filter((group) => group.leader === meta.node).length;
    const counters = meta.counters;
    const since = counters ? new Date(counters.started_seconds * 1000).toISOString().slice(0, 19) + "Z" : null;
    const problem = element("span", meta.error || (meta.counters_error ? "no counters: " + meta.counters_error : meta.draining ? "draining: accepts no leadership" : ""), meta.error ? "bad" : "warn");
    return [element("span", "meta " + meta.node, "plain"), meta.address, meta.build, leads, counters ? bytes(counters.resident_bytes) : null, since, problem];
  }));
}

// The verdict of the rules of `raft-admin health`, and what else the page knows.
function problems(cluster) {
  if (!cluster.cluster) return { state: "bad", word: "no cluster yet", found: ["This node belongs to no cluster yet: bootstrap it."] };
  const further = [...cluster.object_problems];
  for (const group of cluster.groups) {
    for (const member of group.members.filter((it) => it.lag > LAG_ENTRIES)) {
      further.push("meta node " + member.node + " is " + member.lag + " entries behind in group " + group.group);
    }
  }
  const word = cluster.health.state === "healthy" && further.length ? "degraded" : cluster.health.state;
  const sentence = (text) => text[0].toUpperCase() + text.slice(1) + ".";
  const found = [...cluster.health.problems, ...further, ...cluster.journal_warnings, ...cluster.weights_warnings].map(sentence);
  return { state: { healthy: "good", degraded: "warn", unavailable: "bad" }[word], word, found };
}

function showState(state, word, found) {
  byId("state").className = state;
  byId("state").textContent = word;
  byId("problems").replaceChildren(...found.map((problem) => element("li", problem)));
  byId("problems").hidden = found.length === 0;
}

function draw(cluster, at) {
  const generation = cluster.cluster ? ", generation " + cluster.generation : "";
  byId("identity").textContent = "as seen by meta node " + cluster.node + " · " + (cluster.cluster || "no cluster") + generation;
  document.title = "Quarry: meta " + cluster.node;
  drawUsage(cluster, at);
  drawRates(rates(cluster, at));
  drawMemory(cluster);
  drawShards(cluster);
  drawDurable(cluster);
  drawObjects(cluster);
  drawWeights(cluster);
  drawGroups(cluster);
  drawMetas(cluster);
  const { state, word, found } = problems(cluster);
  showState(state, word, found);
}

async function poll() {
  if (document.hidden) return;
  try {
    const answer = await fetch("cluster.json", { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!answer.ok) throw new Error((await answer.text()).trim() || "status " + answer.status);
    const cluster = await answer.json();
    lastAnswer = performance.now();
    draw(cluster, lastAnswer);
  } catch (problem) {
    showState("bad", "this node does not answer", [String(problem.message || problem)]);
  }
}

async function watch() {
  await poll();
  byId("age").textContent = lastAnswer === null ? "" : "updated " + ((performance.now() - lastAnswer) / 1000).toFixed(0) + " s ago";
  setTimeout(watch, POLL_MS);
}

const legend = STATES.map(([state, name]) => {
  const item = element("li", null);
  item.append(element("i", null, state), name);
  return item;
});
byId("legend").replaceChildren(...legend);
watch();
