// The event log, and what it says about past failures.

import { duration, h, time } from './dom.js';
import { t } from './texts.js';

const EVENTS_MAX = 500;
const RETENTION_MS = 3_600_000;
const STATUS = { member_down: 'unhealthy', keys_lost: 'unhealthy', member_suspect: 'suspect', repaired: 'healthy' };
const SUMMARIES = { member_down: 'died', member_restarted: 'restarted' };
/** Two nodes see the same event within this time. */
const SPREAD_MS = 2000;

export class Events {
  /** Newest first. */
  all = [];

  /** Adds an event that the node `witness` has reported, unless another node has. An event of the page itself has no `time`. */
  add(kind, data, witness) {
    // Most syncs transfer nothing and are not worth showing.
    if (kind === 'sync_started' || data.keys === 0) return;
    const event = {
      kind: data.detail === 'restarted' ? 'member_restarted' : kind,
      data: { node_id: witness, ...data },
      at: data.time ? Date.parse(data.time) : Date.now(),
    };
    if (this.all.some((other) => isSame(event, other))) return;
    this.all = [event, ...this.all]
      .sort((one, other) => other.at - one.at)
      .filter(({ at }) => at > Date.now() - RETENTION_MS)
      .slice(0, EVENTS_MAX);
  }

  latest(kind) {
    return this.all.find((event) => event.kind === kind && event.at > Date.now() - RETENTION_MS);
  }

  /** Says which nodes have died or restarted, and when. One that restarts at once is never declared dead. */
  failures() {
    const failures = this.all.filter(({ kind }) => kind in SUMMARIES).reverse();
    const latest = new Map(failures.map((event) => [`${event.kind} ${event.data.node_id}`, event]));
    return [...latest.values()].map(({ kind, data, at }) =>
      t(SUMMARIES[kind], data.node_id, duration(Math.max(1, Math.round((Date.now() - at) / 1000)))));
  }

  /** Returns the events as list items. */
  items() {
    return this.all.map(({ kind, data, at }) => h('li', {},
      h('time', { datetime: new Date(at).toISOString() }, time(at)),
      h('span', { 'data-status': STATUS[kind] }, describe(kind, data))));
  }
}

function isSame(one, other) {
  const isNear = Math.abs(one.at - other.at) <= SPREAD_MS;
  return isNear && one.kind === other.kind && describe(one.kind, one.data) === describe(other.kind, other.data);
}

function describe(kind, data) {
  switch (kind) {
    case 'ring_changed': return t(kind, data.members);
    case 'sync_done': return t(kind, data.node_id, data.keys);
    case 'keys_lost': return t(`lost_${data.cause}`, data.node_id, data.slots, data.percent);
    case 'repaired': return t(kind, data.seconds.toFixed(1));
    case 'moved': return t(kind, data.from, data.to);
    default: return t(kind, data.node_id, data.protocol?.toUpperCase());
  }
}
