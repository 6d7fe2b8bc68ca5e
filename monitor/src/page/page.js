// Polls status.json and redraws the page. Data enters the document only as text nodes.
"use strict";

const POLL_MS = 1000;
const SLOW_MS = 2000;
const TIMEOUT_MS = 10000;
const HISTORY_MS = { least: 60e3, most: 300e3 };
// A longer gap between two samples breaks a graph's line.
const GAP_MS = 3000;
const TIME_FORMAT = { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" };
const TONES = {
  healthy: "good", member: "good", running: "good", available: "good",
  degraded: "warn", frozen: "warn", leaving: "warn", recovering: "warn", evicted: "warn", unreachable: "warn",
  waiting: "warn", starting: "warn", restarting: "warn", stopping: "warn", unmanaged: "warn",
  "process to restart": "warn", "processes to restart": "warn",
  standby: "warn", disabled: "", unavailable: "",
};

const byId = (id) => document.getElementById(id);
const tone = (state) => TONES[state] ?? "bad";

function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children);
  return node;
}

function svgElement(tag, attributes) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  return node;
}

// Leaves unchanged content alone, so that a selection and the scroll position survive.
function fill(id, ...children) {
  const target = byId(id);
  const next = target.cloneNode(false);
  next.append(...children);
  if (!next.isEqualNode(target)) target.replaceChildren(...next.childNodes);
}

function bytes(amount) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; amount >= 1000 && unit < units.length - 1; unit++) amount /= 1024;
  return `${amount.toFixed(unit && amount < 100 ? 1 : 0)} ${units[unit]}`;
}

function duration(seconds) {
  if (seconds < 1e-3) return `${(seconds * 1e6).toFixed(0)} µs`;
  return seconds < 1 ? `${(seconds * 1e3).toFixed(seconds < 0.01 ? 1 : 0)} ms` : `${seconds.toFixed(1)} s`;
}

const byteRate = (amount) => `${bytes(amount)}/s`;
const rate = (count) => `${count > 0 && count < 10 ? count.toFixed(1) : Math.round(count).toLocaleString("en")}/s`;
const clock = (ms) => new Date(ms).toLocaleString(undefined, TIME_FORMAT);
const percent = (share) => `${(share * 100).toFixed(0)}%`;
const badge = (state) => element("span", `state ${tone(state)}`, state);
const keep = (text) => element("span", "keep", text);
const note = (text) => element("p", "note", text);

function table(titles, rows, ifEmpty) {
  if (!rows.length) return note(ifEmpty);
  const cell = (content, column) => {
    const node = element("td", "", content);
    node.dataset.label = titles[column];
    return node;
  };
  const head = element("thead", "", element("tr", "", ...titles.map((title) => element("th", "", title))));
  return element("table", "", head, element("tbody", "", ...rows.map((row) => element("tr", "", ...row.map(cell)))));
}

// The clipboard API needs HTTPS or localhost, and the page is usually served by neither.
function copyCommand({ target: button }) {
  if (!button.matches(".command button")) return;
  getSelection().selectAllChildren(button.previousSibling);
  document.execCommand("copy");
}

const problemPart = ({ prose, command }) =>
  prose ?? element("div", "command", element("code", "", command), element("button", "", "Copy"));

// Each problem is a list of parts.
function showHealth(state, summary, problems) {
  byId("health").className = tone(state);
  fill("state", state);
  fill("summary", summary);
  fill("problems", ...problems.map((parts) => element("li", "", ...parts.map(problemPart))));
  document.title = `${state.toUpperCase()} · lunfs ${byId("mount").textContent}`;
}

function showNodes(nodes, nodeRates, disks, roster, faults) {
  const isRefusing = (name) => faults.some(({ node, fault }) => node === name && fault.endsWith("to restart"));
  const memberState = (node) =>
    !node.reachable ? "unreachable" : isRefusing(node.name) ? "refuses changes" : "member";
  const states = (name, ...first) => element("span", "states", ...first, ...(roster.standby.includes(name) ? [badge("standby")] : []));
  const present = nodes.map((node) => {
    const rates = nodeRates.find(({ id }) => id === node.id);
    const figures = rates
      ? [byteRate(rates.read_bytes), byteRate(rates.written_bytes), percent(rates.lock_wait)]
      : ["–", "–", "–"];
    const disk = disks.find(({ id }) => id === node.id);
    figures.push(disk ? rate(disk.requests) + (disk.seconds === null ? "" : `, ${duration(disk.seconds)}`) : "–");
    return [node.name, [
      keep(node.name + (node.local ? " (this node)" : "")),
      states(node.name, badge(node.state === "member" ? memberState(node) : node.state)),
      keep(roster.versions[node.id] ?? "–"),
      keep(`${(node.heartbeat_age_ms / 1000).toFixed(1)} s ago`),
      ...figures.map(keep),
      node.addresses.join(", "),
    ]];
  });
  const offline = roster.offline.map(({ name, has_failed: hasFailed, since_s: since, version }) => [name, [
    keep(name),
    states(name, element("span", hasFailed ? "state bad" : "state", "offline")),
    keep(version),
    keep(`${clock(since * 1000)} (${hasFailed ? "failed" : "unmounted"})`),
    "", "", "", "", "",
  ]]);
  const rows = [...present, ...offline].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true })).map(([, row]) => row);
  const titles = ["Node", "State", "Version", "Last seen", "Read", "Write", "Lock wait", "Disk requests", "Addresses"];
  fill("nodes", table(titles, rows, "No membership information."));
}

// `series` has one or two pairs of a label and a key of the samples.
function graph(title, history, format, series) {
  const end = history.at(-1)?.time_ms ?? 0;
  const span = Math.min(Math.max(end - (history[0]?.time_ms ?? 0), HISTORY_MS.least), HISTORY_MS.most);
  const samples = history.filter((sample) => sample.time_ms >= end - span);
  const peak = Math.max(0, ...series.flatMap(([, key]) => samples.map((sample) => sample[key] ?? 0)));
  const svg = svgElement("svg", { viewBox: "0 0 300 100", preserveAspectRatio: "none", role: "img", "aria-label": title });
  const legend = element("p", "legend");
  series.forEach(([label, key], index) => {
    const color = ["first", "second"][index];
    let previous = -Infinity;
    const steps = samples.filter((sample) => sample[key] !== null).map((sample) => {
      const point = `${300 - (300 * (end - sample.time_ms)) / span},${98 - (96 * sample[key]) / (peak || 1)}`;
      const step = sample.time_ms - previous > GAP_MS ? `M${point}h0` : `L${point}`;
      previous = sample.time_ms;
      return step;
    });
    svg.append(svgElement("path", { d: steps.join(""), class: color }));
    const latest = samples.at(-1)?.[key] ?? null;
    legend.append(element("span", color, `${label} ${latest === null ? "–" : format(latest)}`));
  });
  const axis = [`last ${Math.round(span / 1000)} s`, `peak ${format(peak)}`].map((text) => element("span", "", text));
  return element("section", "", element("h2", "", title), legend, svg, element("p", "axis", ...axis));
}

// A mount that is not a cluster member has only its own figures.
function showGraphs(history, clusterHistory) {
  const [all, scope] = clusterHistory.length ? [clusterHistory, "all nodes"] : [history, "this node"];
  fill(
    "graphs",
    graph(`Throughput, ${scope}`, all, byteRate, [["read", "read_bytes"], ["write", "written_bytes"]]),
    graph(`Flushes and demotions, ${scope}`, all, rate, [["flushes", "flushes"], ["demotions", "demote_requests"]]),
    graph("Mean latency, this node", history, duration, [["request", "request_seconds"], ["disk", "disk_seconds"]]),
    graph("Requests, this node", history, rate, [["programs", "requests"], ["locks", "lock_requests"]]),
  );
}

function showPrograms({ programs, disks, unanswered }) {
  const rows = programs.slice(0, 8).map((it) => [
    keep(it.node),
    keep(it.user ?? "–"),
    keep(it.name ?? "–"),
    keep(it.process ?? "–"),
    keep(rate(it.requests)),
    keep(byteRate(it.bytes)),
    keep(percent(it.wait)),
    element("span", "path", `${it.call} ${it.path ?? `inode ${it.inode}`}`),
  ]);
  const titles = ["Node", "User", "Program", "PID", "Requests", "Data", "Time waiting", "Mostly for"];
  const missing = unanswered.length ? [note(`No figures from ${unanswered.join(", ")}: unreachable.`)] : [];
  fill("programs", table(titles, rows, disks.length ? "No requests." : "Measuring…"), ...missing);
}

function showLocks(locks, pathsHidden) {
  const subject = ({ path, kind, number }) => (path ? path + (kind === "inode" ? "" : ` (${kind})`) : `${kind} ${number}`);
  const holder = ({ node, mode }) => (mode ? `${node} (${mode === "EX" ? "write" : "read"})` : node);
  const waiter = ({ node, share, waiting_ms: ms }) =>
    `${node} ${percent(share)}${ms >= 100 ? ` (for ${duration(ms / 1000)})` : ""}`;
  const rows = locks.slice(0, 8).map((lock) => [
    element("span", "path", subject(lock)),
    lock.holders.map(holder).join(", ") || "–",
    lock.waiters.map(waiter).join(", ") || "–",
    keep(rate(lock.demote_rate)),
  ]);
  fill("locks", table(["File", "Held by", "Time spent waiting", "Asked for by peers"], rows, "No contention."));
  byId("hidden").hidden = !pathsHidden;
}

function showFaults(faults, pathsHidden) {
  const rows = faults.map(({ node, fault, detail, file }) => [keep(node), badge(fault), detail, file && element("span", "path", file)]);
  fill("faults", table(["Node", "Fault", "Detail", "File"], rows, ""));
  byId("faults-card").hidden = !faults.length;
  byId("faults-hidden").hidden = !pathsHidden;
}

function showSpace(space) {
  if (!space) return fill("space", note("Not available."));
  const used = space.size_bytes - space.free_bytes;
  const meter = Object.assign(element("meter"), { low: 0.8, high: 0.95, optimum: 0, value: used / (space.size_bytes || 1) });
  const text = `${bytes(used)} of ${bytes(space.size_bytes)} used, ${bytes(space.free_bytes)} free, `;
  fill("space", meter, element("p", "", `${text}${space.inodes_used.toLocaleString("en")} inodes`));
}

function showEvents(events) {
  const items = [...events].reverse().map(({ time_ms: time, text }) =>
    element("li", "", element("time", "", clock(time)), element("span", "", text)));
  fill("events", ...(items.length ? items : [element("li", "note", "No events.")]));
}

function show(snapshot) {
  const { status, space } = snapshot;
  const local = status.nodes.find((node) => node.local);
  fill("mount", snapshot.mount_point);
  const origin = [space?.label && `volume ${space.label}`, local && `seen from ${local.name}`];
  fill("origin", origin.filter(Boolean).join(" · "));
  showHealth(status.health, status.summary, snapshot.remedies);
  showFaults(snapshot.faults, snapshot.paths_hidden);
  showNodes(status.nodes, snapshot.node_rates, snapshot.usage.disks, snapshot.roster, snapshot.faults);
  showGraphs(snapshot.history, snapshot.cluster_history);
  showPrograms(snapshot.usage);
  showLocks(snapshot.locks, snapshot.paths_hidden);
  showSpace(space);
  const services = status.services.map((it) => [it.name, badge(it.state), it.node ?? "–", it.addresses.join(", ")]);
  fill("services", table(["Service", "State", "Owner", "Addresses"], services, "No services."));
  // A kill on the same host fences no other machine, so it would only mislead here.
  const methods = status.fencing.filter((it) => it.method !== "same host").map((it) => [keep(it.method), badge(it.problem ? "unavailable" : "available"), it.problem ?? ""]);
  fill("fencing", table(["Method", "State", "Reason"], methods, "No fencing information."));
  showEvents(snapshot.events);
}

// The token is in the fragment, which browsers send to no server and no log.
function headers() {
  const token = location.hash.match(/^#token=(.+)/)?.[1];
  return token ? { Authorization: `Bearer ${decodeURIComponent(token)}` } : {};
}

async function poll() {
  const main = document.querySelector("main");
  const slow = setTimeout(() => {
    main.className = "stale";
    showHealth("unknown", "the data below is out of date, because the status has not arrived yet", []);
  }, SLOW_MS);
  try {
    const response = await fetch("status.json", { headers: headers(), signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`HTTP status ${response.status}`);
    show(await response.json());
    main.className = "";
  } catch (error) {
    main.className = "stale";
    const prose = `The data below is out of date (${error.message}). The volume may be unmounted, or the node may be ` +
      "down. Open the page of another node.";
    showHealth("offline", "this node does not reply", [[{ prose }]]);
  }
  clearTimeout(slow);
  setTimeout(poll, POLL_MS);
}

byId("problems").addEventListener("click", copyCommand);
poll();
