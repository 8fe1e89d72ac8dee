"use strict";

const REFRESH_MS = 2000;
const STATUS_TIMEOUT_MS = 4000;
/** For requests that read the whole database. */
const SCAN_TIMEOUT_MS = 60_000;
/** A member that requires a certificate refuses the page of another member, and logs each attempt. */
const DETAILS_RETRY_MS = 60_000;
const PREFIXES_MAX = 20;
const KEYS_MAX = 100;
const VERSIONS_MAX = 100;
const TEXT_MAX = 300;
const NEXT_STEP = "Next: run provision status on a member's host. Without provision, see the server's log.";
const NO_LEADER = "There is no leader.";
const SPACE_STEP = "Next: delete keys that you do not need, and run provision defrag --recover-space. Without provision, "
  + "compact and defragment the store, and run holdfast alarm disarm.";
const SLASH = 0x2f;
const PERMISSION_DENIED = 7;
const UNAUTHENTICATED = 16;
/** What etcd says to somebody who has not signed in. */
const NO_USER = /user name is empty|invalid auth token/;

const at = (id) => document.getElementById(id);
let token = "";

class Refused extends Error {
  constructor({ code, message }) {
    super(message || "the member rejected the request");
    this.code = code;
    this.needsUser = code === UNAUTHENTICATED || NO_USER.test(this.message);
  }
}

/** Without a request (null), this is a GET. */
async function call(path, request = {}, { base = "", timeout = SCAN_TIMEOUT_MS } = {}) {
  const headers = token ? { Authorization: token } : {};
  const init = request ? { method: "POST", headers, body: JSON.stringify(request) } : {};
  const response = await fetch(base + path, { ...init, signal: AbortSignal.timeout(timeout) });
  const text = await response.text();
  if (response.ok) return JSON.parse(text);
  // The gateway refuses some certificates in plain words.
  throw new Refused(text.startsWith("{") ? JSON.parse(text) : { message: text });
}

const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
const toBytes = (base64 = "") => Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));
const toText = (bytes) => new TextDecoder().decode(bytes);

/** Control characters, and those that reverse the direction of text. */
const INVISIBLE = /[\p{Cc}\u202a-\u202e\u2066-\u2069]/u;
const NAMED_ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Formats bytes as `holdfast du` does, so that different keys never look the same. `kept` stays unescaped. */
function escaped(bytes, kept = "") {
  const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  const hex = (part) => Array.from(part, (byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");
  let text = "";
  for (let place = 0; place < bytes.length;) {
    const length = [0xc0, 0xe0, 0xf0].filter((lead) => bytes[place] >= lead).length + 1;
    const part = bytes.subarray(place, place + length);
    try {
      const letter = length === 1 && part[0] < 128 ? String.fromCharCode(part[0]) : strict.decode(part);
      text += kept.includes(letter) ? letter : NAMED_ESCAPES[letter] ?? (INVISIBLE.test(letter) ? hex(part) : letter);
      place += length;
    } catch {
      text += hex(part.subarray(0, 1));
      place += 1;
    }
  }
  return text;
}

/** The inverse of `escaped`. Any other backslash stands for itself. */
function unescaped(text) {
  const named = Object.fromEntries(Object.entries(NAMED_ESCAPES).map(([letter, escape]) => [escape, letter]));
  const parts = text.split(/(\\x[0-9a-fA-F]{2}|\\[\\nrt])/).map((part, index) => (
    index % 2 && !named[part] ? [parseInt(part.slice(2), 16)] : [...new TextEncoder().encode(named[part] ?? part)]
  ));
  return Uint8Array.from(parts.flat());
}

const shortened = (text) => (text.length > TEXT_MAX ? `${text.slice(0, TEXT_MAX)}…` : text);

function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let number = Number(bytes);
  let unit = 0;
  while (number >= 1024 && unit < units.length - 1) {
    number /= 1024;
    unit += 1;
  }
  return `${unit ? number.toFixed(1) : number} ${units[unit]}`;
}

const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const utc = (date) => date.toISOString().slice(0, 19).replace("T", " ");

const element = (name, properties) => Object.assign(document.createElement(name), properties);

/** A link to a key or prefix, which is in Base64. */
function link(key) {
  const text = escaped(toBytes(key));
  return element("a", { href: `#${encodeURIComponent(text)}`, textContent: shortened(text) });
}

/** An assignment would drop the selection, and screen readers would announce it. */
function write(id, text) {
  if (at(id).textContent !== text) at(id).textContent = text;
}

/** Replaces the rows of a table that differ. A cell is a text or an element, or one of them and a class. */
function fill(id, rows) {
  const headings = at(id).parentElement.querySelectorAll("th");
  const wanted = rows.map((cells) => {
    const row = document.createElement("tr");
    cells.forEach((cell, column) => {
      const [content, name] = Array.isArray(cell) ? cell : [cell, ""];
      const data = document.createElement("td");
      data.append(content);
      data.className = name;
      // Narrow screens show the heading in each cell.
      data.dataset.heading = headings[column].textContent;
      row.append(data);
    });
    return row;
  });
  const present = [...at(id).children];
  present.slice(wanted.length).forEach((row) => row.remove());
  wanted.forEach((row, index) => {
    if (!present[index]) at(id).append(row);
    else if (!present[index].isEqualNode(row)) present[index].replaceWith(row);
  });
}

const number = (value) => [Number(value ?? 0).toLocaleString("en"), "number"];

// Members and space

/** The details of other members by id, as far as this browser reaches them. They do not affect the headline. */
const details = new Map();
const pendingDetails = new Set();
const wasReached = new Set();

/** A status has only the version of etcd's API. */
const versionOf = (status, base = "") => call("/status/version", null, { base, timeout: STATUS_TIMEOUT_MS })
  .then(({ holdfast }) => holdfast, () => `API ${status.version}`);

async function fetchDetails(member) {
  if (pendingDetails.has(member.ID)) return;
  pendingDetails.add(member.ID);
  let found = null;
  for (const base of member.clientURLs ?? []) {
    const status = await call("/v3/maintenance/status", {}, { base, timeout: STATUS_TIMEOUT_MS }).catch((error) => {
      // A member forgets its simple tokens when it restarts.
      if (error.needsUser) found = { problem: "sign in again to see it" };
      return null;
    });
    // A URL such as localhost may lead this browser to another member.
    if (status?.header.member_id === member.ID) {
      found = { ...status, version: await versionOf(status, base) };
      break;
    }
  }
  details.set(member.ID, found);
  setTimeout(() => pendingDetails.delete(member.ID), found || wasReached.has(member.ID) ? 0 : DETAILS_RETRY_MS);
  if (found) wasReached.add(member.ID);
}

const nameOf = (member) => member.name || `${BigInt(member.ID).toString(16)} (not started)`;

function showMembers(members, own, down) {
  const statusOf = (member) => (member.ID === own.header.member_id ? own : details.get(member.ID));
  fill("members", members.map((member) => {
    if (down.includes(member)) return [nameOf(member), ["down", "bad"], "", "", ""];
    const role = member.isLearner ? "learner" : "follower";
    const cells = [nameOf(member), member.ID === own.leader ? "leader" : role];
    const status = statusOf(member);
    if (!status?.header) return [...cells, "", "", status === undefined ? "" : status?.problem ?? "this browser cannot reach it"];
    const newest = Math.max(...members.map((other) => Number(statusOf(other)?.raftIndex ?? 0)));
    const behind = newest - Number(status.raftAppliedIndex ?? 0);
    return [...cells, number(behind), [size(status.dbSize ?? 0), "number"], status.version];
  }));
}

const hasSpaceAlarm = (status) => (status.errors ?? []).some((error) => error.includes("alarm:NOSPACE"));

function showSpace(status, forecast) {
  const used = Number(status.dbSizeInUse ?? 0);
  const quota = Math.max(0, Number(status.dbSizeQuota ?? 0));
  // The alarm outlasts its cause, and the forecast then says that the quota is used up.
  const outlook = hasSpaceAlarm(status) ? "" : ` ${forecast.text}`;
  write("space", quota ? `${size(used)} of ${size(quota)} in use.${outlook}` : `${size(used)} in use.`);
  at("meter").hidden = !quota;
  at("meter").value = quota ? used / quota : 0;
}

function showSettings(settings) {
  const retention = settings.auto_compaction_retention;
  // The server counts in seconds. Larger units are used only where they are exact.
  const seconds = Number(retention.replace(/s$/, ""));
  let kept = `${retention} of history`;
  if (settings.auto_compaction_mode === "revision") kept = `${retention} revisions`;
  else if (seconds % 3600 === 0) kept = `${seconds / 3600}h of history`;
  else if (seconds % 60 === 0) kept = `${seconds / 60}m of history`;

  const sentences = [
    seconds === 0 ? "Automatic compaction is off." : `Automatic compaction keeps ${kept}.`,
    `The quota guard is ${settings.quota_guard === "true" ? "on" : "off"}.`,
    `The log level is ${settings.log_level}.`,
  ];
  if (!settings.last_reload_successful) sentences.push("The last reload was refused; the log says why.");
  write("settings", sentences.join(" "));
}

/** The sentences about the quota guard and the budgets. Only root may see their prefixes. */
async function describeRefusals({ guard, budget }) {
  if (!guard && !budget) return [];
  const { filling = [], budgets = [] } = await call("/v3/holdfast/conditions", {}, { timeout: STATUS_TIMEOUT_MS })
    .catch(() => ({}));
  // The guard's empty prefix stands for all keys.
  const below = (limits) => (limits.length > 0 && limits.every(({ prefix }) => prefix)
    ? ` below ${limits.map(({ prefix }) => escaped(toBytes(prefix))).join(", ")}`
    : "");
  const refused = below(filling.filter((prefix) => prefix.is_refused));
  const full = below(budgets.filter((usage) => usage.is_full)) || " below its prefix";
  return [
    ...(guard ? [`The store is nearly full, and the quota guard refuses writes${refused}.`] : []),
    ...(budget ? [`A full budget refuses writes${full}.`] : []),
  ];
}

/** The arguments of the last `showMembers`, for details that arrive later. */
let latest = null;

/** Updates the headline, the members and the space from what this page's own member reports. */
async function showCluster() {
  const quick = { timeout: STATUS_TIMEOUT_MS };
  const [own, { members }, { connected }, settings, refusals, forecast] = await Promise.all([
    call("/v3/maintenance/status", {}, quick),
    call("/v3/cluster/member/list", { linearizable: false }, quick),
    call("/status/peers", null, quick),
    call("/status/settings", null, quick),
    call("/status/refusals", null, quick),
    // It reads the disk, which may hang.
    call("/v3/holdfast/forecast", {}, quick).catch(() => ({ text: "The forecast is not available." })),
  ]);
  own.version = await versionOf(own);
  members.sort((left, right) => nameOf(left).localeCompare(nameOf(right), "en", { numeric: true }));
  const others = members.filter((member) => member.ID !== own.header.member_id);
  const down = others.filter((member) => !connected.includes(member.ID));
  const name = members.find((member) => !others.includes(member))?.name ?? "";

  const problems = [];
  if (!own.leader || own.leader === "0") problems.push(NO_LEADER);
  problems.push(...down.map((member) => `${nameOf(member)} is down or cut off from this member.`));
  if (settings.quota_guard === "true" && own.dbSizeQuota > 0 && Number(own.dbSizeInUse) >= Number(own.dbSizeQuota)) {
    problems.push("The database has exceeded its quota, and uses the reserve.");
  }
  for (const error of own.errors ?? []) {
    const [, id, alarm] = error.match(/^memberID:(\d+) alarm:(\w+)/) ?? [];
    const member = members.find(({ ID }) => ID === id);
    const place = member ? ` on ${nameOf(member)}` : "";
    if (alarm === "NOSPACE") problems.push(`Writes are refused, because of the alarm NOSPACE${place}.`);
    else if (alarm) problems.push(`Alarm ${alarm}${place}.`);
    else if (!error.endsWith("no leader")) problems.push(`${error}.`);
  }
  problems.push(...await describeRefusals(refusals));
  if (problems.length === 0) {
    // A member whose disk hangs, or whose leader has just frozen, still reports a leader.
    await call("/v3/cluster/member/list", { linearizable: true }, quick).catch(() => {
      problems.push("This member cannot complete a linearizable read.");
    });
  }

  at("title").textContent = document.title = `Holdfast ${name}`.trim();
  const next = hasSpaceAlarm(own) ? SPACE_STEP : NEXT_STEP;
  showState(problems.join(" ") || "All is well.", problems.length > 0, problems.length > 0 ? next : "");
  at("updated").textContent = `Last update: ${utc(new Date())} UTC`;
  showSpace(own, forecast);
  showSettings(settings);
  latest = [members, own, down];
  showMembers(...latest);
  for (const member of others) {
    if (down.includes(member)) details.delete(member.ID);
    else fetchDetails(member).then(() => showMembers(...latest));
  }
}

/** Fills a table as `holdfast du` does. Returns the totals. */
async function showUsage(id, prefix, isCurrent = () => true) {
  const { prefixes = [], more, all } = await call("/v3/holdfast/usage", { prefix: toBase64(prefix), top: PREFIXES_MAX });
  const row = (name, sum) => [
    name,
    [size(sum.bytes ?? 0), "number"],
    [size(sum.past_bytes ?? 0), "number"],
    number(sum.keys),
    number(sum.writes_last_minute),
  ];
  const rows = prefixes.map((sum) => row(sum.prefix ? link(sum.prefix) : "(no prefix)", sum));
  rows.push(row(Number(more ?? 0) ? `total, including ${more} more` : "total", all));
  if (isCurrent()) fill(id, rows);
  return all;
}

async function showPrefixes() {
  at("sizes").textContent = "Counting…";
  fill("prefixes", []);
  await showUsage("prefixes", []);
  at("sizes").textContent = `These sizes are from ${utc(new Date())} UTC.`;
}

// The history of a key

/** The first fields of each number with a length, in a message of protobuf. */
function fields(bytes) {
  const found = {};
  let place = 0;
  const varint = () => {
    let value = 0;
    for (let shift = 1; place < bytes.length; shift *= 128) {
      const byte = bytes[place++];
      value += (byte & 127) * shift;
      if (byte < 128) break;
    }
    return value;
  };
  while (place < bytes.length) {
    const tag = varint();
    if ((tag & 7) === 0) {
      varint();
    } else if ((tag & 7) === 2) {
      const length = varint();
      found[Math.floor(tag / 8)] ??= bytes.subarray(place, place + length);
      place += length;
    } else {
      break;
    }
  }
  return found;
}

/** The kind and name of an object of Kubernetes; null for other values. */
function kubernetesObject(bytes) {
  const none = new Uint8Array();
  if (toText(bytes.subarray(0, 4)) === "k8s\0") {
    const { 1: type = none, 2: object = none } = fields(bytes.subarray(4));
    const meta = fields(fields(object)[1] ?? none);
    return [fields(type)[2], meta[3], meta[1]].map((part) => toText(part ?? none));
  }
  try {
    const { apiVersion, kind, metadata } = JSON.parse(toText(bytes));
    return apiVersion && kind && metadata?.name ? [kind, metadata.namespace, metadata.name] : null;
  } catch {
    return null;
  }
}

/** A long value opens to its whole text. */
function shown(pair) {
  const bytes = toBytes(pair.value);
  const object = kubernetesObject(bytes);
  if (object) {
    const [kind, namespace, name] = object;
    return `${kind} ${namespace ? `${namespace}/` : ""}${name ?? ""}, ${size(bytes.length)}`;
  }
  const text = (part) => escaped(part, "\n\t\\");
  if (bytes.length <= TEXT_MAX) return text(bytes);

  const details = element("details");
  details.append(element("summary", { textContent: `${text(bytes.subarray(0, TEXT_MAX))}… (${size(bytes.length)})` }));
  details.addEventListener("toggle", () => details.append(text(bytes)), { once: true });
  return details;
}

let lookUps = 0;

/** Lists the next keys of a range. */
async function showKeys(range, isCurrent) {
  const { kvs = [], count } = await call("/v3/kv/range", { ...range, keys_only: true, limit: KEYS_MAX });
  if (!isCurrent()) return;
  const item = (content) => {
    const entry = element("li");
    entry.append(content);
    return entry;
  };
  at("keys").append(...kvs.map(({ key }) => item(link(key))));
  if (!(count > kvs.length)) return;

  const more = element("button", { type: "button", textContent: `Show the next of ${count - kvs.length} more` });
  const rest = { ...range, key: toBase64([...toBytes(kvs.at(-1).key), 0]) };
  more.addEventListener("click", () => {
    more.parentElement.remove();
    attempt(() => showKeys(rest, isCurrent), (error) => write("about", describe(error)));
  });
  at("keys").append(item(more));
}

/** The newest changes in a range, or of one key, and the last response. */
async function readChanges(request, isCurrent, isEnough = () => false) {
  const changes = [];
  let answer = {};
  do {
    answer = await call("/v3/holdfast/changes", { ...request, from: answer.next });
    changes.push(...(answer.changes ?? []));
  } while (answer.next && isCurrent() && !isEnough(changes));
  return { ...answer, changes };
}

/** Shows the sizes and the keys below a prefix that ends in a slash. Returns a sentence about them. */
async function showPrefix(prefix, isCurrent) {
  const range = { key: toBase64([...prefix, 0]), range_end: toBase64([...prefix.subarray(0, -1), SLASH + 1]) };
  const all = await showUsage("below", prefix, isCurrent);
  if (!isCurrent()) return "";
  at("usage").hidden = !Number(all.keys ?? 0) && !Number(all.past_bytes ?? 0);
  await showKeys(range, isCurrent);
  if (at("keys").childElementCount > 0) return "Keys with this prefix:";
  if (at("usage").hidden) return "";

  const keysOf = (changes) => new Set(changes.map(({ event }) => event.kv.key));
  const { changes } = await readChanges(range, isCurrent, (found) => keysOf(found).size >= KEYS_MAX);
  if (!isCurrent()) return "";
  for (const key of [...keysOf(changes)].slice(0, KEYS_MAX)) at("keys").appendChild(element("li")).append(link(key));
  return "All keys with this prefix are deleted. These still have a history:";
}

async function showHistory(text) {
  lookUps += 1;
  const own = lookUps;
  // Somebody may look for another key before a response arrives.
  const isCurrent = () => own === lookUps;
  at("about").textContent = text && "Loading…";
  at("keys").replaceChildren();
  at("usage").hidden = true;
  fill("versions", []);
  if (!text) return;

  // A user may have permission for this key alone.
  const key = unescaped(text);
  const ofPrefix = key.at(-1) === SLASH && await showPrefix(key, isCurrent).catch((error) => {
    if (error.code !== PERMISSION_DENIED) throw error;
  });
  const answer = await readChanges({ key: toBase64(key), newest: VERSIONS_MAX }, isCurrent);
  if (!isCurrent()) return;
  const { changes } = answer;
  fill("versions", changes.reverse().map(({ event: { type, kv }, second, user, is_upper_bound }) => {
    const time = second ? utc(new Date(second * 1000)) + (is_upper_bound ? " or earlier" : "") : "";
    const about = user ? `${time} by ${user}` : time;
    return [about, number(kv.mod_revision), type === "DELETE" ? ["key deleted", "deletion"] : [shown(kv), "value"]];
  }));

  const count = changes.length + Number(answer.left_out ?? 0);
  const all = counted(count, "change");
  const some = count > changes.length ? `The newest ${changes.length} of ${all}` : all;
  const compacted = Number(answer.compact_revision ?? 0);
  const before = compacted ? `; versions replaced before revision ${compacted} were compacted` : "";
  at("about").textContent = count > 0 ? `${some}${before}. Times are in UTC.` : ofPrefix || `No such key${before}.`;
}

// What the user does

function showState(text, isBad, next = "") {
  write("state", text);
  write("next", next);
  at("state").className = isBad ? "bad" : "";
}

function describe(error) {
  if (error.name === "TimeoutError") return "This member is not responding.";
  if (error.name === "TypeError") return `This member cannot be reached (${error.message}).`;
  return error.message;
}

function askToSignIn(text) {
  token = "";
  if (at("sign-in").hidden) showState(text, true);
  at("sign-in").hidden = false;
  at("content").hidden = at("session").hidden = true;
}

/** Nobody can sign in without a leader, so the form must not hide that. `/status/peers` needs no user. */
async function showLeaderless() {
  const { has_leader } = await call("/status/peers", null, { timeout: STATUS_TIMEOUT_MS });
  if (!has_leader) showState(NO_LEADER, true, NEXT_STEP);
  else if (at("state").textContent === NO_LEADER) showState("Sign in to continue.", true);
  return !has_leader;
}

/** Runs `work` and passes its error to `report`, unless the user must sign in. Returns whether it succeeded. */
async function attempt(work, report) {
  const usedToken = token;
  try {
    await work();
    return true;
  } catch (error) {
    if (error.needsUser) {
      // A request from before the sign-in says nothing about the new token.
      if (token !== usedToken) return false;
      askToSignIn(token ? "Your session has expired. Sign in again." : "Sign in to continue.");
    } else {
      report(error);
    }
    return false;
  }
}

function showKey() {
  let key = location.hash.slice(1);
  try {
    key = decodeURIComponent(key);
  } catch { /* A link that was written by hand, with a literal percent sign. */ }
  at("key").value = key;
  return attempt(() => showHistory(key), (error) => {
    const isDenied = error.code === PERMISSION_DENIED;
    at("about").textContent = isDenied ? "You do not have permission to read this key." : describe(error);
  });
}

const showSizes = () => attempt(showPrefixes, (error) => {
  at("sizes").textContent = error.code === PERMISSION_DENIED
    ? "This table requires permission to read all keys. For the sizes below your prefix, run: holdfast du PREFIX"
    : describe(error);
});

let isRefreshing = false;

async function refresh() {
  if (isRefreshing || document.hidden) return;
  isRefreshing = true;
  const isCurrent = await attempt(showCluster, (error) => showState(describe(error), true, NEXT_STEP));
  // It also succeeds once authentication is disabled.
  if (isCurrent) at("sign-in").hidden = true;
  else if (!at("sign-in").hidden) await showLeaderless().catch(() => {});
  isRefreshing = false;
  at("content").classList.toggle("stale", !isCurrent);
  if (isCurrent && at("content").hidden && at("sign-in").hidden) {
    at("content").hidden = false;
    // The table above the key changes its height.
    Promise.all([showSizes(), showKey()]).then(() => location.hash && at("history").scrollIntoView());
  }
}

async function signIn(name, password) {
  if (await showLeaderless()) return;
  ({ token } = await call("/v3/auth/authenticate", { name, password }));
  at("password").value = "";
  at("name").textContent = name;
  at("sign-in").hidden = true;
  at("session").hidden = false;
  at("state").focus();
  await refresh();
}

at("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  const [name, password] = [at("user").value, at("password").value];
  signIn(name, password).catch((error) => showState(describe(error), true));
});
at("sign-out").addEventListener("click", () => {
  for (const id of ["prefixes", "below", "keys", "versions"]) at(id).replaceChildren();
  askToSignIn("Sign in to continue.");
  at("user").focus();
});
at("look-up").addEventListener("submit", (event) => {
  event.preventDefault();
  const hash = `#${encodeURIComponent(at("key").value)}`;
  if (location.hash === hash) showKey();
  else location.hash = hash;
});
at("count").addEventListener("click", showSizes);
addEventListener("hashchange", () => {
  // The link that had the focus is about to disappear.
  if (document.activeElement !== at("key")) at("about").focus();
  showKey().then(() => at("history").scrollIntoView());
});
// A hidden tab is not updated, so it must not come back with an old verdict.
document.addEventListener("visibilitychange", () => {
  if (at("sign-in").hidden) showState("Loading…", false);
  refresh();
});
setInterval(refresh, REFRESH_MS);
refresh();
