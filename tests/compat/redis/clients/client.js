const redis = require("redis");
const lines = require("readline").createInterface({ input: process.stdin })[Symbol.asyncIterator]();

const [mode, ...ports] = process.argv.slice(2);
const addresses = ports.map((port) => ({ url: `redis://127.0.0.1:${port}` }));
const client = mode == "plain" ? redis.createClient(addresses[0]) : redis.createCluster({ rootNodes: addresses });
client.on("error", () => {});
client.connect().then(async () => {
  for await (const key of lines) console.log(await client.incr(key).then(String, (error) => `error ${error}`));
});
