// Parses /metrics and keeps the last hour of each node's metrics in memory.

const RETENTION_MS = 3_600_000;
/** Maximum number of points in a chart. */
const POINTS = 240;

/** Parses the Prometheus text format. Returns a map from series to value for each node. */
export function parse(text) {
  const nodes = new Map();
  for (const line of text.split('\n')) {
    if (!line || line.startsWith('#')) continue;
    const end = line.lastIndexOf(' ');
    const name = label(line, 'node');
    if (!nodes.has(name)) nodes.set(name, new Map());
    nodes.get(name).set(line.slice(0, end), +line.slice(end + 1));
  }
  return nodes;
}

/** Sums the series of a metric family that have all the given labels. */
export function sum(series, family, ...labels) {
  let total = 0;
  for (const [name, value] of series) {
    if ((name === family || name.startsWith(`${family}{`)) && labels.every((label) => name.includes(label))) total += value;
  }
  return total;
}

/** Returns the value of a label in a series name. */
export function label(name, wanted) {
  return name.match(new RegExp(`[{,]${wanted}="([^"]*)"`))?.[1];
}

function sample(series) {
  const durations = 'shoal_command_duration_seconds';
  const buckets = {};
  for (const [name, value] of series) {
    if (name.startsWith(`${durations}_bucket`)) {
      const bound = label(name, 'le');
      buckets[bound] = (buckets[bound] ?? 0) + value;
    }
  }
  return {
    requests: sum(series, 'shoal_api_key_requests_total'),
    reads: sum(series, 'shoal_commands_total', 'access="read"'),
    writes: sum(series, 'shoal_commands_total', 'access="write"'),
    hits: sum(series, 'cache_hits_total'),
    misses: sum(series, 'cache_misses_total'),
    errors: sum(series, 'shoal_command_errors_total') - sum(series, 'shoal_command_errors_total', 'protocol="script"'),
    expirations: sum(series, 'shoal_expirations_total'),
    evictedAge: sum(series, 'shoal_evicted_age_seconds'),
    limit: sum(series, 'shoal_store_max_bytes'),
    evictions: sum(series, 'shoal_evictions_total'),
    moved: sum(series, 'shoal_sync_bytes_total'),
    memory: sum(series, 'shoal_store_bytes'),
    started: sum(series, 'process_start_time_seconds'),
    buckets,
  };
}

/** The metric samples of one node. */
export class History {
  samples = [];
  latest = new Map();

  add(series) {
    this.latest = series;
    const now = Date.now();
    this.samples.push({ at: now, ...sample(this.latest) });
    this.samples = this.samples.filter((one) => now - one.at < RETENTION_MS);
  }

  /** Returns the per-second rates between two samples, or null if the node restarted in between. */
  static change(from, to) {
    const seconds = (to.at - from.at) / 1000;
    if (!(seconds > 0) || to.started !== from.started) return null;
    const rate = (name) => (to[name] - from[name]) / seconds;
    const buckets = Object.fromEntries(
      Object.entries(to.buckets).map(([bound, count]) => [bound, count - (from.buckets[bound] ?? 0)]),
    );
    const names = ['requests', 'reads', 'writes', 'hits', 'misses', 'errors', 'evictions', 'expirations', 'moved'];
    // The age is weighted, so that the sum of several nodes can be divided by their evictions.
    const gauges = { memory: to.memory, limit: to.limit, weightedAge: to.evictedAge * rate('evictions') };
    return { ...Object.fromEntries(names.map((name) => [name, rate(name)])), ...gauges, buckets };
  }

  /** The rates between the two latest samples. */
  now() {
    const samples = this.samples.slice(-2);
    return samples.length === 2 ? History.change(...samples) : null;
  }
}

/** Sums the metrics of several nodes into one time series. */
export function aggregate(histories) {
  const first = Math.min(...histories.map((history) => history.samples[0]?.at ?? Infinity));
  const step = Math.max(2000, (Date.now() - first) / POINTS);
  const points = [];
  const cursors = histories.map(() => 0);
  for (let end = first + step; end <= Date.now(); end += step) {
    const changes = histories.map(({ samples }, index) => {
      const from = cursors[index];
      let to = from;
      while (samples[to + 1]?.at <= end) to += 1;
      cursors[index] = to;
      return to > from ? History.change(samples[from], samples[to]) : null;
    });
    const known = changes.filter(Boolean);
    if (known.length) points.push({ at: end, ...known.reduce(add) });
  }
  return points;
}

function add(one, other) {
  return Object.fromEntries(Object.keys({ ...one, ...other }).map((name) =>
    [name, name === 'buckets' ? add(one.buckets, other.buckets) : (one[name] ?? 0) + (other[name] ?? 0)]));
}

/** Estimates a latency quantile in seconds by linear interpolation within its histogram bucket. */
export function quantile(buckets, fraction) {
  const bounds = Object.keys(buckets).map((bound) => [bound === '+Inf' ? Infinity : +bound, buckets[bound]]);
  bounds.sort(([one], [other]) => one - other);
  const wanted = (bounds.at(-1)?.[1] ?? 0) * fraction;
  if (!wanted) return NaN;
  const index = bounds.findIndex(([, count]) => count >= wanted);
  const [lower, before] = bounds[index - 1] ?? [0, 0];
  const [upper, count] = bounds[index];
  return upper === Infinity ? lower : lower + (upper - lower) * (wanted - before) / (count - before);
}
