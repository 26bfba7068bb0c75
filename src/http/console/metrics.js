// Parses /metrics.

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
function label(name, wanted) {
  return name.match(new RegExp(`[{,]${wanted}="([^"]*)"`))?.[1];
}

/**
 * Returns the totals of each command over all nodes, and its rates since the `previous` scrape, which was `seconds` earlier.
 * Commands that are failing come first, and then the busiest.
 */
export function commands(nodes, previous, seconds) {
  const rows = new Map();
  for (const [node, series] of nodes) {
    for (const [name, value] of series) {
      const [command, protocol] = [label(name, 'command'), label(name, 'protocol')];
      if (!command || !protocol) continue;
      const id = `${protocol} ${command}`;
      if (!rows.has(id)) rows.set(id, { command, protocol, calls: 0, callRate: 0, errors: 0, errorRate: 0, codes: new Set(), seconds: 0 });
      const row = rows.get(id);
      // A counter falls when its node restarts.
      const rate = previous.has(node) ? Math.max(0, value - (previous.get(node).get(name) ?? 0)) / seconds : 0;

      if (name.startsWith('shoal_commands_total{')) {
        row.calls += value;
        row.callRate += rate;
      } else if (name.startsWith('shoal_command_errors_total{')) {
        row.errors += value;
        row.errorRate += rate;
        row.codes.add(label(name, 'code'));
      } else if (name.startsWith('shoal_command_duration_seconds_sum{')) {
        row.seconds += value;
      }
    }
  }
  return [...rows.values()].sort((one, other) => other.errorRate - one.errorRate || other.callRate - one.callRate || other.calls - one.calls);
}
