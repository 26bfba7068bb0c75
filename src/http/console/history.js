// The time series of the charts. The nodes keep ten minutes of samples, and the page extends them to an hour.

const RETENTION_MS = 3_600_000;
const NODE_RETENTION_S = 600;
/** Maximum number of points in a chart. */
const POINTS = 240;
/** Longer than a sample, so that the latest point includes every node. */
const STEP_MS_MIN = 3000;
const COUNTS = ['requests', 'reads', 'writes', 'hits', 'misses', 'errors', 'evictions', 'expirations', 'sync_bytes'];

export class History {
  /** The samples of each node, oldest first, with the times `from` and `to`. */
  samples = new Map();
  bounds = [];
  fetchedAt = 0;

  /** How far the next request must go back. */
  missingSeconds() {
    return Math.min(NODE_RETENTION_S, Math.ceil((Date.now() - this.fetchedAt + 2 * STEP_MS_MIN) / 1000));
  }

  /** Adds a response of /admin/history. It replaces the samples that it repeats. */
  add({ nodes, latency_bounds_us: bounds }) {
    const now = Date.now();
    for (const { node_id: name, samples } of nodes) {
      const fresh = samples.map((sample) => ({ ...sample, from: now - sample.age_ms - sample.duration_ms, to: now - sample.age_ms }));
      const isKept = ({ from, to }) => to > now - RETENTION_MS && (from + to) / 2 < (fresh[0]?.from ?? now);
      this.samples.set(name, [...(this.samples.get(name) ?? []).filter(isKept), ...fresh]);
    }
    Object.assign(this, { bounds, fetchedAt: now });
  }

  /** Returns a node's latest rates, or null. */
  latest(name) {
    const sample = this.samples.get(name)?.at(-1);
    return sample ? rates([sample]) : null;
  }

  /** Returns the points of one node, or their sums over all nodes if `name` is empty. Oldest first. */
  points(name) {
    const nodes = [...this.samples].filter(([other]) => !name || other === name).map(([, samples]) => samples);
    const span = this.fetchedAt - Math.min(this.fetchedAt, ...nodes.map((samples) => samples[0]?.from ?? Infinity));
    const step = Math.max(STEP_MS_MIN, span / POINTS);
    const stepsAgo = (at) => Math.floor((this.fetchedAt - at) / step);

    const points = [];
    for (const samples of nodes) {
      const overlapping = [];
      for (const sample of samples) {
        for (let index = stepsAgo(sample.to); index <= stepsAgo(sample.from); index += 1) (overlapping[index] ??= []).push(sample);
      }
      overlapping.forEach((group, index) => { points[index] = add(points[index], rates(group)); });
    }
    return points.map((point, index) => ({ ...point, at: this.fetchedAt - index * step })).filter(Boolean).reverse();
  }

  /** Estimates a latency quantile of a point, in seconds, by linear interpolation within its bucket. */
  quantile({ latency }, fraction) {
    let rank = total(latency) * fraction;
    if (!rank) return NaN;
    for (const [index, upper] of this.bounds.entries()) {
      const lower = this.bounds[index - 1] ?? 0;
      if (rank <= latency[index]) return (lower + (upper - lower) * rank / latency[index]) / 1e6;
      rank -= latency[index];
    }
    return this.bounds.at(-1) / 1e6;
  }
}

/** Returns the rates per second in consecutive samples of one node, and its last gauges. */
function rates(samples) {
  const seconds = total(samples.map((sample) => sample.duration_ms)) / 1000;
  const rate = (read) => total(samples.map(read)) / seconds;
  const last = samples.at(-1);
  return {
    ...Object.fromEntries(COUNTS.map((name) => [name, rate((sample) => sample[name])])),
    latency: last.latency.map((_, index) => rate((sample) => sample.latency[index])),
    memory: last.memory_bytes,
    limit: last.memory_bytes_max,
    // Weighted, so that the sum of several nodes can be divided by their evictions.
    weightedAge: rate((sample) => sample.evicted_age_s * sample.evictions),
  };
}

function add(one, other) {
  if (one === undefined) return other;
  if (Array.isArray(one)) return one.map((value, index) => value + other[index]);
  if (typeof one === 'number') return one + other;
  return Object.fromEntries(Object.keys(one).map((name) => [name, add(one[name], other[name])]));
}

const total = (values) => values.reduce((sum, value) => sum + value, 0);
