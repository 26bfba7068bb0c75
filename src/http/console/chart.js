// A time series chart of one metric, with one or two lines.

import { h, svg, time } from './dom.js';
import { t } from './texts.js';

/**
 * `lines` holds pairs of a name and a function that reads a value from a point. `format` formats a value for display.
 * The vertical axis runs from zero to the highest value, or to `top` if that is higher.
 */
export function chart(title, points, lines, format, top = 0) {
  const values = lines.map(([, value]) => points.map(value));
  const max = Math.max(...values.flat().filter(Number.isFinite), top) || 1;
  const [start, end] = [points[0]?.at, points.at(-1)?.at];
  const x = (index) => (end > start ? (points[index].at - start) / (end - start) : 1) * 300;
  const draw = (line) => line.map((value, index) => Number.isFinite(value)
    ? `${Number.isFinite(line[index - 1]) ? 'L' : 'M'}${x(index).toFixed(1)} ${(60 * (1 - value / max)).toFixed(1)}` : '').join('');
  const legend = lines.map(([name], index) => h('span', {}, name && h('i', { class: `line${index}` }, `${name} `), h('b', {}, format(values[index].at(-1)))));
  const minutes = end > start ? Math.max(1, Math.round((end - start) / 60_000)) : 0;
  const axis = (name, labels) => h('div', { class: `axis ${name}` }, labels.map((label) => h('span', {}, label)));
  return h('figure', {},
    h('figcaption', {}, h('span', {}, title), legend),
    axis('y', [max, max / 2, 0].map(format)),
    svg('svg', { viewBox: '0 0 300 60', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title}, ${t('since', minutes)}` },
      svg('path', { class: 'grid', d: 'M0 0H300M0 30H300M0 0V60H300' }),
      values.map((line, index) => svg('path', { class: `line${index}`, d: draw(line) }))),
    axis('x', end > start ? [start, end].map(time) : []));
}
