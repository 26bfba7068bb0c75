// The page: asks the cluster, and shows what it says.

import { chart } from './chart.js';
import { Cluster, Refused, sleep } from './cluster.js';
import { ask } from './dialog.js';
import { $, bytes, h, milliseconds, round, show } from './dom.js';
import { History, parse, quantile, together } from './figures.js';
import { Key } from './key.js';
import { health, table, warnings } from './members.js';
import { Ring } from './ring.js';
import { t, translate } from './texts.js';

const FIGURES_MS = 2000;
const KEYS_SHOWN = 10;
const EVENTS_KEPT = 500;
const EVENTS_FOR_MS = 3_600_000;

const cluster = new Cluster();
const histories = new Map();
const events = [];
/** As the node that is asked sees them. */
let members = [];
let chosen = null;
/** When the first sign of the change under way came, and how long it then took until all had the same ring. */
let change = { since: null, agreedAfter: null };
let hottest = [];
/** None before somebody has asked for them. */
let largest = null;
/** When a member was first suspected, until its copies are repaired. */
let suspected = null;

const ring = new Ring($('ring'), choose);
const key = new Key(cluster, ask);

function choose(name) {
  chosen = name;
  drawMembers();
}

// --- what comes in ---

function see(kind, data) {
  const now = Date.now();
  if (kind === 'snapshot') {
    take(data.members);
    // Another node tells of the same events again.
    if (!events.length) for (const past of data.recent) note(past.event, past, Date.parse(past.time));
  } else if (kind.startsWith('member_')) {
    const member = members.find(({ node_id }) => node_id === data.node_id);
    if (member && data.status) member.status = data.status;
    if (kind === 'member_suspect') suspected ??= now;
    if (kind !== 'member_reachable' && kind !== 'member_unreachable') change.since ??= now;
  }
  if (kind === 'ring_changed') change.since ??= now;
  note(kind, data, now);
  if (kind === 'sync_done' && suspected) {
    events.unshift({ kind: 'repaired', data: { seconds: (now - suspected) / 1000 }, at: now });
    suspected = null;
  }
  while (events.length > EVENTS_KEPT || events.at(-1)?.at < now - EVENTS_FOR_MS) events.pop();
  draw();
  askMembers().catch(() => {});
  compareRings();
}

function note(kind, data, at) {
  // Most syncs find that no copy is missing, which is no news.
  if (kind !== 'sync_started' && data.keys !== 0) events.unshift({ kind, data: { node_id: nameOf(cluster.base), ...data }, at });
}

function nameOf(origin) {
  return members.find(({ address }) => origin.endsWith(`//${address}`))?.node_id ?? origin;
}

function take(list) {
  members = list.sort((one, other) => one.node_id.localeCompare(other.node_id, 'en', { numeric: true }));
  cluster.gone = members.filter((member) => member.status === 'unhealthy').map((member) => member.address);
  cluster.addresses = members.filter((member) => member.status === 'healthy').map((member) => member.address);
}

async function askMembers() {
  take(Object.values((await cluster.json('/admin/nodes')).nodes));
  draw();
}

/** The node that is asked fetches the figures of the others. */
async function askFigures() {
  const text = await (await cluster.ask('/metrics?cluster=true', { patience: 3000 })).text();
  for (const [name, series] of parse(text)) {
    if (!histories.has(name)) histories.set(name, new History());
    histories.get(name).add(series);
  }
}

/** Looks often while the nodes go by different rings, to tell how long that takes. */
async function compareRings() {
  if (compareRings.running) return;
  compareRings.running = true;
  while (change.since) {
    await askMembers().catch(() => {});
    // A member that is gone has no slots in the new ring.
    if (agree() && members.every((member) => member.status === 'healthy' || member.slots === 0)) {
      change = { since: null, agreedAfter: (Date.now() - change.since) / 1000 };
    }
    drawMembers();
    await sleep(100);
  }
  compareRings.running = false;
}

/** Whether all members that are alive have the same ring. */
function agree() {
  const alive = members.filter((member) => member.status === 'healthy');
  return alive.every((member) => member.ring && member.ring === alive[0].ring);
}

// --- what is shown ---

function draw() {
  drawMembers();
  drawEvents();
}

function drawMembers() {
  for (const member of members) {
    const history = histories.get(member.node_id);
    Object.assign(member, { figures: history?.latest, rates: history?.now() });
  }
  if (members.length) say(health(members));
  ring.draw(members, members.find((member) => member.node_id === chosen));
  show($('members'), table(members, { chosen, choose, leave: letLeave, balance: rebalance }));
  $('agreement').textContent = members.length ? agreement() : '';
  show($('warnings'), warnings(members));
}

/** Whether the nodes have the same ring, which is how a person sees that a change is over. */
function agreement() {
  if (!agree()) return t('differ');
  if (change.since) return t('changing');
  return change.agreedAfter ? t('agreedAfter', change.agreedAfter.toFixed(1)) : t('agreed');
}

function say({ text, status }) {
  $('health').dataset.status = status;
  if ($('health').textContent !== text) $('health').textContent = text;
}

function drawEvents() {
  show($('events'), events.map(({ kind, data, at }) => h('li', {},
    h('time', { datetime: new Date(at).toISOString() }, new Date(at).toLocaleTimeString('en-GB')),
    h('span', { 'data-status': { member_down: 'unhealthy', member_suspect: 'suspect', repaired: 'healthy' }[kind] }, sentence(kind, data)))));
}

function sentence(kind, data) {
  switch (kind) {
    case 'ring_changed': return t(kind, data.members);
    case 'sync_done': return t(kind, data.node_id, data.keys);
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
  const points = wanted.length ? together(wanted) : [];
  const within = (part) => (point) => quantile(point.buckets, part);
  show($('charts'),
    chart(t('requests'), points, [[t('reads'), (point) => point.reads], [t('writes'), (point) => point.writes]], round),
    chart(t('time'), points, [['p50', within(0.5)], ['p99', within(0.99)]], milliseconds),
    chart(t('hitRatio'), points, [['', (point) => 100 * point.hits / (point.hits + point.misses)]], (value) => Number.isFinite(value) ? `${round(value)} %` : '–'),
    chart(t('memory'), points, [['', (point) => point.memory]], bytes),
    chart(t('evictions'), points, [['', (point) => point.evictions]], round),
    chart(t('synced'), points, [['', (point) => point.moved]], (value) => Number.isFinite(value) ? `${bytes(value)}/s` : '–'));
}

/** A table of keys; each shows the key when it is pressed. */
function keyTable(keys, title, value) {
  if (!keys.length) return h('p', {}, t('none'));
  // The form takes only text. It would read the base64 text of a binary key as the name of another key.
  const open = ({ key: name, key_encoding: encoding }) => (encoding ? `${name} (${encoding})`
    : h('button', { class: 'plain', onclick: () => key.find(name), 'data-focus': `key ${name}` }, name));
  return h('table', {},
    h('thead', {}, h('tr', {}, h('th', {}, t('keyName')), h('th', { class: 'number' }, title), h('th', { class: 'number' }, t('size')))),
    h('tbody', {}, keys.map((one) => h('tr', {},
      h('td', { class: 'long' }, open(one)), h('td', { class: 'number' }, value(one)), h('td', { class: 'number' }, bytes(one.bytes))))));
}

async function askHotKeys() {
  hottest = (await cluster.json(`/admin/hot-keys?cluster=true&limit=${KEYS_SHOWN}`)).keys;
}

async function askLargestKeys() {
  largest = (await cluster.json(`/admin/largest-keys?cluster=true&limit=${KEYS_SHOWN}`, { patience: 10_000 })).keys;
  drawKeys();
}

function drawKeys() {
  show($('hot'), keyTable(hottest, t('rate'), (one) => round(one.rate)));
  if (largest) show($('large'), keyTable(largest, t('node'), (one) => one.node_id));
}

// --- what people do ---

async function order(path, news) {
  try {
    await cluster.ask(path, { method: 'POST', patience: 60_000 });
    if (news) $('agreement').textContent = news;
  } catch (error) {
    $('agreement').textContent = t('failed', error instanceof Refused ? error.message : t('noAnswer'));
  }
}

async function letLeave(name) {
  const question = t(members.length > 1 ? 'askLeave' : 'askLeaveLast', name);
  if (await ask(question, t('yesLeave'))) await order(`/admin/cluster/leave?node=${name}`);
}

async function rebalance() {
  if (await ask(t('askBalance'), t('yesBalance'))) await order('/admin/cluster/rebalance', t('balanced'));
}

async function unlock() {
  if (unlock.asking) return;
  unlock.asking = true;
  const input = h('input', { type: 'password', id: 'api-key', required: true, autocomplete: 'off', 'aria-label': t('apiKey') });
  const entered = await ask(t(cluster.key ? 'wrongKey' : 'askKey'), t('enter'), input);
  if (entered) cluster.key = entered;
  unlock.asking = false;
}

// --- the beginning ---

function speak(turn) {
  const language = translate(turn);
  Object.assign($('language'), { textContent: language === 'en' ? '中文' : 'English', lang: language === 'en' ? 'zh' : 'en' });
  if (!members.length) say({ text: t('connecting'), status: 'suspect' });
  draw();
  drawCharts();
  drawKeys();
}

cluster.addEventListener('locked', unlock);
// A node without API keys says what to do about it.
cluster.addEventListener('refused', ({ detail }) => { if (!members.length) say({ text: detail, status: 'unhealthy' }); });
cluster.addEventListener('moved', ({ detail }) => {
  see('moved', { from: nameOf(cluster.before ?? location.origin), to: nameOf(detail) });
  cluster.before = detail;
});
$('language').addEventListener('click', () => speak(true));
$('shown').addEventListener('change', drawCharts);
$('measure').addEventListener('click', () => askLargestKeys().catch(() => {}));

speak(false);
cluster.follow(see);
for (;;) {
  try {
    if (members.length && !unlock.asking) {
      if (!document.hidden) await Promise.all([askFigures(), askHotKeys()]);
      drawMembers();
      drawCharts();
      drawKeys();
    }
  } catch (error) {
    if (!(error instanceof Refused)) say({ text: t('noAnswer'), status: 'unhealthy' });
  }
  await sleep(members.length ? FIGURES_MS : 200);
}
