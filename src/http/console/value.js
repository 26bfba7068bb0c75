// Shows values: a collection as a table, and any bytes as text.

import { h } from './dom.js';
import { table } from './tables.js';
import { t } from './texts.js';

/** More would slow the page down. */
const VALUE_BYTES_MAX = 100_000;
const CELL_CHARACTERS_MAX = 1000;

/** Returns a value as `text`, and whether that `isExact`. Otherwise it is shortened or escaped, and must not be stored. */
export function asText(bytes) {
  const isWhole = bytes.length <= VALUE_BYTES_MAX;
  const start = bytes.subarray(0, VALUE_BYTES_MAX);
  try {
    // As a stream, so that the cut may fall within a character.
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(start, { stream: !isWhole });
    // A text area would turn a carriage return into a line feed.
    return { text, isExact: isWhole && !text.includes('\r') };
  } catch {
    return { text: Array.from(start, escaped).join(''), isExact: false };
  }
}

const escaped = (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, '0')}`);

/** Returns the number of members in a page of a collection. */
export const membersIn = ({ value }) => Object.keys(value).length;

/** Returns the table of a page of a collection, as the HTTP API returns it. `offset` members precede the page. */
export function collection({ type, value, encoding }, offset) {
  const cell = (string) => {
    const text = encoding ? asText(Uint8Array.from(atob(string), (character) => character.charCodeAt(0))).text : string;
    return text.length > CELL_CHARACTERS_MAX ? `${text.slice(0, CELL_CHARACTERS_MAX)}…` : text;
  };
  const columns = {
    hash: [['field', 'wrapped', ([field]) => cell(field)], ['value', 'wrapped', ([, item]) => cell(item)]],
    zset: [['member', 'wrapped', ([member]) => cell(member)], ['score', 'number', ([, score]) => score]],
    list: [['index', null, (_, index) => `${offset + index}`], ['value', 'wrapped', cell]],
    stream: [['entryId', null, ([id]) => id], ['value', 'wrapped', ([, fields]) => fields.map((string, index) => `${cell(string)}${index % 2 ? '\n' : ': '}`).join('').trimEnd()]],
    set: [['member', 'wrapped', cell]],
  };
  return h('div', { id: 'collection', class: 'scroll', tabindex: 0, role: 'group', 'aria-label': t('value') },
    table(type === 'hash' ? Object.entries(value) : value, ...columns[type]));
}
