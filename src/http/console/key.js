// The key panel: shows a key's owners and value, and stores or deletes it.

import { $, bytes, h, show } from './dom.js';
import { HttpError } from './cluster.js';
import { t } from './texts.js';

/** Larger values are not shown, because a text area is unsuitable for editing them. */
const SHOWN_BYTES = 100_000;
const JSON_TYPE = 'application/json';

export class Key {
  constructor(cluster, confirm) {
    Object.assign(this, { cluster, confirm });
    $('find').addEventListener('submit', (event) => {
      event.preventDefault();
      this.find($('key').value);
    });
  }

  /** Looks up and shows a key. `notice` is an optional message about the last action. `cursor` selects a page of a collection. */
  async find(name, notice, cursor) {
    $('key').value = name;
    try {
      const located = await this.cluster.json(`/admin/locate/?key=${encodeURIComponent(name)}`);
      // Browsers log every 404 as an error, so skip the read if all owners report the key as missing.
      const response = located.owners.some((owner) => owner.holds !== false)
        ? await this.cluster.request(path(name) + (cursor ? `&cursor=${cursor}` : ''), { headers: { accept: 'application/octet-stream' } }) : null;
      const value = response?.ok ? new Uint8Array(await response.arrayBuffer()) : null;
      // The content type of a value as it was stored. An edit keeps it, because it decides what other clients receive.
      const type = value ? (await this.cluster.request(path(name), { method: 'HEAD' })).headers.get('content-type') : JSON_TYPE;
      show($('found'), notice && h('p', {}, notice), this.#details(name, located, response, value), this.#form(name, response, value, type));
    } catch (error) {
      this.#fail(error);
    }
  }

  #details(name, located, response, value) {
    const owners = located.owners.map(({ node_id, holds }) => t({ true: 'holds', false: 'absent', null: 'silent' }[holds], node_id));
    const details = [['slot', located.slot], ['owners', owners.join(', ')]];
    if (value) {
      const { headers } = response;
      const age = headers.get('cache-control')?.match(/max-age=(\d+)/)?.[1];
      details.push(['size', bytes(value.length)], ['type', headers.get('shoal-type') ?? headers.get('content-type')],
        ['expires', age ? t('inSeconds', age) : t('never')], ['versionName', headers.get('etag') ?? '–']);
    }
    return [value ? null : h('p', {}, t('missing', name)), h('dl', {}, details.map(([label, detail]) => [h('dt', {}, t(label)), h('dd', {}, `${detail}`)]))];
  }

  #form(name, response, value, type) {
    const [isCollection, next] = ['shoal-type', 'shoal-next-cursor'].map((header) => response?.headers.get(header));
    const text = isCollection ? new TextDecoder().decode(value) : decode(value);
    const area = Object.assign(h('textarea', { id: 'value', rows: 4 }, text ?? ''), { readOnly: Boolean(isCollection) });
    const ttl = h('input', { id: 'ttl', type: 'number', min: 1, max: 1e9 });
    const store = async (event) => {
      event.preventDefault();
      const query = ttl.value ? `&ttl=${ttl.value}` : '';
      const body = type === JSON_TYPE ? JSON.stringify({ value: area.value }) : area.value;
      const options = { method: 'PUT', body, headers: { 'content-type': type } };
      await this.#change(`${path(name)}${query}`, options, name, t('stored'));
    };
    const remove = async () => {
      if (!await this.confirm(t('confirmRemove', name), t('yesRemove'))) return;
      await this.#change(path(name), { method: 'DELETE' }, name, t('removed', name));
    };
    return h('form', { onsubmit: store },
      text == null ? h('p', {}, t('notText')) : [h('label', { for: 'value' }, t('value')), area],
      text == null || isCollection ? null : [h('label', { for: 'ttl' }, t('seconds')), ttl, h('button', {}, t('store'))],
      next && h('button', { type: 'button', id: 'next-page', onclick: () => this.find(name, null, next) }, t('nextPage')),
      value && h('button', { type: 'button', class: 'danger', onclick: remove }, t('remove')));
  }

  async #change(target, options, name, notice) {
    try {
      await this.cluster.request(target, { timeout: 5000, ...options });
      await this.find(name, notice);
    } catch (error) {
      this.#fail(error);
    }
  }

  #fail(error) {
    show($('found'), h('p', { class: 'error' }, t('failed', error instanceof HttpError ? error.message : t('noResponse'))));
  }
}

/** Browsers and proxies normalize a path, but not a query. */
const path = (name) => `/api/v1/cache/?key=${encodeURIComponent(name)}`;

/** Decodes a value as UTF-8. Returns null if it is binary or too large to show. */
function decode(value) {
  if (!value) return '';
  try {
    return value.length > SHOWN_BYTES ? null : new TextDecoder('utf-8', { fatal: true }).decode(value);
  } catch {
    return null;
  }
}
