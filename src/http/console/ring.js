// Draws the ring. Each member's arc is proportional to its share of the slots. One without slots gets a stub.

import { bytes, h, milliseconds, svg } from './dom.js';
import { sum } from './metrics.js';
import { t } from './texts.js';

const SLOTS = 16384;
const RADIUS = 38;
const LABEL_RADIUS = 46.5;
/** The gap between arcs, so that adjacent members can have the same color. */
const GAP = 70;
/** The length of a stub, unless all stubs together would take more than half of the ring. */
const STUB = 1300;
/** The length of the ring that a character of a label takes. */
const CHARACTER = 150;
const LABEL_CHARACTERS_MAX = 16;

export const statusOf = ({ status, excluded }) => (excluded && status !== 'unhealthy' ? 'excluded' : status);

export class Ring {
  arcs = new Map();

  constructor(container, choose) {
    this.choose = choose;
    this.middle = svg('g');
    this.labels = svg('g');
    this.drawing = svg('svg', { viewBox: '0 0 100 100', role: 'img' },
      svg('circle', { class: 'track', cx: 50, cy: 50, r: RADIUS }), this.middle, this.labels);
    container.prepend(this.drawing);
  }

  /** `isShortOfNodes` says that every slot lacks a replica. */
  draw(members, chosen, isShortOfNodes) {
    const stubs = members.filter((member) => !member.slots).length;
    const stub = Math.min(STUB, SLOTS / 2 / stubs);
    const scale = 1 - stubs * stub / SLOTS;

    const labels = [];
    let start = 0;
    for (const member of members) {
      const arcs = this.arcs.get(member.node_id) ?? this.#add(member.node_id);
      const share = member.slots * scale || stub;
      const length = Math.max(share - GAP, 0);
      const lacking = isShortOfNodes ? member.slots : sum(member.metrics ?? [], 'shoal_under_replicated_slots');
      place(arcs.whole, start, length);
      place(arcs.repair, start, member.slots ? Math.min(length, lacking * scale) : 0);
      arcs.whole.dataset.status = statusOf(member);
      arcs.whole.classList.toggle('stub', !member.slots);
      arcs.whole.classList.toggle('dim', chosen != null && chosen.node_id !== member.node_id);
      labels.push(label(member, start, length));
      start += share;
    }
    this.labels.replaceChildren(...labels);

    for (const [name, { whole, repair }] of this.arcs) {
      if (members.some((member) => member.node_id === name)) continue;
      whole.remove();
      repair.remove();
      this.arcs.delete(name);
    }
    const healthy = members.filter((member) => member.status === 'healthy').length;
    this.drawing.setAttribute('aria-label', t('ringLabel', healthy, members.length));
    this.middle.replaceChildren(...chosen ? this.#member(chosen) : [
      line(51, `${healthy} / ${members.length}`, 'large'), line(59, t('healthy'), 'soft'),
    ]);
  }

  #add(name) {
    const arc = (type, radius) => svg('circle', { class: type, cx: 50, cy: 50, r: radius, pathLength: SLOTS, transform: 'rotate(-90 50 50)' });
    const arcs = { whole: arc('arc', RADIUS), repair: arc('repair', RADIUS - 6) };
    arcs.whole.addEventListener('pointerenter', () => this.choose(name));
    arcs.whole.addEventListener('pointerleave', () => this.choose(null));
    this.middle.before(arcs.whole, arcs.repair);
    this.arcs.set(name, arcs);
    return arcs;
  }

  #member(member) {
    const { metrics } = member;
    const roundTrips = [...metrics ?? []].filter(([name]) => name.startsWith('shoal_peer_round_trip'));
    return [
      line(38, member.node_id, 'large'),
      line(44, member.address, 'soft'),
      line(50, t('version', member.version ?? '–'), 'soft'),
      line(56, t('memoryOf', bytes(metrics && sum(metrics, 'shoal_store_bytes')), bytes(metrics && sum(metrics, 'shoal_store_max_bytes'))), 'soft'),
      ...roundTrips.slice(0, 3).map(([name, seconds], index) =>
        line(62 + 5 * index, t('roundTrip', name.match(/member="([^"]*)"/)[1], milliseconds(seconds)), 'soft')),
    ];
  }
}

/** Returns a member's name, beside the middle of its arc. A long one keeps its end, where names differ. A short arc gets none. */
function label(member, start, length) {
  const room = Math.min(LABEL_CHARACTERS_MAX, Math.floor(length / CHARACTER));
  if (room < 2) return '';
  const name = member.node_id.length > room ? `…${member.node_id.slice(1 - room)}` : member.node_id;
  const degrees = 360 * (start + length / 2) / SLOTS;
  const isBelow = degrees > 90 && degrees < 270;
  const [y, turn] = isBelow ? [50 + LABEL_RADIUS, degrees - 180] : [50 - LABEL_RADIUS, degrees];
  return svg('text', { class: 'name', x: 50, y, transform: `rotate(${turn} 50 50)`, 'data-status': statusOf(member) }, name);
}

function line(y, text, type) {
  const size = type === 'large' && text.length > 9 ? `font-size: ${90 / text.length}px` : null;
  const element = svg('text', { x: 50, y, class: type }, text);
  // A style attribute would violate the content security policy.
  if (size) element.style.cssText = size;
  return element;
}

function place(arc, start, length) {
  arc.style.strokeDasharray = `${length} ${SLOTS}`;
  arc.style.strokeDashoffset = -start;
  // A zero-length dash still renders as a hairline.
  arc.style.opacity = length ? '' : 0;
}

/** An abbreviated ring fingerprint. Equal rings have the same color. */
export function fingerprint(ring) {
  if (!ring) return '–';
  const element = h('code', { class: 'fingerprint', title: ring }, ring.slice(0, 6));
  const hue = parseInt(ring.slice(0, 4), 16) % 360;
  element.style.color = `light-dark(hsl(${hue} 70% 30%), hsl(${hue} 70% 72%))`;
  return element;
}
