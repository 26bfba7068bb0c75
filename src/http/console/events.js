// The event log, and what it says about past failures.

import { duration, h, time } from './dom.js';
import { t } from './texts.js';

const EVENTS_MAX = 500;
const RETENTION_MS = 3_600_000;
const STATUS = { member_down: 'unhealthy', keys_lost: 'unhealthy', member_suspect: 'suspect', repaired: 'healthy' };

export class Events {
  /** Newest first. */
  all = [];

  /** Adds an event that the node `witness` has reported. */
  add(kind, data, witness, at = Date.now()) {
    // Most syncs transfer nothing and are not worth showing.
    if (kind === 'sync_started' || data.keys === 0) return;
    this.all = [{ kind, data: { node_id: witness, ...data }, at }, ...this.all]
      .sort((one, other) => other.at - one.at)
      .filter((event) => event.at > Date.now() - RETENTION_MS)
      .slice(0, EVENTS_MAX);
  }

  /** Adds those of a node's `past` events that precede the log. Other nodes report the same events at slightly different times. */
  addOlder(past, witness) {
    const start = this.all.at(-1)?.at ?? Infinity;
    for (const data of past) {
      const at = Date.parse(data.time);
      if (at < start) this.add(data.event, data, witness, at);
    }
  }

  latest(kind) {
    return this.all.find((event) => event.kind === kind && event.at > Date.now() - RETENTION_MS);
  }

  /** Says which nodes have died, and when. */
  deaths() {
    const latest = new Map(this.all.filter(({ kind }) => kind === 'member_down').reverse().map(({ data, at }) => [data.node_id, at]));
    return [...latest].map(([name, at]) => t('died', name, duration(Math.max(1, Math.round((Date.now() - at) / 1000)))));
  }

  /** Returns the events as list items. */
  items() {
    return this.all.map(({ kind, data, at }) => h('li', {},
      h('time', { datetime: new Date(at).toISOString() }, time(at)),
      h('span', { 'data-status': STATUS[kind] }, describe(kind, data))));
  }
}

function describe(kind, data) {
  switch (kind) {
    case 'ring_changed': return t(kind, data.members);
    case 'sync_done': return t(kind, data.node_id, data.keys);
    case 'keys_lost': return t(`lost_${data.cause}`, data.node_id, data.slots);
    case 'repaired': return t(kind, data.seconds.toFixed(1));
    case 'moved': return t(kind, data.from, data.to);
    default: return t(kind, data.node_id, data.protocol?.toUpperCase());
  }
}
