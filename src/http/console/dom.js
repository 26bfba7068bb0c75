// Helpers that create DOM elements and format numbers.

/** Creates an HTML element. Attributes that start with "on" are event listeners. Children are elements, strings or null. */
export function h(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** Creates an SVG element. */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null));
  return element;
}

export const $ = (id) => document.getElementById(id);

/** Replaces an element's children only if they changed, to preserve the selection and focus. */
export function show(element, ...children) {
  const next = element.cloneNode(false);
  next.append(...children.flat(Infinity).filter((child) => child != null));
  if (next.innerHTML === element.innerHTML) return;
  const focused = element.contains(document.activeElement) && document.activeElement.dataset.focus;
  element.replaceChildren(...next.childNodes);
  if (focused) element.querySelector(`[data-focus="${CSS.escape(focused)}"]`)?.focus();
}

export function bytes(count) {
  if (!Number.isFinite(count)) return '–';
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(count, 1)) / 10));
  return `${round(count / 1024 ** unit)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][unit]}`;
}

export function round(value) {
  if (!Number.isFinite(value)) return '–';
  return value >= 100 ? Math.round(value).toLocaleString('en') : String(+value.toPrecision(2));
}

export function milliseconds(seconds) {
  return Number.isFinite(seconds) ? `${round(seconds * 1000)} ms` : '–';
}

export function duration(seconds) {
  if (!(seconds >= 1)) return milliseconds(seconds);
  const [size, unit] = [[3600, 'h'], [60, 'min'], [1, 's']].find(([size]) => seconds >= size);
  return `${round(seconds / size)} ${unit}`;
}

export const time = (at) => new Date(at).toLocaleTimeString('en-GB');
