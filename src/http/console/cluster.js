// The cluster client. Sends requests to the node that served this page, and fails over to another member if that node goes down.

/** Longer than a healthy node's response time, but short enough to detect a stalled node within a second. */
const TIMEOUT_MS = 900;
/** A node writes to the event stream at least every 5 s. */
const IDLE_TIMEOUT_MS = 12_000;
const LOGIN_TIMEOUT_MS = 10_000;
/** Over HTTPS, the certificate proves that the process is a member, so every request can carry the API key. */
const NEEDS_TOKEN = location.protocol !== 'https:';
/** The URL of the node that served this page. It has a path if a proxy serves the node under a prefix. */
export const HOME = new URL('.', location).href.slice(0, -1);

export class HttpError extends Error {
  constructor(status, body) {
    super(body?.message ?? `HTTP ${status}`);
    Object.assign(this, { status, body });
  }
}

export class Cluster extends EventTarget {
  /** The URL of the connected node. */
  base = HOME;
  /** The API key. Kept only in memory, so that it is discarded when the page closes. */
  key = '';
  /** The origin that has received the key, and a promise of its token. Null once that node is lost, because any process can take its port. */
  login = null;
  /** Asks the operator whether an origin may receive the key. */
  confirm = async () => false;
  addresses = [];
  /** Addresses of dead members. Another process may be listening there now. */
  dead = [];

  /** Sends a request. If the node is down, a read is retried on another member. A write is not, because its outcome is unknown. */
  async request(path, { method = 'GET', timeout = TIMEOUT_MS, ...options } = {}) {
    const base = this.base;
    try {
      return await this.#fetch(base, path, { method, signal: AbortSignal.timeout(timeout), ...options });
    } catch (error) {
      if (error instanceof HttpError) throw error;
      // A slow node still has its port. If it dies instead, its event stream ends.
      if (error.name !== 'TimeoutError') this.#distrust(base);
      await this.#failOver(base);
      if (!['GET', 'HEAD'].includes(method)) throw error;
      return this.#fetch(this.base, path, { method, signal: AbortSignal.timeout(timeout), ...options });
    }
  }

  async json(path, options) {
    return (await this.request(path, options)).json();
  }

  /** Calls `onEvent` for each event, reconnecting indefinitely. */
  async follow(onEvent) {
    for (;;) {
      const base = this.base;
      const error = await this.#read(base, onEvent).catch((error) => error);
      if (error instanceof HttpError) await sleep(1000);
      else this.#distrust(base);
      // Another node would reject the key too, and the operator may be answering a prompt for this one.
      if ([401, 403].includes(error?.status) && await probe(base).catch(() => null)) continue;
      await this.#failOver(base).catch(() => sleep(500));
    }
  }

  async #read(base, onEvent) {
    const controller = new AbortController();
    let idleTimer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
    const response = await this.#fetch(base, '/admin/events', { signal: controller.signal });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ''; ;) {
      const { value, done } = await reader.read();
      if (done) return;
      clearTimeout(idleTimer);
      idleTimer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
      const events = (text + value).split('\n\n');
      text = events.pop();
      for (const event of events) {
        const field = (name) => event.split('\n').find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
        if (field('data')) onEvent(field('event'), JSON.parse(field('data')));
      }
    }
  }

  async #fetch(base, path, options) {
    const { key, login } = this;
    if (key && NEEDS_TOKEN && login?.base !== base) {
      this.#askToTrust();
      throw new HttpError(401, null);
    }
    let token = null;
    try {
      token = await login?.token;
      return await send(base, path, NEEDS_TOKEN ? token : key, options);
    } catch (error) {
      // Another key may have been entered since this request was sent.
      if (key !== this.key || login !== this.login) throw error;
      if (error.status === 401 && token) {
        this.#distrust(base);
      } else if (error.status === 401 || error.body?.error === 'forbidden' && path.startsWith('/admin/')) {
        this.dispatchEvent(new Event('locked'));
      } else if (error.body) {
        this.dispatchEvent(new CustomEvent('rejected', { detail: error.message }));
      }
      throw error;
    }
  }

  /**
   * Sets the key, which the operator has entered or confirmed for `base`. Later requests carry a token
   * instead: if the node dies, the browser repeats those in flight to whichever process has the port.
   */
  unlock(key, base) {
    Object.assign(this, { key, login: null });
    if (!NEEDS_TOKEN || base !== this.base) return;
    const token = send(base, '/admin/token', key, { method: 'POST', signal: AbortSignal.timeout(LOGIN_TIMEOUT_MS) })
      .then(async (response) => (await response.json()).token);
    this.login = { base, token };
    // The next request reports a rejected key. After any other failure, the operator can confirm again.
    token.catch(({ status }) => { if (status !== 401 && status !== 403 && this.login?.token === token) this.login = null; });
  }

  #distrust(base) {
    if (this.login?.base === base) this.login = null;
  }

  #askToTrust() {
    const { base } = this;
    this.pendingQuestion ??= this.confirm(base).then((isConfirmed) => {
      if (!isConfirmed) Object.assign(this, { key: '', login: null });
      else this.unlock(this.key, base);
    }).finally(() => { this.pendingQuestion = null; });
  }

  /** Switches to a live member, unless another call already has. Probes all candidates concurrently. */
  async #failOver(base) {
    if (this.base !== base) return;
    this.pendingFailover ??= (async () => {
      const others = this.addresses.map((address) => `${location.protocol}//${address}`);
      const dead = this.dead.map((address) => `${location.protocol}//${address}`);
      const candidates = [...new Set([HOME, ...others])].filter((candidate) => !dead.includes(candidate));
      this.base = await Promise.any(candidates.map(probe));
      if (this.base !== base) this.dispatchEvent(new CustomEvent('moved', { detail: this.base }));
    })().finally(() => { this.pendingFailover = null; });
    await this.pendingFailover;
  }
}

/** Resolves to `base` if a node is alive there. */
async function probe(base) {
  await send(base, '/livez', null, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  return base;
}

/** Sends one request. Throws an `HttpError` if the node rejects it. */
async function send(base, path, credential, { headers = {}, ...options }) {
  if (credential) headers = { ...headers, authorization: `Bearer ${credential}` };
  const response = await fetch(base + path, { headers, cache: 'no-store', credentials: 'omit', ...options });
  if (response.ok || response.status === 404 && path.startsWith('/api/v1/cache/')) return response;
  throw new HttpError(response.status, await response.json().catch(() => null));
}

export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));
