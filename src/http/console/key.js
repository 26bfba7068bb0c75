// The key panel: lists keys by prefix, shows a key's owners and value, and stores or deletes it.

import { $, bytes, duration, h, round, show } from './dom.js';
import { HttpError } from './cluster.js';
import { joinKey, keyLink, keyText, splitKey } from './tables.js';
import { t } from './texts.js';
import { asText, collection, membersIn } from './value.js';

const JSON_TYPE = 'application/json';
const KEYS_LISTED = 100;
/** Long enough for the largest value, and for a scan. */
const TIMEOUT_MS = 15_000;

export class Key {
  constructor(cluster, confirm) {
    Object.assign(this, { cluster, confirm });
    const entered = () => joinKey($('database').value, $('key').value);
    $('find').addEventListener('submit', (event) => {
      event.preventDefault();
      if ($('key').value) this.find(entered());
      else this.list(entered());
    });
    $('list').addEventListener('click', () => this.list(entered()));
  }

  /** Shows a key that was chosen elsewhere on the page. */
  open = async (key) => {
    const { database, name } = splitKey(key);
    $('database').value = database;
    $('key').value = name;
    await this.find(key);
    $('found').scrollIntoView({ block: 'nearest' });
  };

  /** Shows the keys with a prefix, from `cursor` on. */
  async list(prefix, cursor = 0) {
    const keys = [];
    const deadline = Date.now() + TIMEOUT_MS;
    try {
      // A page can be empty before the scan ends.
      while (cursor !== null && keys.length < KEYS_LISTED && Date.now() < deadline) {
        const query = `prefix=${encodeURIComponent(prefix)}&limit=${KEYS_LISTED - keys.length}&cursor=${cursor}`;
        const page = await this.cluster.json(`/api/v1/keys?${query}`, { timeout: TIMEOUT_MS });
        keys.push(...page.keys.map((key) => ({ key })), ...page.binary_keys ?? []);
        cursor = page.cursor;
      }
    } catch (error) {
      show($('listed'), failure(error));
      return;
    }

    keys.sort((one, other) => one.key.localeCompare(other.key, 'en', { numeric: true }));
    $('listed').replaceChildren(
      h('p', {}, t(cursor === null ? 'listed' : 'listedSome', keys.length)),
      h('ul', {}, keys.map((one) => h('li', {}, keyLink(one, this.open)))),
      cursor === null ? '' : h('button', { id: 'more-keys', onclick: () => this.list(prefix, cursor) }, t('nextPage')));
  }

  /** Looks up and shows a key. `notice` is about the last action. `cursor` selects a page of a collection, which `offset` members precede. */
  async find(key, { notice, cursor, offset = 0 } = {}) {
    try {
      const located = await this.cluster.json(`/admin/locate/?key=${encodeURIComponent(key)}`, { timeout: TIMEOUT_MS });
      // Browsers log every 404 as an error, so skip the read if all owners report the key as missing.
      const entry = located.owners.some((owner) => owner.holds !== false) ? await this.#read(key, cursor) : null;
      const content = entry?.page ? this.#collectionForm(key, entry.page, offset) : this.#stringForm(key, entry);
      $('found').replaceChildren(notice ? h('p', {}, notice) : '', entry ? '' : h('p', {}, t('missing', keyText(key))), details(located, entry), content);
    } catch (error) {
      show($('found'), failure(error));
    }
  }

  /** Returns the `headers` of a key, with the `page` of a collection or the `value` of a string. Null if the key is missing. */
  async #read(key, cursor) {
    // Only a request without `Accept` gets the content type that the value was stored with.
    const { ok, headers } = await this.cluster.request(path(key), { method: 'HEAD', timeout: TIMEOUT_MS })
      // Only the response to a GET says why it has failed.
      .catch(() => this.cluster.request(path(key), { timeout: TIMEOUT_MS }));
    if (!ok) return null;
    const isCollection = headers.has('shoal-type');
    const options = { timeout: TIMEOUT_MS, headers: { accept: isCollection ? JSON_TYPE : 'application/octet-stream' } };
    const response = await this.cluster.request(path(key) + (cursor ? `&cursor=${cursor}` : ''), options);
    if (!response.ok) return null;
    return isCollection ? { headers, page: await response.json() } : { headers, value: new Uint8Array(await response.arrayBuffer()) };
  }

  #collectionForm(key, page, offset) {
    const next = () => this.find(key, { cursor: page.next_cursor, offset: offset + membersIn(page) });
    return h('form', {}, collection(page, offset),
      page.next_cursor ? h('button', { type: 'button', id: 'next-page', onclick: next }, t('nextPage')) : null,
      this.#deleteButton(key));
  }

  #stringForm(key, entry) {
    const { text, isExact } = asText(entry?.value ?? new Uint8Array());
    const area = Object.assign(h('textarea', { id: 'value', rows: 4 }), { value: text, readOnly: !isExact });
    const ttl = h('input', { id: 'ttl', type: 'number', min: 1, value: entry && secondsLeft(entry) });
    // An edit keeps the content type, because it decides what other clients receive.
    const type = entry?.headers.get('content-type') ?? JSON_TYPE;
    const store = async (event) => {
      event.preventDefault();
      const query = ttl.value ? `&ttl=${ttl.value}` : '';
      const body = type === JSON_TYPE ? JSON.stringify({ value: area.value }) : area.value;
      const condition = entry ? { 'if-match': entry.headers.get('etag') } : { 'if-none-match': '*' };
      await this.#change(`${path(key)}${query}`, { method: 'PUT', body, headers: { 'content-type': type, ...condition } }, key, t('stored'));
    };
    return h('form', { onsubmit: store },
      h('label', { for: 'value' }, t(isExact ? 'value' : 'readOnlyValue')), area,
      isExact ? [h('label', { for: 'ttl' }, t('seconds')), ttl, h('button', {}, t('store'))] : null,
      entry && this.#deleteButton(key));
  }

  #deleteButton(key) {
    const onclick = async () => {
      if (!await this.confirm(t('confirmRemove', keyText(key)), t('yesRemove'))) return;
      await this.#change(path(key), { method: 'DELETE' }, key, t('removed', keyText(key)));
    };
    return h('button', { type: 'button', class: 'danger', onclick }, t('remove'));
  }

  async #change(target, options, key, notice) {
    try {
      await this.cluster.request(target, { timeout: 5000, ...options });
      await this.find(key, { notice });
    } catch (error) {
      // The form stays, so that the edit is not lost.
      $('found').querySelector('.error')?.remove();
      $('found').append(error.status === 412 ? h('p', { class: 'error' }, t('changed')) : failure(error));
    }
  }
}

function details(located, entry) {
  const owners = located.owners.map(({ node_id, holds }) => t({ true: 'holds', false: 'absent', null: 'silent' }[holds], node_id));
  const rows = [['slot', located.slot], ['owners', owners.join(', ')]];
  if (entry) {
    const { headers, page, value } = entry;
    const seconds = secondsLeft(entry);
    rows.push(
      ['type', page?.type ?? headers.get('content-type')],
      ['length', page ? t('members', round(page.length), page.length) : bytes(value.length)],
      ['size', bytes(located.bytes)],
      ['idle', duration(located.idle_ms / 1000)],
      ['expires', seconds ? t('inSeconds', seconds) : t('never')],
      ['versionName', headers.get('etag') ?? '–']);
  }
  return h('dl', {}, rows.map(([label, detail]) => [h('dt', {}, t(label)), h('dd', {}, `${detail}`)]));
}

/** Returns the TTL of an entry, at least 1, or null. */
function secondsLeft({ headers }) {
  const age = headers.get('cache-control')?.match(/max-age=(\d+)/);
  return age ? Math.max(1, age[1]) : null;
}

const failure = (error) => h('p', { class: 'error' }, t('failed', error instanceof HttpError ? error.message : t('noResponse')));

/** Browsers and proxies normalize a path, but not a query. */
const path = (key) => `/api/v1/cache/?key=${encodeURIComponent(key)}`;
