// Draws the ring. Each member's arc is proportional to its share of the slots.

import { bytes, h, milliseconds, svg } from './dom.js';
import { sum } from './metrics.js';
import { t } from './texts.js';

const SLOTS = 16384;
const RADIUS = 41;
/** The gap between arcs, so that adjacent members can have the same color. */
const GAP = 70;

export class Ring {
  arcs = new Map();

  constructor(container, choose) {
    this.choose = choose;
    this.middle = svg('g');
    this.drawing = svg('svg', { viewBox: '0 0 100 100', role: 'img' },
      svg('circle', { class: 'track', cx: 50, cy: 50, r: RADIUS }), this.middle);
    container.append(this.drawing);
  }

  draw(members, chosen) {
    let start = 0;
    for (const member of members) {
      const arcs = this.arcs.get(member.node_id) ?? this.#add(member.node_id);
      const length = Math.max(member.slots - GAP, 0);
      place(arcs.whole, start, length);
      // The member's under-replicated slots.
      place(arcs.repair, start, Math.min(length, sum(member.metrics ?? [], 'shoal_under_replicated_slots')));
      arcs.whole.dataset.status = member.status;
      arcs.whole.classList.toggle('dim', chosen != null && chosen.node_id !== member.node_id);
      start += member.slots;
    }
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
    const arcs = { whole: arc('arc', RADIUS), repair: arc('repair', RADIUS - 7) };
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
      line(36, member.node_id, 'large'),
      line(43, member.address, 'soft'),
      line(50, t('version', member.version ?? '–'), 'soft'),
      line(57, t('memoryOf', bytes(metrics && sum(metrics, 'shoal_store_bytes')), bytes(metrics && sum(metrics, 'shoal_store_max_bytes'))), 'soft'),
      ...roundTrips.slice(0, 3).map(([name, seconds], index) =>
        line(64 + 5.5 * index, t('roundTrip', name.match(/member="([^"]*)"/)[1], milliseconds(seconds)), 'soft')),
    ];
  }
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
