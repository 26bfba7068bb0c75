// The health summary, the member table, and warnings about the configuration.

import { bytes, h, round } from './dom.js';
import { sum } from './metrics.js';
import { fingerprint } from './ring.js';
import { t } from './texts.js';

const COLUMNS = ['node', 'zone', 'status', 'share', 'entries', 'memory', 'requests', 'ring'];
const NUMBERS = ['share', 'entries', 'memory', 'requests'];

/** Returns a summary of the cluster's health, and the status that determines its color. */
export function health(members) {
  const impaired = members.filter((member) => member.status !== 'healthy');
  const names = impaired.map((member) => member.node_id).join(', ');
  const healthy = members.length - impaired.length;
  let text = healthy === 1 && !impaired.length ? t('oneHealthy') : t('allHealthy', healthy);
  if (impaired.length) text = t(impaired.some((member) => member.status === 'suspect') ? 'someSuspect' : 'someDead', healthy, members.length, names);
  const repairs = members.some((member) => member.status === 'healthy' && member.metrics?.size
    && sum(member.metrics, 'shoal_under_replicated_slots') > 0);
  const status = impaired.some((member) => member.status === 'unhealthy') ? 'unhealthy' : impaired.length || repairs ? 'suspect' : 'healthy';
  return { text: repairs ? t('repairing', text) : text, status };
}

/** Returns the table's header and rows. `choose`, `leave` and `balance` are callbacks for user actions. */
export function table(members, { chosen, choose, leave, balance }) {
  const head = (name) => h('th', { scope: 'col', class: NUMBERS.includes(name) && 'number' }, t(name));
  const row = (member) => {
    const name = member.node_id;
    const attributes = { class: chosen === name && 'chosen', onpointerenter: () => choose(name), onpointerleave: () => choose(null) };
    return h('tr', attributes, cells(member), h('td', {}, member.status === 'unhealthy' ? null
      : h('button', { class: 'quiet', onclick: () => leave(name), 'aria-label': `${name}: ${t('leave')}`, 'data-focus': `leave ${name}` }, t('leave'))));
  };
  return [
    h('thead', {}, h('tr', {}, COLUMNS.map(head),
      h('td', {}, h('button', { class: 'quiet', onclick: balance, 'data-focus': 'balance' }, t('balance'))))),
    h('tbody', {}, members.map(row)),
  ];
}

function cells({ node_id: name, address, zone, status, slots, ring, metrics, rates }) {
  const isAlive = status !== 'unhealthy';
  const metric = (family) => (metrics?.size && isAlive ? sum(metrics, family) : NaN);
  const number = (text) => h('td', { class: 'number' }, text);
  return [
    h('td', {}, h('b', {}, name), ` ${address}`),
    h('td', {}, zone),
    h('td', { 'data-status': status }, `● ${t(status)}`),
    number(`${round(slots / 163.84)} %`),
    number(round(metric('shoal_store_entries'))),
    number(bytes(metric('shoal_store_bytes'))),
    number(round(rates && isAlive ? rates.reads + rates.writes : NaN)),
    h('td', {}, fingerprint(isAlive ? ring : null)),
  ];
}

/** Returns the warnings as list items. */
export function warnings(members) {
  return [...unevenZones(members), ...differingSettings(members)];
}

function unevenZones(members) {
  const metrics = members.find((member) => member.status === 'healthy' && member.metrics?.size)?.metrics;
  const canSeparate = metrics && sum(metrics, 'shoal_zones') > 1 && sum(metrics, 'shoal_copies') > 1;
  const slots = canSeparate ? sum(metrics, 'shoal_single_zone_slots') : 0;
  return slots ? [h('li', {}, t('singleZone', slots))] : [];
}

/** Lists the settings that should match on all nodes but differ. */
function differingSettings(members) {
  const settings = [
    [t('versionName'), (member) => member.version],
    ['--copies', (member) => member.copies],
    [t('memory'), (member) => bytes(member.max_memory)],
  ];
  const known = members.filter((member) => member.status === 'healthy' && member.version);
  return settings.filter(([, read]) => new Set(known.map(read)).size > 1).map(([name, read]) =>
    h('li', {}, t('differing', name, known.map((member) => `${member.node_id} ${read(member)}`).join(', '))));
}
