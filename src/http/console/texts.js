// All UI strings, in English and Chinese.

const TEXTS = {
  cluster: ['Cluster', '集群'],
  events: ['Events', '事件'],
  metrics: ['Metrics', '指标'],
  shown: ['Show:', '显示：'],
  allNodes: ['all nodes', '所有节点'],
  key: ['Key lookup', '键查询'],
  keyName: ['Key', '键名'],
  find: ['Find', '查找'],
  hot: ['Hottest keys', '热点键'],
  large: ['Largest prefixes and keys', '最大的前缀和键'],
  prefix: ['Prefix', '前缀'],
  otherKeys: ['{0}(other keys)', '{0}（其他键）'],
  slow: ['Slowest commands', '最慢的命令'],
  command: ['Command', '命令'],
  duration: ['Duration', '耗时'],
  client: ['Client', '客户端'],
  at: ['Time', '时间'],
  measure: ['Scan', '扫描'],

  connecting: ['Connecting …', '连接中…'],
  allHealthy: ['All {0} nodes are healthy', '全部 {0} 个节点正常'],
  oneHealthy: ['The node is healthy', '节点正常'],
  bothHealthy: ['Both nodes are healthy', '两个节点均正常'],
  someHealthy: ['{0} of {1} {1:node|nodes} {0:is|are} healthy', '{1} 个节点中 {0} 个正常'],
  someSuspect: ['; {0} {1:is|are} not responding', '；{0} 没有响应'],
  someDead: ['; {0} {1:is|are} dead', '；{0} 已失效'],
  someExcluded: ['; {0} {1:is|are} excluded from the ring', '；{0} 已被排除在环外'],
  repairing: ['{0}; repairing replicas', '{0}；正在修复副本'],
  belowQuorum: ['{0}; {1} {2:is|are} below the quorum', '{0}；{1} 未达到法定人数'],
  withLoss: ['{0}; keys were lost', '{0}；有键丢失'],
  strictMode: ['Strict mode: only a quorum of nodes serves.', '严格模式：只有达到法定人数的节点提供服务。'],
  defaultMode: ['Default mode: every side of a partition serves.', '默认模式：网络分区的每一侧都提供服务。'],
  noResponse: ['No node is responding. Retrying …', '没有节点响应，正在重试…'],
  ringLabel: ['{0} of {1} {1:node|nodes} {0:is|are} healthy; see the table for details', '{1} 个节点中 {0} 个正常；详见表格'],
  healthy: ['healthy', '正常'],
  suspect: ['suspect', '可疑'],
  unhealthy: ['dead', '已失效'],
  excluded: ['excluded', '已排除'],
  version: ['version {0}', '版本 {0}'],
  memoryOf: ['{0} of {1}', '{0} / {1}'],
  roundTrip: ['RTT to {0}: {1}', '到 {0} 的 RTT：{1}'],

  node: ['Node', '节点'],
  zone: ['Zone', '区域'],
  status: ['Status', '状态'],
  share: ['Share', '份额'],
  entries: ['Entries', '条目'],
  memory: ['Memory', '内存'],
  requests: ['Requests/s', '请求/秒'],
  ring: ['Ring', '环'],
  leave: ['Leave …', '离开…'],
  balance: ['Rebalance …', '重新平衡…'],
  agreed: ['All nodes agree on key ownership.', '所有节点对键的归属一致。'],
  agreedAfter: ['All nodes agree on key ownership, {0} s after the change started.', '变更开始 {0} 秒后，所有节点对键的归属一致。'],
  changing: ['A membership change is in progress.', '成员正在变更。'],
  differ: ['The nodes do not yet agree on key ownership.', '各节点对键的归属尚未一致。'],
  singleZone: ['{0} {0:slot has|slots have} all replicas in one zone, because the zones are uneven.', '各区域的节点数不均，{0} 个槽的全部副本位于同一区域。'],
  fewReplicas: ['Each key has {0} {0:replica|replicas} instead of {1}, because too few nodes are healthy.', '正常节点不足，每个键只有 {0} 个副本，而不是 {1} 个。'],
  repairWaiting: [
    'There is no free memory to repair {0} {0:slot|slots}. Restart the missing node or add one. Otherwise, repair evicts entries after --repair-delay, or at once if you rebalance.',
    '空闲内存不足，{0} 个槽正在等待修复。请重启缺失的节点或添加节点。否则，修复会在 --repair-delay 之后淘汰条目；重新平衡可立即开始修复。',
  ],
  differing: ['{0} differs between nodes: {1}', '各节点的 {0} 不同：{1}'],

  snapshot: ['Connected to {0}', '已连接到 {0}'],
  moved: ['Lost connection to {0}; switched to {1}', '与 {0} 的连接已断开，已切换到 {1}'],
  member_up: ['{0} is up', '{0} 已上线'],
  member_suspect: ['{0} is not responding and is suspect', '{0} 没有响应，被怀疑失效'],
  member_down: ['{0} is dead', '{0} 已失效'],
  member_left: ['{0} has left', '{0} 已离开'],
  member_unreachable: ['{0} is unreachable over {1}', '无法通过 {1} 到达 {0}'],
  member_reachable: ['{0} is reachable over {1} again', '可再次通过 {1} 到达 {0}'],
  ring_changed: ['New ring of {0} {0:node|nodes}', '新的环，共 {0} 个节点'],
  sync_done: ['{0} synced {1} {1:key|keys} to other nodes', '{0} 向其他节点同步了 {1} 个键'],
  lost_replicas: ['{0} lost the keys of {1} {1:slot|slots}, because all replicas had failed', '所有副本均已失效，{0} 丢失了 {1} 个槽的键'],
  lost_merge: ['{0} lost keys in {1} {1:slot|slots}, because two sides of a partition had accepted writes', '网络分区的两侧都接受了写入，{0} 在 {1} 个槽中丢失了键'],
  lost_transaction: ['{0} lost keys in {1} {1:slot|slots}, because the outcome of a transaction was lost', '事务的结果丢失，{0} 在 {1} 个槽中丢失了键'],
  repaired: ['Repaired, {0} s after the first suspicion', '首次怀疑 {0} 秒后已修复'],

  reads: ['reads', '读'],
  writes: ['writes', '写'],
  hitRatio: ['Hit ratio', '命中率'],
  time: ['Latency', '延迟'],
  errors: ['Errors/s', '错误/秒'],
  used: ['used', '已用'],
  limit: ['limit', '上限'],
  removals: ['Entries/s', '条目/秒'],
  evicted: ['evicted', '淘汰'],
  expired: ['expired', '过期'],
  evictedAge: ['Age of evicted entries', '被淘汰条目的闲置时间'],
  synced: ['Sync traffic', '同步流量'],
  since: ['{0} min', '{0} 分钟'],

  missing: ['Key {0} not found.', '未找到键 {0}。'],
  slot: ['Slot', '槽'],
  owners: ['Owners', '所有者'],
  holds: ['{0} (present)', '{0}（有）'],
  absent: ['{0} (missing)', '{0}（无）'],
  silent: ['{0} (no response)', '{0}（无响应）'],
  size: ['Size', '大小'],
  type: ['Type', '类型'],
  expires: ['Expires', '过期'],
  never: ['never', '永不'],
  inSeconds: ['in {0} s', '{0} 秒后'],
  versionName: ['Version', '版本'],
  value: ['Value', '值'],
  notText: ['The value is not text, so it is not shown.', '该值不是文本，不予显示。'],
  nextPage: ['Next page', '下一页'],
  seconds: ['TTL in seconds (optional)', 'TTL（秒，可选）'],
  store: ['Store', '保存'],
  stored: ['Stored.', '已保存。'],
  remove: ['Delete …', '删除…'],
  removed: ['{0} was deleted.', '{0} 已删除。'],
  failed: ['Failed: {0}', '失败：{0}'],
  rate: ['Requests/s', '请求/秒'],
  none: ['No data yet.', '暂无。'],

  confirmRemove: ['This deletes {0} on all nodes. It cannot be undone.', '这会在所有节点上删除 {0}，无法撤销。'],
  confirmLeave: ['{0} will hand off its entries to the other nodes, leave the cluster, and exit.', '{0} 会把条目移交给其他节点，离开集群，然后进程结束。'],
  confirmLeaveLast: ['{0} is the only node. It will exit, and all entries will be lost.', '{0} 是唯一的节点。进程结束后，所有条目都会丢失。'],
  confirmBalance: ['All nodes will copy their missing replicas now, and evict entries if they need the memory. The cluster keeps serving requests.', '所有节点会立即补齐缺失的副本，内存不足时会淘汰条目，期间请求照常处理。'],
  yesRemove: ['Delete', '删除'],
  yesLeave: ['Leave cluster', '离开集群'],
  yesBalance: ['Rebalance', '重新平衡'],
  balanced: ['Rebalance complete: all replicas are in sync.', '重新平衡完成：所有副本均已同步。'],
  cancel: ['Cancel', '取消'],
  apiKey: ['API key', 'API 密钥'],
  keyFormat: ['An API key has only printable ASCII characters.', 'API 密钥只包含可打印的 ASCII 字符。'],
  confirmKey: ['The node was lost, or no longer accepts this sign-in. Send your API key to {0}? Confirm only if a node of this cluster is listening there.', '与节点的连接已中断，或登录已失效。是否将 API 密钥发送到 {0}？请仅在确认该地址上运行的是本集群节点时继续。'],
  sendKey: ['Send the key', '发送密钥'],
  wrongKey: ['The API key is invalid or does not have the operate right. Enter a key to send to {0}:', '该 API 密钥无效，或没有 operate 权限。请输入要发送到 {0} 的密钥：'],
  enterKey: ['This cluster requires an API key with the operate right. The key is sent to {0}, and kept in memory only until you close this page.', '该集群需要具有 operate 权限的 API 密钥。密钥将发送到 {0}，且仅保存在内存中，关闭本页后即清除。'],
  enter: ['Sign in', '登录'],
};

const LANGUAGES = ['en', 'zh'];
let language = Math.max(0, LANGUAGES.indexOf(navigator.language.slice(0, 2)));

/** Returns the named string with its placeholders {0}, {1} … filled in. {0:is|are} depends on whether value 0 is one. */
export function t(name, ...values) {
  const fill = (_, index, singular, plural) => (values[index] === 1 ? singular : plural) ?? values[index];
  return (TEXTS[name]?.[language] ?? name).replace(/\{(\d)(?::(.*?)\|(.*?))?\}/g, fill);
}

/** Joins names, as in "a, b, and c". */
export const list = (names) => new Intl.ListFormat(LANGUAGES[language]).format(names);

/** Translates the page's static elements. If `toggle` is set, switches the language first. */
export function translate(toggle) {
  if (toggle) language = 1 - language;
  document.documentElement.lang = LANGUAGES[language];
  for (const element of document.querySelectorAll('[data-text]')) element.textContent = t(element.dataset.text);
  return LANGUAGES[language];
}
