"use strict";
// Draws the first answers of the page, and the table of namespaces. It uses the helpers of page.js.

const WINDOW_MS = 60000;
const COUNTS = ["lookups", "hits", "limited_lookups", "stored_bytes", "evicted_bytes", "victims", "victim_age_ms"];

// What the counts have gained between the recent polls.
let gains = [];
let lastCounts = null;

function percent(part, whole) {
  return whole > 0 ? (100 * part / whole).toFixed(1) + " %" : null;
}

function duration(ms) {
  const seconds = ms / 1000;
  if (seconds < 120) return seconds.toFixed(0) + " s";
  return seconds < 7200 ? (seconds / 60).toFixed(0) + " min" : (seconds / 3600).toFixed(1) + " h";
}

function sum(items, of) {
  return items.reduce((total, item) => total + of(item), 0);
}

// A meta node that was missing from the previous poll adds nothing, and neither does one that has restarted.
function recordGains(metas, at) {
  const counts = new Map(metas.map((meta) => [meta.node, new Map(meta.namespaces.map((it) => [it.name, it]))]));
  if (lastCounts) {
    const gained = metas.filter((meta) => lastCounts.counts.has(meta.node)).flatMap((meta) => meta.namespaces.map((now) => {
      const earlier = lastCounts.counts.get(meta.node).get(now.name) || {};
      return { name: now.name, ...Object.fromEntries(COUNTS.map((key) => [key, Math.max(0, now[key] - (earlier[key] || 0))])) };
    }));
    gains = [...gains.filter((it) => at - it.from <= WINDOW_MS), { from: lastCounts.at, gained }];
  }
  lastCounts = { at, counts };
}

// The namespaces, largest first, each with its counts since the start and in the recent polls.
function usage(cluster, at) {
  const metas = cluster.metas.filter((meta) => meta.namespaces);
  recordGains(metas, at);
  const total = metas.flatMap((meta) => meta.namespaces);
  const recent = gains.flatMap((it) => it.gained);
  const sums = (rows, name, keys) => {
    const own = rows.filter((it) => it.name === name);
    return Object.fromEntries(keys.map((key) => [key, sum(own, (it) => it[key])]));
  };
  const namespaces = [...new Set(total.map((it) => it.name))]
    .map((name) => ({ name, total: sums(total, name, ["used_bytes", ...COUNTS]), recent: sums(recent, name, COUNTS) }))
    .sort((one, other) => other.total.used_bytes - one.total.used_bytes);
  return { namespaces, ms: gains.length ? at - gains[0].from : 0 };
}

function drawNamespaces({ namespaces, ms }, memory) {
  const numbers = ["memory", "lookups/s", "hits", "hits since start", "limited since start", "stored/s", "evicted/s", "victims' age"];
  const rate = (value, show) => ms > 0 ? show(value * 1000 / ms) : null;
  const age = (counts) => counts.victims ? duration(counts.victim_age_ms / counts.victims) : null;
  table("namespaces", [["namespace"], ["share of all memory"], ...numbers.map((name) => [name, "number"])], namespaces.map(({ name, total, recent }) => [
    name, bar({ committed: total.used_bytes }, memory, true), bytes(total.used_bytes), rate(recent.lookups, count),
    percent(recent.hits, recent.lookups), percent(total.hits, total.lookups),
    element("span", count(total.limited_lookups), total.limited_lookups ? "warn" : ""),
    rate(recent.stored_bytes, bytes), rate(recent.evicted_bytes, bytes),
    age(recent.victims ? recent : total),
  ]));
  byId("namespaces-section").hidden = namespaces.length === 0;
}

function drawHitRate({ namespaces, ms }) {
  const span = sum(namespaces, (it) => it.recent.lookups) > 0 ? "recent" : "total";
  const [hits, lookups] = ["hits", "lookups"].map((key) => sum(namespaces, (it) => it[span][key]));
  const when = span === "recent" ? " in the last " + duration(ms) : " since the meta nodes started";
  byId("hit-rate").textContent = percent(hits, lookups) || "–";
  byId("hit-basis").textContent = lookups ? "of " + count(lookups) + " lookups" + when : "no lookups yet";
}

function drawUsage(cluster, at) {
  const used = usage(cluster, at);
  const alive = cluster.data_nodes.filter((node) => node.alive);
  const memory = sum(alive.flatMap((node) => node.regions), (region) => region.bytes);
  const answering = cluster.metas.filter((meta) => !meta.error);
  const expected = cluster.data_nodes.filter((node) => node.alive || node.standing !== "decommissioned");
  byId("nodes").textContent = alive.length + " of " + expected.length + " data nodes, " + answering.length + " of " + cluster.metas.length + " meta nodes";
  drawHitRate(used);
  const largest = used.namespaces.find((it) => it.total.used_bytes > 0);
  byId("in-use").textContent = percent(sum(used.namespaces, (it) => it.total.used_bytes), memory) || "–";
  byId("largest").textContent = "of " + bytes(memory) + (largest ? "; " + largest.name + " has " + bytes(largest.total.used_bytes) : "");
  const oldest = Math.max(0, ...cluster.objects.map((shard) => shard.oldest_due_ms));
  const backlog = sum(cluster.objects, (shard) => shard.backlog_bytes);
  const isUnknown = cluster.objects.length === 0 && cluster.object_problems.length > 0;
  byId("oldest-due").textContent = isUnknown ? "unknown" : oldest || backlog ? duration(oldest) : "none";
  byId("backlog").textContent = isUnknown ? "" : bytes(backlog) + " to upload";
  drawNamespaces(used, memory);
}
