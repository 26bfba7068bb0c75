// The tables of commands, clients and keys.

import { bytes, duration, h, round, time } from './dom.js';
import { t } from './texts.js';

/** A table of `items`. A column is the name of its title, its class, and a function that reads an item's cell. */
export function table(items, ...columns) {
  if (!items.length) return h('p', {}, t('none'));
  return h('table', {},
    h('thead', {}, h('tr', {}, columns.map(([title, kind]) => h('th', { scope: 'col', class: kind }, t(title))))),
    h('tbody', {}, items.map((item, index) => h('tr', {}, columns.map(([, kind, read]) => h('td', { class: kind }, read(item, index)))))));
}

/** Splits a key into its Redis database and its name there. */
export function splitKey(key) {
  const [, database = '0', name] = key.match(/^(?:\0(\d+)\0)?(.*)$/s);
  return { database, name };
}

export const joinKey = (database, name) => (+database ? `\0${+database}\0${name}` : name);

export function keyText(key) {
  const { database, name } = splitKey(key);
  return +database ? t('inDatabase', name, database) : name;
}

/** Clicking a key calls `open`. The form accepts only text, so it would treat a base64 encoding as a different key. */
export function keyLink({ key, key_encoding: encoding }, open) {
  return encoding ? `${key} (${encoding})` : link(keyText(key), () => open(key));
}

const link = (text, onclick) => h('button', { class: 'plain', onclick, 'data-focus': text }, text);
const size = ['size', 'number', (one) => bytes(one.bytes)];
const node = ['node', null, (one) => one.node_id];
const apiKey = ['apiKey', null, (one) => one.api_key ?? '–'];

function commandName(command, protocol) {
  const name = command === 'other' ? t('otherCommands') : command.toUpperCase().replace('|', ' ');
  return protocol === 'redis' ? name : t(`over_${protocol}`, name);
}

export function hotKeys(keys, open) {
  return table(keys, ['keyName', 'long', (one) => keyLink(one, open)], ['rate', 'number', (one) => round(one.rate)], size);
}

export function largestKeys(keys, open) {
  return table(keys, ['keyName', 'long', (one) => keyLink(one, open)], node, size);
}

/** Clicking one of the prefixes below `parent` calls `breakDown`. */
export function largestPrefixes({ parent, prefixes }, open, breakDown) {
  const name = ({ prefix, is_key: isKey }) => {
    if (isKey) return keyLink({ key: prefix }, open);
    return prefix === parent ? t('otherKeys', keyText(prefix)) : link(`${keyText(prefix)}…`, () => breakDown(prefix));
  };
  return table(prefixes, ['prefix', 'long', name], ['entries', 'number', (one) => round(one.entries)], size);
}

export function commandTotals(commands) {
  const errors = ({ errors: count, errorRate, codes }) =>
    h('span', { 'data-status': errorRate > 0 && 'suspect' }, count ? `${round(count)} (${[...codes].join(', ')})` : '–');
  return table(commands,
    ['command', null, (one) => commandName(one.command, one.protocol)],
    ['callRate', 'number', (one) => round(one.callRate)],
    ['errors', 'number', (one) => round(one.errorRate)],
    ['calls', 'number', (one) => round(one.calls)],
    ['meanTime', 'number', (one) => duration(one.seconds / one.calls || NaN)],
    ['errorCount', null, errors]);
}

export function clientGroups(clients) {
  return table(clients,
    ['host', null, (one) => one.host],
    ['clientName', 'long', (one) => [one.name, one.library].filter(Boolean).join(', ') || '–'],
    apiKey,
    ['connections', 'number', (one) => round(one.connections)],
    ['blocked', 'number', (one) => (one.blocked ? round(one.blocked) : '–')],
    ['tracking', 'number', (one) => (one.tracking ? round(one.tracking) : '–')],
    ['calls', 'number', (one) => round(one.commands)],
    ['lastCommand', null, (one) => commandName(one.last_command, one.protocol)],
    ['idle', 'number', (one) => duration(one.idle_ms / 1000)]);
}

export function slowCommands(commands) {
  return table(commands,
    ['duration', null, (one) => duration(one.duration_us / 1e6)],
    ['command', null, (one) => `${commandName(one.command, one.protocol)}${one.calls > 1 ? ` × ${one.calls}` : ''}`],
    ['subject', 'long', (one) => one.subject],
    ['keyName', 'long', (one) => keyText(one.key)],
    ['client', 'long', (one) => `${one.client} ${one.client_name}`],
    apiKey,
    node,
    ['at', null, (one) => time(one.time)]);
}
