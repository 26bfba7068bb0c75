// The console's entry point: polls the cluster and renders its state.

import { chart } from './chart.js';
import { Cluster, HOME, HttpError, sleep } from './cluster.js';
import { showDialog } from './dialog.js';
import { $, bytes, duration, h, round, show, time } from './dom.js';
import { History, aggregate, parse, quantile } from './metrics.js';
import { Key } from './key.js';
import { health, mode, table, warnings } from './members.js';
import { Ring } from './ring.js';
import { t, translate } from './texts.js';

const POLL_INTERVAL_MS = 2000;
const KEYS_SHOWN = 10;
const EVENTS_MAX = 500;
const EVENT_RETENTION_MS = 3_600_000;

const cluster = new Cluster();
const histories = new Map();
const events = [];
/** The members, as seen by the connected node. */
let members = [];
let chosen = null;
/** When the current membership change was first observed, and how long the ring took to converge. */
let change = { since: null, agreedAfter: null };
let hottest = [];
let slowest = [];
/** Null until the user requests a scan. */
let largest = null;
let breakdown = null;
/** When a member was first suspected, and the members that have been since. Reset once their replicas are repaired or lost. */
let incident = null;

const ring = new Ring($('ring'), choose);
const key = new Key(cluster, showDialog);

function choose(name) {
  chosen = name;
  drawMembers();
}

// --- events and polling ---

function onEvent(kind, data) {
  const now = Date.now();
  if (kind === 'snapshot') {
    setMembers(data.members);
    // After a failover, the new node replays the same events.
    if (!events.length) for (const past of data.recent) recordEvent(past.event, past, Date.parse(past.time));
  } else if (kind.startsWith('member_')) {
    const member = members.find(({ node_id }) => node_id === data.node_id);
    if (member && data.status) member.status = data.status;
    if (kind === 'member_suspect') (incident ??= { since: now, suspects: new Set() }).suspects.add(data.node_id);
    if (kind !== 'member_reachable' && kind !== 'member_unreachable') change.since ??= now;
  }
  if (kind === 'ring_changed') change.since ??= now;
  recordEvent(kind, data, now);
  if (kind === 'sync_done' && incident) {
    // With as many suspects as replicas, a loss may still follow.
    const owners = events.find((event) => event.kind === 'ring_changed')?.data.members;
    const isIntact = members.every(({ copies }) => !(copies > owners || copies <= incident.suspects.size)) && !hasLoss();
    if (isIntact) events.unshift({ kind: 'repaired', data: { seconds: (now - incident.since) / 1000 }, at: now });
    incident = null;
  }
  while (events.length > EVENTS_MAX || events.at(-1)?.at < now - EVENT_RETENTION_MS) events.pop();
  draw();
  fetchMembers().catch(() => {});
  compareRings();
}

function recordEvent(kind, data, at) {
  // Most syncs transfer nothing and are not worth showing.
  if (kind !== 'sync_started' && data.keys !== 0) events.unshift({ kind, data: { node_id: nameOf(cluster.base), ...data }, at });
}

function hasLoss() {
  return events.some(({ kind, at }) => kind === 'keys_lost' && at > Date.now() - EVENT_RETENTION_MS);
}

function nameOf(origin) {
  return members.find(({ address }) => origin.endsWith(`//${address}`))?.node_id ?? origin;
}

function setMembers(list) {
  members = list.sort((one, other) => one.node_id.localeCompare(other.node_id, 'en', { numeric: true }));
  cluster.dead = members.filter((member) => member.status === 'unhealthy').map((member) => member.address);
  cluster.addresses = members.filter((member) => member.status === 'healthy').map((member) => member.address);
}

async function fetchMembers() {
  setMembers(Object.values((await cluster.json('/admin/nodes')).nodes));
  draw();
}

/** The connected node collects the metrics of the other members. */
async function fetchMetrics() {
  const text = await (await cluster.request('/metrics?cluster=true', { timeout: 3000 })).text();
  for (const [name, series] of parse(text)) {
    if (!histories.has(name)) histories.set(name, new History());
    histories.get(name).add(series);
  }
}

/** Polls rapidly while the nodes use different rings, to measure the convergence time. */
async function compareRings() {
  if (compareRings.running) return;
  compareRings.running = true;
  while (change.since) {
    await fetchMembers().catch(() => {});
    // A dead member has no slots in the new ring.
    if (agree() && members.every((member) => member.status === 'healthy' || member.slots === 0)) {
      change = { since: null, agreedAfter: (Date.now() - change.since) / 1000 };
    }
    drawMembers();
    await sleep(100);
  }
  compareRings.running = false;
}

/** Whether all healthy members have the same ring. */
function agree() {
  const alive = members.filter((member) => member.status === 'healthy');
  return alive.every((member) => member.ring && member.ring === alive[0].ring);
}

// --- rendering ---

function draw() {
  drawMembers();
  drawEvents();
}

function drawMembers() {
  for (const member of members) {
    const history = histories.get(member.node_id);
    Object.assign(member, { metrics: history?.latest, rates: history?.now() });
  }
  if (members.length) showHealth(health(members, hasLoss()));
  ring.draw(members, members.find((member) => member.node_id === chosen));
  show($('members'), table(members, { chosen, choose, leave: leaveCluster }));
  $('agreement').textContent = members.length ? `${agreement()} ${mode(members)}` : '';
  show($('warnings'), warnings(members));
}

/** Describes whether the ring has converged, which shows operators that a membership change is complete. */
function agreement() {
  if (!agree()) return t('differ');
  if (change.since) return t('changing');
  return change.agreedAfter ? t('agreedAfter', change.agreedAfter.toFixed(1)) : t('agreed');
}

function showHealth({ text, status }) {
  $('health').dataset.status = status;
  if ($('health').textContent !== text) $('health').textContent = text;
}

function drawEvents() {
  show($('events'), events.map(({ kind, data, at }) => h('li', {},
    h('time', { datetime: new Date(at).toISOString() }, time(at)),
    h('span', { 'data-status': { member_down: 'unhealthy', keys_lost: 'unhealthy', member_suspect: 'suspect', repaired: 'healthy' }[kind] }, describeEvent(kind, data)))));
}

function describeEvent(kind, data) {
  switch (kind) {
    case 'ring_changed': return t(kind, data.members);
    case 'sync_done': return t(kind, data.node_id, data.keys);
    case 'keys_lost': return t(`lost_${data.cause}`, data.node_id, data.slots);
    case 'repaired': return t(kind, data.seconds.toFixed(1));
    case 'moved': return t(kind, data.from, data.to);
    default: return t(kind, data.node_id, data.protocol?.toUpperCase());
  }
}

function drawCharts() {
  const names = members.map((member) => member.node_id);
  const selected = $('shown').value;
  show($('shown'), h('option', { value: '' }, t('allNodes')), names.map((name) => h('option', { value: name }, name)));
  $('shown').value = names.includes(selected) ? selected : '';
  const wanted = [...histories].filter(([name]) => !$('shown').value || name === $('shown').value).map(([, history]) => history);
  const points = wanted.length ? aggregate(wanted) : [];
  const percentile = (fraction) => (point) => quantile(point.buckets, fraction);
  show($('charts'),
    chart(t('requests'), points, [[t('reads'), (point) => point.reads], [t('writes'), (point) => point.writes]], round),
    chart(t('time'), points, [['p50', percentile(0.5)], ['p99', percentile(0.99)]], duration),
    chart(t('hitRatio'), points, [['', (point) => 100 * point.hits / (point.hits + point.misses)]], (value) => Number.isFinite(value) ? `${round(value)} %` : '–', 100),
    chart(t('memory'), points, [[t('used'), (point) => point.memory], [t('limit'), (point) => point.limit]], bytes),
    chart(t('removals'), points, [[t('evicted'), (point) => point.evictions], [t('expired'), (point) => point.expirations]], round),
    chart(t('evictedAge'), points, [['', (point) => point.weightedAge / point.evictions]], duration),
    chart(t('errors'), points, [['', (point) => point.errors]], round),
    chart(t('synced'), points, [['', (point) => point.moved]], (value) => Number.isFinite(value) ? `${bytes(value)}/s` : '–'));
}

/** A table of `items`. A column is the name of its title, its class, and a function that reads an item's cell. */
function ranking(items, ...columns) {
  if (!items.length) return h('p', {}, t('none'));
  return h('table', {},
    h('thead', {}, h('tr', {}, columns.map(([title, kind]) => h('th', { class: kind }, t(title))))),
    h('tbody', {}, items.map((item) => h('tr', {}, columns.map(([, kind, read]) => h('td', { class: kind }, read(item)))))));
}

/** Clicking a key looks it up. The form accepts only text, so it would treat a base64 encoding as a different key. */
function keyLink({ key: name, key_encoding: encoding }) {
  return encoding ? `${name} (${encoding})` : h('button', { class: 'plain', onclick: () => key.find(name), 'data-focus': `key ${name}` }, name);
}

/** Clicking a prefix breaks it down. */
function prefixLink({ prefix }) {
  return prefix === breakdown.parent ? t('otherKeys', prefix)
    : h('button', { class: 'plain', onclick: () => fetchPrefixes(prefix).catch(() => {}) }, prefix);
}

function commandName({ command, protocol, calls }) {
  return `${command.toUpperCase().replace('|', ' ')}${protocol === 'http' ? ' (HTTP)' : ''}${calls > 1 ? ` × ${calls}` : ''}`;
}

async function fetchHotKeys() {
  hottest = (await cluster.json(`/admin/hot-keys?cluster=true&limit=${KEYS_SHOWN}`)).keys;
}

async function fetchSlowCommands() {
  slowest = (await cluster.json(`/admin/slow-commands?cluster=true&limit=${KEYS_SHOWN}`, { timeout: 3000 })).commands;
}

async function fetchLargestKeys() {
  largest = (await cluster.json(`/admin/largest-keys?cluster=true&limit=${KEYS_SHOWN}`, { timeout: 10_000 })).keys;
  drawRankings();
}

async function fetchPrefixes(parent) {
  const path = `/admin/largest-prefixes?cluster=true&limit=${KEYS_SHOWN}&prefix=${encodeURIComponent(parent)}`;
  breakdown = { parent, ...await cluster.json(path, { timeout: 10_000 }) };
  drawRankings();
}

function drawRankings() {
  const name = ['keyName', 'long', keyLink];
  const size = ['size', 'number', (one) => bytes(one.bytes)];
  const node = ['node', null, (one) => one.node_id];
  show($('hot'), ranking(hottest, name, ['rate', 'number', (one) => round(one.rate)], size));
  if (largest) show($('large'), ranking(largest, name, node, size));
  if (breakdown) show($('prefixes'), ranking(breakdown.prefixes, ['prefix', 'long', prefixLink], ['entries', 'number', (one) => round(one.entries)], size));
  show($('slow'), ranking(slowest,
    ['duration', null, (one) => duration(one.duration_us / 1e6)],
    ['command', null, commandName],
    ['keyName', 'long', (one) => one.key],
    ['client', 'long', (one) => `${one.client} ${one.client_name}`],
    ['apiKey', null, (one) => one.api_key ?? '–'],
    node,
    ['at', null, (one) => time(one.time)]));
}

// --- user actions ---

async function runAction(path, notice) {
  try {
    await cluster.request(path, { method: 'POST', timeout: 60_000 });
    if (notice) $('agreement').textContent = notice;
  } catch (error) {
    $('agreement').textContent = t('failed', error instanceof HttpError ? error.message : t('noResponse'));
  }
}

async function leaveCluster(name) {
  const message = t(members.length > 1 ? 'confirmLeave' : 'confirmLeaveLast', name);
  if (await showDialog(message, t('yesLeave'))) await runAction(`/admin/cluster/leave?node=${name}`);
}

async function rebalance() {
  if (await showDialog(t('confirmBalance'), t('yesBalance'))) await runAction('/admin/cluster/rebalance', t('balanced'));
}

async function unlock() {
  if (unlock.isPrompting) return;
  unlock.isPrompting = true;
  const input = h('input', { type: 'password', id: 'api-key', required: true, pattern: '[ -~]+', title: t('keyFormat'), autocomplete: 'off', 'aria-label': t('apiKey') });
  const { base } = cluster;
  const entered = await showDialog(t(cluster.key ? 'wrongKey' : 'enterKey', base), t('enter'), input);
  if (entered) cluster.unlock(entered, base);
  unlock.isPrompting = false;
}

// --- startup ---

function applyLanguage(toggle) {
  const language = translate(toggle);
  Object.assign($('language'), { textContent: language === 'en' ? '中文' : 'English', lang: language === 'en' ? 'zh' : 'en' });
  if (!members.length) showHealth({ text: t('connecting'), status: 'suspect' });
  draw();
  drawCharts();
  drawRankings();
}

cluster.addEventListener('locked', unlock);
cluster.confirm = (origin) => showDialog(t('confirmKey', origin), t('sendKey'));
// If the node has no API keys configured, its error message explains how to get access.
cluster.addEventListener('rejected', ({ detail }) => { if (!members.length) showHealth({ text: detail, status: 'unhealthy' }); });
cluster.addEventListener('moved', ({ detail }) => {
  onEvent('moved', { from: nameOf(cluster.before ?? HOME), to: nameOf(detail) });
  cluster.before = detail;
});
$('language').addEventListener('click', () => applyLanguage(true));
$('shown').addEventListener('change', drawCharts);
$('measure').addEventListener('click', () => fetchPrefixes('').then(fetchLargestKeys).catch(() => {}));
$('balance').addEventListener('click', rebalance);

applyLanguage(false);
cluster.follow(onEvent);
for (;;) {
  try {
    if (members.length && !unlock.isPrompting) {
      if (!document.hidden) await Promise.all([fetchMetrics(), fetchHotKeys(), fetchSlowCommands()]);
      drawMembers();
      drawCharts();
      drawRankings();
    }
  } catch (error) {
    if (!(error instanceof HttpError)) showHealth({ text: t('noResponse'), status: 'unhealthy' });
  }
  await sleep(members.length ? POLL_INTERVAL_MS : 200);
}
