// The health summary and the member table.

import { bytes, h, round } from './dom.js';
import { sum } from './metrics.js';
import { fingerprint, statusOf } from './ring.js';
import { list, t } from './texts.js';

const COLUMNS = ['node', 'zone', 'status', 'share', 'entries', 'memory', 'requests', 'ring'];
const NUMBERS = ['share', 'entries', 'memory', 'requests'];

/** Returns a summary of the cluster's health, and the status that determines its color. `hasLoss` says that keys were recently lost. */
export function health(members, hasLoss) {
  const impaired = members.filter((member) => statusOf(member) !== 'healthy');
  const healthy = members.length - impaired.length;
  const describe = ([status, text]) => {
    const names = impaired.filter((member) => statusOf(member) === status).map((member) => member.node_id);
    return names.length ? t(text, list(names), names.length) : '';
  };
  const details = Object.entries({ unhealthy: 'someDead', suspect: 'someSuspect', excluded: 'someExcluded' }).map(describe);
  let text = impaired.length ? t('someHealthy', healthy, members.length) + details.join('')
    : t({ 1: 'oneHealthy', 2: 'bothHealthy' }[healthy] ?? 'allHealthy', healthy);
  const repairs = members.some((member) => member.status === 'healthy' && member.metrics?.size
    && sum(member.metrics, 'shoal_under_replicated_slots') > 0);
  const refusing = members.filter((member) => member.readiness === 'no_quorum').map((member) => member.node_id);
  if (refusing.length) text = t('belowQuorum', text, list(refusing), refusing.length);
  else if (repairs) text = t('repairing', text);
  if (hasLoss) text = t('withLoss', text);

  const hasFailed = hasLoss || refusing.length || impaired.some((member) => member.status === 'unhealthy');
  return { text, status: hasFailed ? 'unhealthy' : impaired.length || repairs ? 'suspect' : 'healthy' };
}

/** Returns the table's header and rows. `choose` and `leave` are callbacks for user actions. */
export function memberTable(members, { chosen, choose, leave }) {
  const head = (name) => h('th', { scope: 'col', class: NUMBERS.includes(name) && 'number' }, t(name));
  const row = (member) => {
    const name = member.node_id;
    const attributes = { class: chosen === name && 'chosen', onpointerenter: () => choose(name), onpointerleave: () => choose(null) };
    const action = t(member.status === 'unhealthy' ? 'forget' : 'leave');
    return h('tr', attributes, cells(member), h('td', {},
      h('button', { class: 'quiet', onclick: () => leave(name), 'aria-label': `${name}: ${action}`, 'data-focus': `leave ${name}` }, action)));
  };
  return [
    h('thead', {}, h('tr', {}, COLUMNS.map(head), h('td'))),
    h('tbody', {}, members.map(row)),
  ];
}

function cells(member) {
  const { node_id: name, address, zone, slots, ring, metrics, rates } = member;
  const status = statusOf(member);
  const isAlive = status !== 'unhealthy';
  const metric = (family) => (metrics?.size && isAlive ? sum(metrics, family) : NaN);
  const limit = metric('shoal_store_max_bytes');
  const number = (text) => h('td', { class: 'number' }, text);
  return [
    h('td', {}, h('b', {}, name), ` ${address}`),
    h('td', {}, zone),
    h('td', { 'data-status': status }, `● ${t(status)}`),
    number(`${round(slots / 163.84)} %`),
    number(round(metric('shoal_store_entries'))),
    number(limit ? t('memoryOf', bytes(metric('shoal_store_bytes')), bytes(limit)) : '–'),
    number(round(rates && isAlive ? rates.requests : NaN)),
    h('td', {}, fingerprint(isAlive ? ring : null)),
  ];
}

/** Says so if there are too few healthy members for all replicas. */
export function missingReplicas(members) {
  const healthy = members.filter((member) => statusOf(member) === 'healthy');
  const copies = healthy[0]?.copies;
  return healthy.length < copies ? t('fewReplicas', healthy.length, copies) : '';
}
