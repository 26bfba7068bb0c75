// A time series chart of one metric, with one or two lines.

import { h, svg } from './dom.js';
import { t } from './texts.js';

/** `lines` holds pairs of a name and a function that reads a value from a point. `format` formats a value for display. */
export function chart(title, points, lines, format) {
  const values = lines.map(([, value]) => points.map(value));
  const max = Math.max(...values.flat().filter(Number.isFinite), 0) * 1.1 || 1;
  const [start, end] = [points[0]?.at, points.at(-1)?.at];
  const x = (index) => (end > start ? (points[index].at - start) / (end - start) : 1) * 300;
  const draw = (line) => line.map((value, index) => Number.isFinite(value)
    ? `${Number.isFinite(line[index - 1]) ? 'L' : 'M'}${x(index).toFixed(1)} ${(60 * (1 - value / max)).toFixed(1)}` : '').join('');
  const legend = lines.map(([name], index) => h('span', {}, name && h('i', { class: `line${index}` }, `${name} `), h('b', {}, format(values[index].at(-1)))));
  const minutes = end > start ? Math.max(1, Math.round((end - start) / 60_000)) : 0;
  return h('figure', {},
    h('figcaption', {}, h('span', {}, title), legend),
    svg('svg', { viewBox: '0 -2 300 64', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title}, ${t('since', minutes)}` },
      values.map((line, index) => svg('path', { class: `line${index}`, d: draw(line) }))));
}
