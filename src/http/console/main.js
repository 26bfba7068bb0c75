// The console's entry point: polls the cluster and renders its state.

import { chart } from './chart.js';
import { Cluster, HOME, HttpError, sleep } from './cluster.js';
import { showDialog } from './dialog.js';
import { $, bytes, duration, h, round, show } from './dom.js';
import { Events } from './events.js';
import { notes, problems, withProblems } from './findings.js';
import { History } from './history.js';
import { Key } from './key.js';
import { health, memberTable, missingReplicas } from './members.js';
import { commands, parse } from './metrics.js';
import { Ring } from './ring.js';
import { clientGroups, commandTotals, hotKeys, largestKeys, largestPrefixes, slowCommands } from './tables.js';
import { t, translate } from './texts.js';

const POLL_INTERVAL_MS = 2000;
const ROWS_SHOWN = 10;
const CLIENTS_SHOWN = 50;
/** For a request that the connected node passes on to the other members. */
const CLUSTER_TIMEOUT = { timeout: 3000 };

const cluster = new Cluster();
const history = new History();
const events = new Events();
/** The members, as seen by the connected node. */
let members = [];
let chosen = null;
/** When the current membership change was first observed, and how long the ring took to converge. */
let change = { since: null, agreedAfter: null };
/** The series of each node, and when they were scraped. */
let scrape = { nodes: new Map(), at: 0 };
/** The longest uptime. No node knows of an earlier loss. */
let witnessedSeconds = 0;
/** Null until the first response. */
let findings = null;
const rows = { commands: [], clients: [], hottest: [], slowest: [] };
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
    for (const past of data.recent) events.add(past.event, past, data.node_id);
  } else if (kind.startsWith('member_')) {
    const member = members.find(({ node_id }) => node_id === data.node_id);
    if (member && data.status) member.status = data.status;
    if (kind === 'member_suspect') (incident ??= { since: now, suspects: new Set() }).suspects.add(data.node_id);
    if (kind !== 'member_reachable' && kind !== 'member_unreachable') change.since ??= now;
  }
  if (kind === 'ring_changed') change.since ??= now;
  events.add(kind, data, nameOf(cluster.base));
  if (kind === 'sync_done' && incident) {
    // With as many suspects as replicas, a loss may still follow.
    const owners = events.latest('ring_changed')?.data.members;
    const isIntact = members.every(({ copies }) => !(copies > owners || copies <= incident.suspects.size)) && !hasLoss();
    if (isIntact) events.add('repaired', { seconds: (now - incident.since) / 1000 });
    incident = null;
  }
  draw();
  fetchMembers().catch(() => {});
  compareRings();
}

function hasLoss() {
  return Boolean(events.latest('keys_lost') ?? findings?.some(({ kind }) => kind === 'lost_keys'));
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

async function fetchMetrics() {
  const nodes = parse(await (await cluster.request('/metrics?cluster=true', CLUSTER_TIMEOUT)).text());
  rows.commands = commands(nodes, scrape.nodes, (Date.now() - scrape.at) / 1000);
  scrape = { nodes, at: Date.now() };
}

async function fetchHistory() {
  const report = await cluster.json(`/admin/history?cluster=true&seconds=${history.missingSeconds()}`, CLUSTER_TIMEOUT);
  history.add(report);
  // The stream lacks what happened before its node started, and during a failover.
  for (const past of report.events) events.add(past.event, past, report.nodes[0].node_id);
  witnessedSeconds = report.nodes[0].uptime_ms / 1000;
}

async function fetchFindings() {
  ({ findings } = await cluster.json('/admin/findings', CLUSTER_TIMEOUT));
}

async function fetchRows() {
  const ranking = (name, limit) => cluster.json(`/admin/${name}?cluster=true&limit=${limit}`, CLUSTER_TIMEOUT);
  const [hot, slow, connected] = await Promise.all([ranking('hot-keys', ROWS_SHOWN), ranking('slow-commands', ROWS_SHOWN), ranking('clients', CLIENTS_SHOWN)]);
  Object.assign(rows, { hottest: hot.keys, slowest: slow.commands, clients: connected.clients });
}

async function fetchLargestKeys() {
  largest = (await cluster.json(`/admin/largest-keys?cluster=true&limit=${ROWS_SHOWN}`, { timeout: 10_000 })).keys;
  drawTables();
}

async function fetchPrefixes(parent) {
  const path = `/admin/largest-prefixes?cluster=true&limit=${ROWS_SHOWN}&prefix=${encodeURIComponent(parent)}`;
  breakdown = { parent, ...await cluster.json(path, { timeout: 10_000 }) };
  drawTables();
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
  for (const member of members) Object.assign(member, { metrics: scrape.nodes.get(member.node_id), rates: history.latest(member.node_id) });
  if (members.length) showHealth(withProblems(health(members, hasLoss()), findings ?? []));
  show($('findings'), problems(findings ?? []));
  show($('notes'), notes(findings ?? []));

  const shortage = missingReplicas(members);
  ring.draw(members, members.find((member) => member.node_id === chosen), Boolean(shortage));
  show($('members'), memberTable(members, { chosen, choose, leave: leaveCluster }));
  $('agreement').textContent = members.length ? agreement() : '';
  $('replicas').textContent = shortage;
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
  const loss = h('span', { 'data-status': hasLoss() && 'unhealthy' }, t(hasLoss() ? 'someLoss' : 'noLoss', duration(Math.min(witnessedSeconds, 3600))));
  show($('failures'), events.failures().map((failure) => `${failure} `), findings && loss);
  show($('events'), events.items());
}

function drawCharts() {
  const names = members.map((member) => member.node_id);
  const selected = $('shown').value;
  show($('shown'), h('option', { value: '' }, t('allNodes')), names.map((name) => h('option', { value: name }, name)));
  $('shown').value = names.includes(selected) ? selected : '';
  const points = history.points($('shown').value);
  const percentile = (fraction) => (point) => history.quantile(point, fraction);
  show($('charts'),
    chart(t('requests'), points, [[t('reads'), (point) => point.reads], [t('writes'), (point) => point.writes]], round),
    chart(t('errors'), points, [['', (point) => point.errors]], round),
    chart(t('time'), points, [['p50', percentile(0.5)], ['p99', percentile(0.99)]], duration),
    chart(t('hitRatio'), points, [['', (point) => 100 * point.hits / (point.hits + point.misses)]], (value) => Number.isFinite(value) ? `${round(value)} %` : '–', 100),
    chart(t('memory'), points, [[t('used'), (point) => point.memory], [t('limit'), (point) => point.limit]], bytes),
    chart(t('removals'), points, [[t('evicted'), (point) => point.evictions], [t('expired'), (point) => point.expirations]], round),
    chart(t('evictedAge'), points, [['', (point) => point.weightedAge / point.evictions]], duration),
    chart(t('synced'), points, [['', (point) => point.sync_bytes]], (value) => Number.isFinite(value) ? `${bytes(value)}/s` : '–'));
}

function drawTables() {
  show($('commands'), commandTotals(rows.commands));
  show($('clients'), clientGroups(rows.clients));
  show($('slow'), slowCommands(rows.slowest));
  show($('hot'), hotKeys(rows.hottest, key.open));
  if (largest) show($('large'), largestKeys(largest, key.open));
  if (breakdown) show($('prefixes'), largestPrefixes(breakdown, key.open, (prefix) => fetchPrefixes(prefix).catch(() => {})));
}

// --- user actions ---

/** Resolves to whether the action has succeeded. */
async function runAction(path, notice) {
  try {
    await cluster.request(path, { method: 'POST', timeout: 60_000 });
    if (notice) $('agreement').textContent = notice;
    return true;
  } catch (error) {
    $('agreement').textContent = t('failed', error instanceof HttpError ? error.message : t('noResponse'));
    return false;
  }
}

async function leaveCluster(name) {
  const isDead = members.find((member) => member.node_id === name)?.status === 'unhealthy';
  const [question, answer] = isDead ? ['confirmForget', 'yesForget'] : [members.length > 1 ? 'confirmLeave' : 'confirmLeaveLast', 'yesLeave'];
  if (!await showDialog(t(question, name), t(answer))) return;
  const isHome = nameOf(HOME) === name;
  const isDone = await runAction(`/admin/cluster/leave?node=${name}`);
  // The nodes accept requests only from the page of a member.
  const other = members.find((member) => member.node_id !== name && member.status === 'healthy');
  if (isDone && isHome && other) location.assign(`${location.protocol}//${other.address}/console`);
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
  drawTables();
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
      if (!document.hidden) await Promise.all([fetchMetrics(), fetchHistory(), fetchFindings(), fetchRows()]);
      draw();
      drawCharts();
      drawTables();
    }
  } catch (error) {
    if (!(error instanceof HttpError)) showHealth({ text: t('noResponse'), status: 'unhealthy' });
  }
  await sleep(members.length ? POLL_INTERVAL_MS : 200);
}
